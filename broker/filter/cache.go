package filter

import (
	"sync"

	"peregrine/broker/names"
	"peregrine/wire"
)

const (
	// CachedExpressionsMax bounds a Cache.
	CachedExpressionsMax = 1024
	// CachedExpressionBytesMax is the longest expression that is cached.
	CachedExpressionBytesMax = 2048
)

// Cache maps inline tag expressions to matchers, since pull consumers send the same few with every
// request. It is safe for concurrent use.
type Cache struct {
	mu       sync.RWMutex // leaf
	matchers map[string]*Matcher
}

// NewCache returns an empty cache.
func NewCache() *Cache {
	return &Cache{matchers: make(map[string]*Matcher)}
}

// Compile returns the matcher for an expression that came with a request, or the response for an
// invalid one. The arguments are borrowed for the call.
//
// hot: 0 allocs for an expression that is cached.
func (c *Cache) Compile(expressionType, expression []byte) (*Matcher, *wire.Error) {
	if len(expressionType) > 0 && string(expressionType) != ExpressionTag {
		return nil, Unsupported(names.Quote(string(expressionType)))
	}
	m, err := c.Tags(expression)
	if err == wire.ErrSubscriptionSize {
		return nil, wire.NewError(wire.ResponseSubscriptionParseFailed, "parse the consumer's subscription failed: "+err.Error())
	}
	if err != nil {
		return nil, wire.NewError(wire.ResponseSubscriptionParseFailed, "parse the consumer's subscription failed")
	}
	return m, nil
}

// Tags returns the matcher for a tag expression, or a parse error. An empty expression or "*"
// matches everything.
//
// hot: 0 allocs for an expression that is cached, one read lock.
func (c *Cache) Tags(expression []byte) (*Matcher, error) {
	if len(expression) == 0 || len(expression) == 1 && expression[0] == '*' {
		return &everything, nil
	}
	if len(expression) > wire.SubscriptionBytesMax {
		return nil, wire.ErrSubscriptionSize
	}
	c.mu.RLock()
	m := c.matchers[string(expression)]
	c.mu.RUnlock()
	if m != nil {
		return m, nil
	}
	return c.compile(string(expression))
}

func (c *Cache) compile(expression string) (*Matcher, error) {
	data, err := wire.BuildSubscription("", expression, ExpressionTag)
	if err != nil {
		return nil, err
	}
	m := Compile(&data)
	if len(expression) > CachedExpressionBytesMax {
		return &m, nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.matchers) >= CachedExpressionsMax {
		clear(c.matchers) // expressions in use cost one more parse
	}
	c.matchers[expression] = &m
	return &m, nil
}

package filter

import (
	"sync"

	"peregrine/wire"
)

const (
	// CachedExpressionsMax bounds the tag expressions in a Cache.
	CachedExpressionsMax = 1024
	// CachedExpressionBytesMax is the longest tag expression that is cached.
	CachedExpressionBytesMax = 2048
	// CachedSQLBytesMax bounds the estimated memory of the SQL92 expressions in a Cache.
	CachedSQLBytesMax = 4 << 20
)

// Cache maps inline expressions to matchers, since pull consumers send the same few with every
// request. It is safe for concurrent use.
type Cache struct {
	mu       sync.RWMutex // leaf
	matchers map[string]*Matcher
	sql      map[string]*Matcher
	sqlBytes int
}

// NewCache returns an empty cache.
func NewCache() *Cache {
	return &Cache{matchers: make(map[string]*Matcher), sql: make(map[string]*Matcher)}
}

// Lookup returns the matcher for an expression that came with a request, or the response for an
// invalid one. The arguments are borrowed for the call. It accepts SQL92 whatever
// enablePropertyFilter says. It leaves a new SQL92 expression to Matcher.Parse, so an event loop
// may call it.
//
// hot: 0 allocs for an expression that is cached.
func (c *Cache) Lookup(expressionType, expression []byte) (*Matcher, *wire.Error) {
	if err := CheckType(expressionType, true); err != nil {
		return nil, err
	}
	if len(expression) > wire.SubscriptionBytesMax {
		return nil, parseFailed(wire.ErrSubscriptionSize.Error())
	}
	if string(expressionType) == wire.ExpressionSQL92 {
		return c.lookupSQL(expression), nil
	}
	m, err := c.Tags(expression)
	if err != nil {
		return nil, wire.NewError(wire.ResponseSubscriptionParseFailed, "parse the consumer's subscription failed")
	}
	return m, nil
}

// lookupSQL caches long and invalid expressions too, because parsing them costs the most.
func (c *Cache) lookupSQL(expression []byte) *Matcher {
	c.mu.RLock()
	m := c.sql[string(expression)]
	c.mu.RUnlock()
	if m != nil {
		return m
	}
	fresh := sqlMatcher(string(expression))
	c.mu.Lock()
	defer c.mu.Unlock()
	if m = c.sql[fresh.sql.text]; m != nil {
		return m
	}
	c.sqlBytes += fresh.bytes
	if c.sqlBytes > CachedSQLBytesMax {
		clear(c.sql)
		c.sqlBytes = fresh.bytes
	}
	c.sql[fresh.sql.text] = &fresh
	return &fresh
}

// Tags returns the matcher for a tag expression, or a parse error. An empty expression or "*"
// matches everything.
//
// hot: 0 allocs for an expression that is cached, one read lock.
func (c *Cache) Tags(expression []byte) (*Matcher, error) {
	if len(expression) == 0 || (len(expression) == 1 && expression[0] == '*') {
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
		// The cache is full, so empty it. That only costs one more parse for each expression that
		// is still in use.
		clear(c.matchers)
	}
	c.matchers[expression] = &m
	return &m, nil
}

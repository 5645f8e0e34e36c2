package filter

import (
	"sync"
	"sync/atomic"

	"peregrine/broker/filter/sql92"
	"peregrine/broker/tables/names"
	"peregrine/internal/shrink"
	"peregrine/wire"
)

// CheckType returns the response for an expression type that is unknown, or for SQL92 unless
// propertyFilter is set. The remark starts with Apache RocketMQ's.
//
// hot: 0 allocs on success.
func CheckType[T string | []byte](expressionType T, propertyFilter bool) *wire.Error {
	remedy := "use TAG or SQL92"
	switch string(expressionType) {
	case "", ExpressionTag:
		return nil
	case wire.ExpressionSQL92:
		if propertyFilter {
			return nil
		}
		remedy = "set enablePropertyFilter=true in the broker's configuration"
	}
	return wire.NewError(wire.ResponseSystemError,
		"The broker does not support consumer to filter message by "+names.Quote(string(expressionType))+": "+remedy)
}

// sqlFilter is an SQL92 expression that is parsed on first use, so that event loops and holders of
// locks can create one.
type sqlFilter struct {
	text string

	once       sync.Once
	parsed     atomic.Bool
	expression *sql92.Expression // not to be used if err is set
	err        *wire.Error
}

func sqlMatcher(text string) Matcher {
	return Matcher{all: true, sql: &sqlFilter{text: text}, bytes: sql92.MemoryBytes(len(text))}
}

func (f *sqlFilter) parse() *wire.Error {
	f.once.Do(func() {
		var err error
		f.expression, err = sql92.Compile(f.text)
		if err == nil {
			err = f.expression.Mistake()
		}
		if err != nil {
			f.err = parseFailed("invalid SQL92 expression: " + err.Error())
		}
		f.parsed.Store(true)
	})
	return f.err
}

func parseFailed(reason string) *wire.Error {
	return wire.NewError(wire.ResponseSubscriptionParseFailed, "parse the consumer's subscription failed: "+reason)
}

// IsSQL reports whether the matcher is an SQL92 expression. Such a matcher passes every tags code.
// An event loop may call its MatchProperties only once it is Parsed, and within LoopCostMax.
func (m *Matcher) IsSQL() bool { return m.sql != nil }

// Parsed reports whether Parse returns at once.
func (m *Matcher) Parsed() bool { return m.sql == nil || m.sql.parsed.Load() }

// Parse returns the response for an invalid SQL92 expression, or nil. The first call may take tens
// of milliseconds.
//
// hot: 0 allocs once Parsed.
func (m *Matcher) Parse() *wire.Error {
	if m.sql == nil {
		return nil
	}
	return m.sql.parse()
}

// LoopCostMax is the total Cost that an event loop spends on one pull or pop, which takes less than
// a millisecond. It covers the 800 messages that a pull examines by default, if the expression is
// ordinary. A worker takes over from there. The simulation lowers it.
var LoopCostMax = shrink.Limit("filter.LoopCostMax", 1<<20, 1024)

// Cost estimates the work of an SQL92 expression for properties of this size, in bytes searched. A
// scan adds it to the bytes that it has read, and stops at a limit. It is 0 for tags.
func (m *Matcher) Cost(size int) int {
	if m.sql == nil || m.sql.parse() != nil {
		return 0
	}
	return m.sql.expression.Cost(size)
}

// Rejects reports whether a valid SQL92 expression does not match these encoded properties. The
// store asks that before it fetches a large body from the disk. A costly expression rejects nothing
// here, because the fetches of other consumers wait meanwhile.
func (m *Matcher) Rejects(properties []byte) bool {
	return m.IsSQL() && m.Parse() == nil && m.Cost(len(properties)) <= LoopCostMax/16 && !m.MatchProperties(properties)
}

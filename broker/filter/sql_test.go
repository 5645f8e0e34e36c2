package filter

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/wire"
)

var sqlType = []byte(wire.ExpressionSQL92)

func TestSQLIsParsedOnFirstUse(t *testing.T) {
	cache, expression := NewCache(), []byte("a > 1")
	inline, _ := cache.Lookup(sqlType, expression)
	subscribed := NewSubscription(wire.SubscriptionData{ExpressionType: wire.ExpressionSQL92, SubString: "a > 1"})
	for _, m := range []*Matcher{inline, &subscribed.Matcher} {
		if m.Parsed() || m.All() || !m.Match(7) || m.Bytes() == 0 {
			t.Errorf("a new matcher: %+v", m)
		}
		if !m.MatchProperties([]byte("a\x012")) || m.MatchProperties([]byte("a\x011")) || !m.Parsed() {
			t.Error("the expression is not evaluated")
		}
	}
	if n := testing.AllocsPerRun(10, func() {
		m, _ := cache.Lookup(sqlType, expression)
		_ = m.Parse()
	}); n > 0 {
		t.Errorf("%v allocations for a cached expression", n)
	}
	for _, text := range []string{"", "*", "a >"} {
		m, _ := cache.Lookup(sqlType, []byte(text))
		if err := m.Parse(); err == nil || err.Code != wire.ResponseSubscriptionParseFailed {
			t.Errorf("%q: %v", text, err)
		}
		if NewSubscription(wire.SubscriptionData{ExpressionType: wire.ExpressionSQL92, SubString: text}).MatchProperties(nil) {
			t.Errorf("%q matches", text)
		}
	}
}

func TestSQLCacheIsBounded(t *testing.T) {
	cache := NewCache()
	for i := range 100 {
		_, _ = cache.Lookup(sqlType, fmt.Append(nil, strings.Repeat(" ", 500*i), "a"))
		total := 0
		for _, m := range cache.sql {
			total += m.Bytes()
		}
		if total == 0 || total > CachedSQLBytesMax {
			t.Fatalf("%d bytes are cached", total)
		}
	}
}

package simulation

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

// filtered are the messages that selections choose from: an id, and then properties.
var filtered = []string{
	"a TAGS t0 n 1 x 1.5 city Oslo big 5000000000 ok true",
	"b TAGS t1 n 2 x -2e3 city O'Hare big -5000000000 ok false",
	"c TAGS t0 n 30 x 0.25f city Lisbon",
	"d TAGS t1 n many x NaN",
	"e",
}

// selections has SQL92 expressions, and the messages for which they are TRUE.
var selections = [][2]string{
	{"TAGS = 't0'", "a c"},
	{"TAGS <> 't0' AND TAGS IS NOT NULL", "b d"},
	{"TAGS is null or city = 'O''Hare'", "b e"},
	{"NOT (TAGS = 't1')", "a c"},
	{"TAGS IN ('t0', 't9', 't0')", "a c"},
	{"city NOT IN ('Oslo', 'Rome')", "b c"},
	{"n = 2", "b"},
	{"n > 1", "b c"},
	{"n <= 2 AND n >= +1", "a b"},
	{"2 < n", "c"},
	{"n BETWEEN 2 AND 30", "b c"},
	{"n NOT BETWEEN 2 AND 29", "a c"},
	{"big > 4000000000", "a"},
	{"big < -4000000000L", "b"},
	{"x > 1.25 AND x < 2.", "a"},
	{"x = -2.0E+3", "b"},
	{"x BETWEEN .1 AND 5e-1", "c"},
	{"n > x AND city IS NOT NULL", "b c"},
	{"city CONTAINS 's'", "a c"},
	{"city STARTSWITH 'O'", "a b"},
	{"city NOT ENDSWITH 'lo'", "b c"},
	{"ok = TRUE", "a"},
	{"ok = FALSE OR (n = 30 AND TRUE)", "b c"},
	{"missing = 'x' OR TAGS = 't1'", "b d"},
	{"NOT (missing = 'x' AND TAGS = 't1') AND TAGS = 't0'", "a c"},
	{"/* a comment */ TAGS = 't0' -- and another\n", "a c"},
	{"city = city AND n <> 1", "b c"},
}

var invalidFilters = []string{"TAGS =", "TAGS = 't0", "n BETWEEN 3 AND 1", "1 IN ('a')", "n > 'text'", "n LIKE 1", "(n = 1", "n # 1",
	"n = 99999999999999999999", "n + 1", "'text'", "n > TRUE"}

// filters pulls one queue through SQL92 expressions.
func (e *exercise) filters() {
	if !e.node.cfg.EnablePropertyFilter {
		return
	}
	e.openTopic(1, "")
	for _, m := range filtered {
		words := strings.Fields(m)
		e.put(words[0], words[1:]...)
	}
	e.holds(e.id, "a b c d e")
	for _, s := range selections {
		var list []record
		for from := int64(0); from < int64(len(filtered)); {
			r := e.pullWhere(s[0], from)
			if r.code != wire.ResponsePullRetryImmediately && r.code != wire.ResponsePullNotFound {
				e.hasCode("a pull where "+s[0], r, wire.ResponseSuccess)
			}
			list = append(list, e.records(r.Body)...)
			from = max(from+1, header[wire.PullMessageResponseHeader](e.simulation, r.Command).NextBeginOffset)
		}
		e.equal("the messages where "+s[0], idsOf(list), s[1])
	}
	for _, text := range invalidFilters {
		e.hasCode("a pull where "+text, e.pullWhere(text, 0), wire.ResponseSubscriptionParseFailed)
	}
	e.closeTopic()
}

func (e *exercise) pullWhere(expression string, from int64) response {
	return e.do(client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte(auditGroup), Topic: []byte(e.id), QueueOffset: from,
		MaxMsgNums: 32, SysFlag: wire.PullSysFlagSubscription, Subscription: []byte(expression), ExpressionType: []byte("SQL92")}))
}

// queries looks messages up by one of their keys and by their tag, also within a span of time.
func (e *exercise) queries() {
	if !e.node.cfg.MessageIndexEnable || e.stepped {
		return
	}
	e.openTopic(1, "")
	e.put("a", "KEYS", "red round", "TAGS", "fruit")
	e.put("b", "KEYS", "Aa red", "TAGS", "car")
	e.sleep(3 * time.Second)
	e.put("c", "KEYS", "BB red", "TAGS", "fruit") // Aa and BB have the same hash
	list := e.holds(e.id, "a b c")
	between := int64(list[2].stored.add(-time.Second))
	for _, q := range []struct {
		kind, key, want string
		begin, end      int64
	}{
		{"K", "red", "a b c", 0, math.MaxInt64},
		{"K", "Aa", "b", 0, math.MaxInt64},
		{"K", "fruit", "", 0, math.MaxInt64},
		{"K", "red", "c", between, math.MaxInt64},
		{"K", "red", "a b", 0, between},
		{"T", "fruit", "a c", 0, math.MaxInt64},
		{"U", "b", "b", 0, math.MaxInt64},
	} {
		e.await(fmt.Sprintf("the result of the query %+v", q), q.want, func() any {
			r := e.call(wire.RequestQueryMessage, &wire.QueryMessageRequestHeader{Topic: e.id, Key: q.key, IndexType: &q.kind, MaxNum: 32,
				BeginTimestamp: q.begin, EndTimestamp: q.end}, nil)
			if !r.ok() {
				return ""
			}
			found := e.records(r.Body)
			slices.SortFunc(found, func(a, b record) int { return strings.Compare(a.id, b.id) })
			return idsOf(found)
		})
	}
	e.closeTopic()
}

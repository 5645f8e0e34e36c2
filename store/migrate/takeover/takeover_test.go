package takeover

import (
	"encoding/json"
	"strings"
	"testing"

	"peregrine/internal/message"
)

func TestDeletedAt(t *testing.T) {
	for name, c := range map[string]struct {
		queues []queue
		want   message.PhyOffset
	}{
		"live":    {[]queue{{listed: true, seen: true, first: 100, start: 100, end: 300}}, 0},
		"deleted": {[]queue{{seen: true, first: 100, start: 100, end: 300}, {seen: true, first: 200, start: -1, end: 400}}, 400},
		"recreated with fewer queues": {[]queue{{listed: true, seen: true, first: 100, start: 500, end: 600},
			{seen: true, first: 200, start: 200, end: 400}}, 500},
		"not dispatched yet":           {[]queue{{seen: true, first: 1000, start: 1000, end: 1100}}, 0},
		"recreated and not dispatched": {[]queue{{seen: true, first: 100, start: 1000, end: 1100}}, 1000},
		"one queue is unlisted": {[]queue{{listed: true, seen: true, first: 300, start: -1, end: 600},
			{seen: true, first: 200, start: 200, end: 400}}, 0},
	} {
		e := queueEnds{topics: map[string]map[message.QueueID]*queue{}, dispatched: 1000}
		for id, q := range c.queues {
			*e.queue([]byte("T"), message.QueueID(id)) = q
		}
		if got := e.deletedAt("T"); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}

const storedPolicy = `{"policies":[{"policyType":2,"entries":[
	{"actions":[1],"decision":2,"environment":{"sourceIps":["10.0.0.0/8"]},"resource":{"resourcePattern":1,"resourceType":1}},
	{"actions":[2],"decision":1,"resource":{"resourcePattern":1,"resourceType":1}},
	{"actions":[8,9],"decision":1,"resource":{"resourcePattern":1,"resourceType":2}},
	{"actions":[4],"decision":1,"resource":{"resourceName":"g","resourcePattern":3,"resourceType":5}}]}]}`

func TestPolicies(t *testing.T) {
	s, err := convertSubject("User:u", []byte(storedPolicy))
	got, _ := json.Marshal(s)
	want := `{"policies":[{"entries":[{"actions":["All"],"decision":"Deny","resource":"*","sourceIps":["10.0.0.0/8"]},` +
		`{"actions":["Get","List"],"decision":"Allow","resource":"Cluster:*"},` +
		`{"actions":["Sub"],"decision":"Allow","resource":"Group:g*"}],"policyType":"Default"}],"subject":"User:u"}`
	if err != nil || string(got) != want {
		t.Errorf("%s: %v", got, err)
	}
	for _, change := range [][2]string{{`[1]`, `[10]`}, {`"decision":2`, `"decision":0`}, {`"resourcePattern":3`, `"resourcePattern":4`}} {
		if _, err := convertSubject("User:u", []byte(strings.Replace(storedPolicy, change[0], change[1], 1))); err == nil {
			t.Errorf("%s is accepted", change[1])
		}
	}
}

func FuzzEntries(f *testing.F) {
	f.Add("\x00\x00\x00\x01\x01T\x01max\x01\x00\x00\x00\x02", make([]byte, 16))
	f.Add("\x00\x01u", []byte(storedPolicy))
	f.Add("", []byte(`{"offsetTable":{0:6,1:7}}`))
	f.Fuzz(func(t *testing.T, key string, value []byte) {
		_ = (&queueEnds{topics: map[string]map[message.QueueID]*queue{}}).put(key, value)
		_, _ = convertUser(key, value)
		_, _ = convertSubject(key, value)
		if name, rest, ok := cutName(key); ok && name+rest != key[2:] {
			t.Errorf("%q is cut into %q and %q", key, name, rest)
		}
		quoteNumberKeys(value)
	})
}

func TestNumberKeysAreQuotedOnlyOutsideStrings(t *testing.T) {
	const text, want = `{0:6,"a\",1:b":{ -1:"{2:3}"}}`, `{"0":6,"a\",1:b":{ "-1":"{2:3}"}}`
	if got := string(quoteNumberKeys([]byte(text))); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

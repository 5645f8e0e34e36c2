package faults

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

func second(n int64) time.Time { return time.Unix(n, 0) }

// eventsOf parses events of one kind, such as "a@1 b@2" for the ids a and b at 1 s and 2 s.
func eventsOf(kind, text string) (events []interop.Event) {
	for word := range strings.FieldsSeq(text) {
		e := interop.Event{E: kind}
		fmt.Sscanf(word, "%1s@%d", &e.ID, &e.AtMs)
		e.AtMs *= 1000
		events = append(events, e)
	}
	return events
}

// The broker is down from 2 s to 12 s. Only b is in the second queue.
var sends = history{{"a", "x", 0, 0, second(1)}, {"b", "x", 1, 0, second(2)}, {"c", "x", 0, 1, second(12)}, {"d", "x", 0, 2, second(13)}}

func TestJudgeFindsEachKindOfFailure(t *testing.T) {
	const s = time.Second
	served, outage := sends.lastOutage()
	testutil.Equal(t, "the outage", outage, 10*s)
	for deliveries, want := range map[string]outcome{
		"a@1 b@2 c@12 d@13":      {pause: 10 * s},
		"a@1 b@2 c@12 a@12 d@13": {pause: 10 * s, repeats: 1},
		"a@1 c@12 d@13 b@72":     {pause: 71 * s, delay: 60 * s},
		"a@1 b@2 d@13 c@13":      {pause: 11 * s, delay: s, reordered: "d before c"},
		"a@1 b@2 d@13":           {pause: s, missing: 1, skipped: "c"},
		"a@1 b@2":                {pause: s, missing: 2},
	} {
		testutil.Equal(t, deliveries, sends.judge(eventsOf("got", deliveries), second(1), served), want)
	}
}

func TestProducerPauseIncludesBothEnds(t *testing.T) {
	for sent, want := range map[string]time.Duration{"a@1 b@18": 8, "a@11 b@17": 6, "a@11": 9} {
		testutil.Equal(t, sent, producerPause(eventsOf("sent", sent), second(10), second(20)), want*time.Second)
	}
}

func TestStoreIsSearchedForEachAcknowledgedSend(t *testing.T) {
	acknowledged := []interop.Event{{ID: "7/0"}, {ID: "7/1"}, {ID: "7/8"}}
	lost := unstored(acknowledged, map[string]string{"7/0": "a", "7/8": "a", "7/9": "a"})
	testutil.Equal(t, "lost sends", fmt.Sprint(lost), "[7/1]")
	testutil.Equal(t, "groups that stay", movedGroup(acknowledged, map[string]string{"7/0": "a", "7/1": "b", "7/8": "a"}), "")
	testutil.Equal(t, "a group that moves", movedGroup(acknowledged, map[string]string{"7/0": "a", "7/1": "a", "7/8": "b"}),
		"a has 7/0, and b has 7/8")
}

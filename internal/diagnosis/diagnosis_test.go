package diagnosis

import (
	"reflect"
	"strings"
	"testing"
	"time"
)

func TestMergeListsAFactOfTheGroupOnce(t *testing.T) {
	got := Merge([]Report{
		{Group: "G", Members: 3, Lag: 5, DeadLetters: 1, WindowSeconds: 60,
			Findings: []Finding{{Cause: IdleMembers, Text: "idle", Broker: "a"}}},
		{Group: "G", Members: 2, Lag: 7, DeadLetters: 1, WindowSeconds: 60, Settling: true,
			Findings: []Finding{{Cause: HangingMessage, Text: "on b", Broker: "b"}, {Cause: IdleMembers, Text: "idle", Broker: "b"}}},
	})
	want := Report{Group: "G", Members: 3, Lag: 12, DeadLetters: 2, WindowSeconds: 60, Settling: true,
		Findings: []Finding{{Cause: HangingMessage, Text: "on b", Broker: "b"}, {Cause: IdleMembers, Text: "idle"}}}
	want.Traffic = []Traffic{}
	want.Doubts = []string{"a master has served for less than 1m, so ask again then"}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%+v", got)
	}
}

func TestDuration(t *testing.T) {
	for seconds, want := range map[time.Duration]string{0: "1s", 50: "50s", 600: "10m", 200: "3m20s", 36_010: "10h", 7500: "2h5m"} {
		if got := Duration(seconds * time.Second); got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
}

func TestSummaryOfTwoBrokerNames(t *testing.T) {
	const works = "Messages are being consumed"
	busy := Report{Members: 1, Traffic: []Traffic{{Topic: "T", Filter: "a", Arrived: 9, Delivered: 3}}}
	for name, c := range map[string]struct {
		other Report
		want  string
	}{
		"without the group's topics": {Report{Traffic: []Traffic{}}, works},
		"without one topic":          {Report{Traffic: []Traffic{{Topic: "T", Missing: true}}}, works},
		"without selected messages":  {Report{Traffic: []Traffic{{Topic: "T", Filter: "a", Arrived: 9}}}, works},
		"with an undelivered topic":  {Report{Traffic: []Traffic{{Topic: "U", Filter: "a", Arrived: 9}}}, "none was delivered"},
		"with a misspelled topic":    {Report{Traffic: []Traffic{{Topic: "U", Missing: true}}}, "topic U, which was not found"},
		"with a new master":          {Report{Traffic: []Traffic{}, Settling: true}, "ask again"},
	} {
		if got := Merge([]Report{busy, c.other}).Summary(); !strings.Contains(got, c.want) {
			t.Errorf("a second broker %s: got %q, want %q", name, got, c.want)
		}
	}
}

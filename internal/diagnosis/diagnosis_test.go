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

func TestSummaryOfANewMasterLeavesALagOpen(t *testing.T) {
	for want, r := range map[string]Report{
		"Too early to tell": {Settling: true, Lag: 37},
		"No problem found":  {Lag: 37},
	} {
		if got := r.Summary(); !strings.HasPrefix(got, want) {
			t.Errorf("%+v: %s", r, got)
		}
	}
}

package protocols

import (
	"fmt"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// If members subscribe differently, the conflict is logged and reported until it is resolved.
func TestGroupsWithDifferentSubscriptionsAreListed(t *testing.T) {
	b := Start(t, With(SmallFiles))
	one, two, producer := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	producer.CreateTopic("T", 1)
	for _, tag := range []string{"tag1", "tag2"} {
		producer.MustSend(SendHeader("T", 0, "TAGS\x01"+tag+"\x02"), []byte(tag))
	}
	producer.Drain("T", 0, 0, 2)
	listed := func(want string) {
		t.Helper()
		if got := fmt.Sprint(b.GroupStats().Conflicts); got != want {
			t.Errorf("listed: %s, want %s", got, want)
		}
	}
	one.Join("g", "member-1", "T", "tag1", 1)
	listed("[]")
	two.Join("g", "member-2", "T", "tag2", 2)
	listed("[{g 2}]")
	for _, part := range []string{"group=g", "member-1", "member-2", "T:tag1", "T:tag2"} {
		if !strings.Contains(b.Log.String(), part) {
			t.Errorf("the warning does not name %s: %s", part, b.Log.String())
		}
	}
	h := PullHeader("T", 0, 0, "")
	h.ConsumerGroup, h.SysFlag, h.Subscription = []byte("g"), 0, nil
	one.Write(wire.AppendPullRequest(nil, one.Encoding, wire.RequestPullMessage, one.Next(), h))
	cmd := one.Receive()
	for !cmd.IsResponse() {
		cmd = one.Receive()
	}
	if got := Records(t, cmd.Body); len(got) != 1 || string(got[0].Body) != "tag1" {
		t.Errorf("member 1 got %d messages, want those that it subscribes to", len(got))
	}
	three := Dial(t, b.Addr, wire.EncodingJSON)
	three.Join("g", "member-3", "U", "*", 3)
	listed("[{g 3}]")
	three.Close()
	two.Join("g", "member-2", "T", "tag1", 3)
	testutil.Eventually(t, "the conflict to clear", func() bool { return len(b.GroupStats().Conflicts) == 0 })
}

//go:build full

package storage

import (
	"fmt"
	"slices"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// Timers move between the brokers in both directions. Each is delivered once and not early, by
// whichever broker runs then, and each broker's recall handles work with the other.
func TestTimerInterchangeWithApache(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	interop.Need(t, "timers", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	binary := interop.Need(t, "timers", func() (string, error) { return interop.Tools.PeregrineBinary(interop.SuiteDir) })
	const topic = "Timers"
	// When the timers of each turn are due. On a busy machine, Apache takes a minute to start.
	turns := []time.Duration{10 * time.Second, 110 * time.Second, 170 * time.Second, 270 * time.Second}
	dir, began := t.TempDir(), time.Now()
	due, handles := map[string]time.Time{}, map[string]string{}
	var want []string

	// run lets a broker send a pair of timers for its own turn and each later one, and recall one
	// of each pair that is due in its turn.
	run := func(n int, b interop.Broker, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		defer func() {
			if err := b.Stop(syscall.SIGTERM); err != nil || t.Failed() {
				t.Fatalf("turn %d: %v\n%s", n, err, b.Logs())
			}
		}()
		c, err := interop.DialRaw(b.Addr())
		if err != nil || interop.CreateTopic(b.Addr(), topic, 1) != nil {
			t.Fatal("cannot create the topic: ", err)
		}
		defer c.Close()
		for later := n; later < len(turns); later++ {
			for _, fate := range []string{"kept", "recalled"} {
				id := fmt.Sprintf("%d-%d-%s", n, later, fate)
				due[id] = began.Add(turns[later])
				properties := fmt.Sprintf("TIMER_DELIVER_MS\x01%d\x02UNIQ_KEY\x01%s\x02", due[id].UnixMilli(), id)
				cmd, err := c.Send(interop.SendHeader(topic, 0, properties), []byte(id))
				var response wire.SendMessageResponseHeader
				if err != nil || wire.DecodeHeader(cmd, &response) != nil || response.RecallHandle == nil {
					t.Fatalf("send %s: %v, %+v", id, err, cmd)
				}
				handles[id] = *response.RecallHandle
			}
		}
		for earlier := range n + 1 {
			want = append(want, fmt.Sprintf("%d-%d-kept", earlier, n))
			h := wire.RecallMessageRequestHeader{Topic: topic, RecallHandle: handles[fmt.Sprintf("%d-%d-recalled", earlier, n)]}
			if _, err := interop.CallOK(c, wire.RequestRecallMessage, &h, ""); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(time.Until(began.Add(turns[n] + 4*time.Second))) // Apache saves its progress once a second
		all, err := awaitQueue(b.Addr(), topic, len(want))
		var got []string
		for _, m := range all {
			if got = append(got, m.body); int64(m.StoreTimestamp) < due[m.body].UnixMilli() {
				t.Errorf("%s came early", m.body)
			}
		}
		if slices.Sort(got); err != nil || !slices.Equal(got, slices.Sorted(slices.Values(want))) {
			t.Errorf("delivered %v, want %v (%v)", got, want, err)
		}
	}
	values := interop.InterchangeSettings(map[string]string{"brokerName": "broker-a", "recallMessageEnable": "true",
		"peregrine.timerHandOver": "true"})
	for n := 0; n < len(turns); n += 2 {
		p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir, Settings: values})
		run(n, p, err)
		for _, mode := range []string{"--verify", "--repair"} {
			if out, err := interop.Command(dir, binary, "dump", mode, "--store", p.StoreDir()).CombinedOutput(); err != nil {
				t.Fatalf("dump %s: %v\n%s", mode, err, out)
			}
		}
		a, err := interop.StartTestApache(dir, values)
		run(n+1, a, err)
	}
}

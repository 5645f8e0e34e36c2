//go:build integration

package clients

import (
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// A restart loses neither messages nor committed offsets, and running clients reconnect.
func TestBrokerRestart(t *testing.T) {
	t.Parallel()
	configs := interop.BrokerConfigs()
	signals := map[string]syscall.Signal{"SIGKILL": syscall.SIGKILL, "SIGTERM": syscall.SIGTERM}
	for i, c := range javaAndGoClients(t, "restart") {
		for k, signal := range testutil.Scale([]string{"SIGKILL"}, []string{"SIGKILL", "SIGTERM"}) {
			s := configs[(i+k+1)%len(configs)] // alternate instead of running every combination
			t.Run(c.Name+"/"+signal+"/"+s.Name, func(t *testing.T) {
				t.Parallel()
				restart(t, c, signals[signal], interop.StartBroker(t, s, true))
			})
		}
	}
}

func restart(t *testing.T, c interop.Client, signal syscall.Signal, broker interop.Broker) {
	run := interop.NewRun()
	survive := c.Start(t, broker, run, "survive")
	before := c.Start(t, broker, run, "before")
	before.Finish()
	survive.AwaitReady("survive")
	if signal == syscall.SIGKILL {
		// Offsets not yet on disk would be lost in the kill and cause duplicates.
		for _, group := range []string{"consumed-" + run + "@G-consumed-" + run, "survive-t-" + run + "@G-survive-g-" + run} {
			if err := interop.AwaitPersisted(broker.StoreDir(), group, 50); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := broker.Stop(signal); err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	if err := broker.Start(); err != nil {
		t.Fatal(err)
	}
	t.Logf("restarted in %v", time.Since(start).Round(time.Millisecond))
	after := c.Start(t, broker, run, "after")
	if err := survive.Process.WriteLine("continue"); err != nil {
		t.Error(err)
	}
	after.Finish()
	survive.Finish()
	interop.ReportProblems(t, interop.CheckRestart(before.Of("before"), after.Of("after")))
	interop.ReportProblems(t, interop.CheckSurvive(survive.Of("survive"), false))
	interop.RecordOutcome("restart", c.Name, !t.Failed())
	for _, r := range []*interop.ClientProcess{before, survive, after} {
		r.LogOnFailure()
	}
}

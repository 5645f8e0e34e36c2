//go:build integration

package interop

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

// persistMax is twice the time to the second write of consumer offsets (10 s after startup, then
// every 5 s).
const persistMax = 30 * time.Second

// A restart loses neither messages nor committed offsets, and running clients reconnect.
func TestBrokerRestart(t *testing.T) {
	t.Parallel()
	configs := brokerConfigs()
	signals := map[string]syscall.Signal{"SIGKILL": syscall.SIGKILL, "SIGTERM": syscall.SIGTERM}
	for i, c := range javaAndGoClients(t, "restart") {
		for k, signal := range testutil.Scale([]string{"SIGKILL"}, []string{"SIGKILL", "SIGTERM"}) {
			s := configs[(i+k+1)%len(configs)] // alternate instead of running every combination
			t.Run(c.name+"/"+signal+"/"+s.name, func(t *testing.T) {
				t.Parallel()
				restart(t, c, signals[signal], startBroker(t, s, true))
			})
		}
	}
}

func restart(t *testing.T, c client, signal syscall.Signal, broker Broker) {
	run := newRun()
	survive := c.start(t, broker, run, "survive")
	before := c.start(t, broker, run, "before")
	before.finish()
	survive.awaitReady("survive")
	if signal == syscall.SIGKILL {
		// Offsets not yet on disk would be lost in the kill and cause duplicates.
		for _, group := range []string{"consumed-" + run + "@G-consumed-" + run, "survive-t-" + run + "@G-survive-g-" + run} {
			if err := awaitPersisted(broker.StoreDir(), group, 50); err != nil {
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
	after := c.start(t, broker, run, "after")
	if err := survive.process.WriteLine("continue"); err != nil {
		t.Error(err)
	}
	after.finish()
	survive.finish()
	reportProblems(t, checkRestart(before.Of("before"), after.Of("after")))
	reportProblems(t, checkSurvive(survive.Of("survive"), false))
	record("restart", c.name, !t.Failed())
	for _, r := range []*clientProcess{before, survive, after} {
		r.logOnFailure()
	}
}

// awaitPersisted polls config/consumerOffset.json, which both brokers write in the same form, until
// the committed offsets of a "topic@group" add up to total.
func awaitPersisted(storeDir, key string, total int64) error {
	file := filepath.Join(storeDir, "config", "consumerOffset.json")
	deadline := time.Now().Add(persistMax)
	for {
		sum, err := persisted(file, key)
		if err == nil && sum == total {
			return nil
		}
		if time.Now().After(deadline) {
			return &os.PathError{Op: "waiting for offsets in", Path: file, Err: os.ErrDeadlineExceeded}
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func persisted(file, key string) (sum int64, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return 0, err
	}
	var table struct {
		OffsetTable map[string]map[string]int64 `json:"offsetTable"`
	}
	if err := unmarshalFastjson(text, &table); err != nil {
		return 0, err
	}
	for _, offset := range table.OffsetTable[key] {
		sum += offset
	}
	return sum, nil
}

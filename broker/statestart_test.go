package broker_test

import (
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// A kill at any point of a start, with the shortest save intervals, loses nothing from the state
// files.
func TestStartNeverEmptiesAStateFile(t *testing.T) {
	fsys := faultfs.New()
	Start(t, OnDiskAt(fsys, "/s")).Shutdown()
	files := map[string]string{
		"consumerOffset.json": `{"dataVersion":{"counter":3,"stateVersion":0,"timestamp":1},"offsetTable":{"Elsewhere@G":{0:7}}}`,
		"subscriptionGroup.json": `{"dataVersion":{"counter":3,"stateVersion":0,"timestamp":1},` +
			`"subscriptionGroupTable":{"G":{"groupName":"G",` +
			`"consumeEnable":true,"retryQueueNums":1,"retryMaxTimes":16}}}`,
		// level 1 is corrected; level 30 is not configured
		"delayOffset.json": `{"dataVersion":{"counter":3,"stateVersion":0,"timestamp":1},"offsetTable":{1:9,30:4}}`,
	}
	for name, text := range files {
		if err := sysio.AtomicWriteFile(fsys, filepath.Join("/s/config", name), []byte(text), false); err != nil {
			t.Fatal(err)
		}
	}
	files["topics.json"] = "SELF_TEST_TOPIC"
	contains := map[string]string{"consumerOffset.json": ":7", "subscriptionGroup.json": `"G"`, "delayOffset.json": ":4",
		"topics.json": "SELF_TEST_TOPIC"}

	check := func(when string) {
		for name := range files {
			loaded := sysio.ReadFileWithBackup(fsys, filepath.Join("/s/config", name), nil)
			if text := strings.ReplaceAll(string(loaded.Data), " ", ""); !strings.Contains(text, contains[name]) {
				t.Errorf("killed at %s: %s contains %q, %v", when, name, loaded.Data, loaded.MainErr)
			}
		}
	}
	var steps atomic.Int64
	var checking atomic.Bool // the check itself triggers the hook
	fsys.Observe(func(e faultfs.Event) {
		if strings.HasPrefix(e.Path, "/s/config/") && checking.CompareAndSwap(false, true) {
			steps.Add(1)
			check(e.Op.String() + " " + e.Path)
			checking.Store(false)
		}
	})
	b := Start(t, OnDiskAt(fsys, "/s"), With("flushConsumerOffsetInterval=10", "flushDelayOffsetInterval=10"))
	testutil.Eventually(t, "disk operations", func() bool { return steps.Load() >= 20 })
	b.Shutdown()
	fsys.Observe(nil)
	check("the end")
}

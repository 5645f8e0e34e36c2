//go:build full

package storage

import (
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// The Java client uses a batch topic and a compaction topic while the brokers take turns on one
// directory.
func TestKindsInterchangeWithApache(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	interop.Need(t, "kinds", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	classPath := interop.Need(t, "kinds", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	binary := interop.Need(t, "kinds", func() (string, error) { return interop.Tools.PeregrineBinary(interop.SuiteDir) })
	dir := t.TempDir()
	values := interop.InterchangeSettings(map[string]string{"brokerName": "broker-a", "mapperFileSizeBatchConsumeQueue": "920",
		"compactionMappedFileSize": "18400", "compactionCqMappedFileSize": "1840", "compactionScheduleInternal": "1000",
		"maxOffsetMapSize": "1048576", "flushCommitLogLeastPages": "0", "messageDelayLevel": "1s 1s 1s 1s"})
	turn := func(n int, b interop.Broker, err error, after func()) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		defer func() {
			if err := b.Stop(syscall.SIGTERM); err != nil || t.Failed() {
				t.Fatalf("turn %d: %v\n%s", n, err, b.Logs())
			}
			if out, err := interop.Command(dir, binary, "dump", "--verify", "--store", b.StoreDir()).CombinedOutput(); err != nil {
				t.Fatalf("dump --verify after turn %d: %v\n%s", n, err, out)
			}
		}()
		c, err := interop.DialRaw(b.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		for topic, attributes := range map[string]string{"Batched": "+queue.type=BatchCQ", "Compacted": "+cleanup.policy=COMPACTION"} {
			h := wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6,
				TopicFilterType: wire.TopicFilterSingleTag, Attributes: &attributes}
			if n > 0 {
				break
			}
			if _, err := interop.CallOK(c, wire.RequestUpdateAndCreateTopic, &h, ""); err != nil {
				t.Fatal(err)
			}
		}
		if out, err := interop.Command(dir, "java", "-Drocketmq.log.root="+dir, "-cp", classPath,
			filepath.Join(interop.Tools.Root, "java", "Kinds.java"), b.NameServer(), strconv.Itoa(n)).CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out[max(0, len(out)-4000):])
		}
		after()
	}
	options := interop.PeregrineOptions{Binary: binary, Dir: dir, Settings: values}
	p, err := interop.StartPeregrine(options)
	turn(0, p, err, func() {
		testutil.EventuallyWithin(t, time.Minute, "the compaction", func() bool {
			metrics, _ := p.Fetch("/metrics")
			return strings.Contains(metrics, "\nperegrine_compaction_messages 8\n") &&
				strings.Contains(metrics, "\nperegrine_compaction_behind_messages 0\n")
		})
	})
	values["compactionScheduleInternal"] = "3600000" // Apache's copy has stopped short of the queue with passes during sends
	a, err := interop.StartTestApache(dir, values)
	turn(1, a, err, func() {})
	p, err = interop.StartPeregrine(options)
	turn(2, p, err, func() {})
}

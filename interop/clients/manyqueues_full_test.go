//go:build full

package clients

import (
	"bytes"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// The Java client pulls, pushes and pops light queues and their parent, across a kill -9 and
// changes of the store type.
func TestManyQueuesWithJava(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	classPath := interop.Need(t, "many queues", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	binary := interop.Need(t, "many queues", func() (string, error) { return interop.Tools.PeregrineBinary(interop.SuiteDir) })
	dir := t.TempDir()
	for n, storeType := range []string{"defaultRocksDB", "defaultRocksDB", "default"} {
		p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir,
			Settings: interop.InterchangeSettings(map[string]string{
				"brokerName": "broker-a", "storeType": storeType, "enableLmq": "true", "enableMultiDispatch": "true"})})
		interop.Must(t, err)
		verify := func() {
			if out, err := interop.Command(dir, binary, "dump", "--verify", "--store", p.StoreDir()).CombinedOutput(); err != nil {
				t.Errorf("dump --verify in turn %d: %v\n%s", n, err, out)
			}
		}
		func() {
			defer p.Stop([]syscall.Signal{syscall.SIGKILL, syscall.SIGTERM}[min(n, 1)])
			c, err := interop.DialRaw(p.Addr())
			interop.Must(t, err)
			defer c.Close()
			_, err = interop.CallOK(c, wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: "Parent",
				DefaultTopic:  "TBW102",
				ReadQueueNums: 2, WriteQueueNums: 2, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag}, "")
			interop.Must(t, err)
			source := filepath.Join(interop.Tools.Root, "java", "ManyQueues.java")
			if out, err := interop.Command(dir, "java", "-Drocketmq.log.root="+dir, "-cp", classPath, source,
				p.NameServer(), p.Addr(), strconv.Itoa(n)).CombinedOutput(); err != nil {
				t.Fatalf("turn %d: %v\n%s\n%s", n, err, out[max(0, len(out)-4000):], p.Logs())
			}
			_, err = interop.CallOK(c, wire.RequestExportRocksDBConfigToJSON, nil, "") // saves the offsets
			interop.Must(t, err)
			metrics, err := p.Fetch("/metrics")
			if !strings.Contains(metrics, "\nperegrine_light_queues 3\n") || strings.Contains(metrics, `"%LMQ%all"`) ||
				strings.Contains(metrics, `peregrine_kv_failing{store="queues"} 0`) == (storeType == "default") {
				t.Errorf("turn %d: metrics (%v):\n%s", n, err, metrics)
			}
			verify()
		}()
		verify()
	}
}

// Pebble's dependencies import os/exec, but the binary has no function that starts a process.
func TestBinaryCannotStartAProcess(t *testing.T) {
	interop.PeregrineOnly(t)
	content, err := os.ReadFile(interop.Need(t, "binary", func() (string, error) {
		return interop.Tools.PeregrineBinary(interop.SuiteDir)
	}))
	interop.Must(t, err)
	for name, want := range map[string]bool{"syscall.Fsync": true, "syscall.forkExec": false, "os.StartProcess": false} {
		if bytes.Contains(content, []byte("\x00"+name+"\x00")) != want { // in the table of function names
			t.Errorf("the binary has %s: %v", name, !want)
		}
	}
}

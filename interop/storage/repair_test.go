//go:build full

package storage

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

const (
	repairSegment  = 1 << 18
	repairMessages = 400
	repairQueues   = 4
	// repairDelayMax limits the wait for the messages delayed by one minute.
	repairDelayMax = 2 * time.Minute
)

var repairSettings = map[string]string{"mappedFileSizeCommitLog": fmt.Sprint(repairSegment), "mappedFileSizeConsumeQueue": "2000",
	"maxHashSlotNum": "200",
	"maxIndexNum":    "1000", "fileReservedTime": "720", "cleanFileForciblyEnable": "false", "timerWheelEnable": "false"}

// storedRecords returns all records in the commit log.
func storedRecords(t *testing.T, dir string) (all []stored) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "store", "commitlog", "0*"))
	if err != nil || len(files) < 2 {
		t.Fatalf("%d segments, want at least 2: %v", len(files), err)
	}
	for _, name := range files {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for {
			var v message.View
			if message.ParseView(b, &v) != nil {
				break
			}
			all = append(all, stored{v, string(v.Body)})
			b = b[v.Size:]
		}
	}
	return all
}

// overwrite changes bytes of the log.
func overwrite(t *testing.T, dir string, phy message.PhyOffset, b []byte) {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(dir, "store", "commitlog", fmt.Sprintf("%020d", phy-phy%repairSegment)), os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(b, int64(phy%repairSegment)); err != nil {
		t.Fatal(err)
	}
}

// Apache accepts a directory repaired by dump --repair --fill. It does not truncate the log at a
// filler, keeps all queue offsets even when it rebuilds the queues, and delivers the delayed
// messages after a filler.
func TestApacheOpensRepairedStore(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	interop.Need(t, "repair", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	source := filepath.Join(t.TempDir(), "made")
	writeApacheStore(t, source)
	records := storedRecords(t, source)
	plain := slices.DeleteFunc(slices.Clone(records), func(r stored) bool { return string(r.Topic) != "Repair" })
	delayed := slices.DeleteFunc(slices.Clone(records), func(r stored) bool { return string(r.Topic) != message.ScheduleTopic })
	if len(plain) != repairMessages || len(delayed) != 3 {
		t.Fatalf("%d and %d records", len(plain), len(delayed))
	}
	// Corrupt a body, a page spanning several records, the end of a segment and a delayed message.
	corrupt := func(t *testing.T, dir string) {
		overwrite(t, dir, plain[50].PhyOffset+100, []byte{^plain[50].body[12], ^plain[50].body[13]})
		overwrite(t, dir, plain[70].PhyOffset+300, make([]byte, 4096))
		overwrite(t, dir, repairSegment-3000, make([]byte, 3000))
		overwrite(t, dir, delayed[1].PhyOffset+100, []byte{0, 0, 0, 0})
		if err := os.RemoveAll(filepath.Join(dir, "store", "peregrine.state")); err != nil {
			t.Fatal(err)
		}
	}
	nothing := func(*testing.T, string) {}
	crash := func(t *testing.T, dir string) {
		if err := os.WriteFile(filepath.Join(dir, "store", "abort"), []byte("1"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	bare := func(t *testing.T, dir string) {
		crash(t, dir)
		for _, name := range []string{"consumequeue", "index", "checkpoint"} {
			if err := os.RemoveAll(filepath.Join(dir, "store", name)); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, c := range []struct {
		name  string // no commas: Apache splits store paths at them
		after func(*testing.T, string)
	}{
		{"clean", nothing}, {"crashed", crash}, {"queues rebuilt", bare},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "copy")
			if err := os.CopyFS(filepath.Join(dir, "store"), os.DirFS(filepath.Join(source, "store"))); err != nil {
				t.Fatal(err)
			}
			corrupt(t, dir)
			repairWithBinary(t, dir)
			c.after(t, dir)
			verifyWithApache(t, dir, records)
		})
	}
}

// writeApacheStore has Apache write plain and delayed messages to dir.
func writeApacheStore(t *testing.T, dir string) {
	t.Helper()
	a, c := startAndDialApache(t, dir)
	defer a.Stop(syscall.SIGKILL)
	defer c.Close()
	send := func(topic string, queue int32, properties, body string) {
		cmd, err := c.Send(interop.SendHeader(topic, queue, properties), []byte(body))
		if err != nil {
			t.Fatal(err)
		}
		if wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
			t.Fatalf("code %d %s\n%s", cmd.Code, cmd.Remark, a.Logs())
		}
	}
	for i := range repairMessages {
		send("Repair", int32(i%repairQueues), fmt.Sprintf("KEYS\x01k%d\x02TAGS\x01t%d\x02", i, i%3), fmt.Sprintf("message %d %s",
			i, strings.Repeat("x", 200+i*7%900)))
		if i == 100 || i == 150 || i == 200 {
			send("RepairDelayed", 0, "DELAY\x015\x02", fmt.Sprint("delayed ", i, strings.Repeat("y", 30))) // a minute
		}
	}
	if err := a.Stop(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
}

// startAndDialApache starts Apache on dir and connects to it. The caller must stop the broker and
// close the client.
func startAndDialApache(t *testing.T, dir string) (*interop.Apache, *interop.RawClient) {
	t.Helper()
	a, err := interop.StartTestApache(dir, repairSettings)
	if err != nil {
		t.Fatal(err)
	}
	c, err := interop.DialRaw(a.Addr())
	if err != nil {
		_ = a.Stop(syscall.SIGKILL)
		t.Fatal(err)
	}
	return a, c
}

// repairWithBinary runs peregrine dump --repair --fill --yes.
func repairWithBinary(t *testing.T, dir string) {
	t.Helper()
	binary, err := interop.Tools.PeregrineBinary(interop.SuiteDir)
	if err != nil {
		t.Fatal(err)
	}
	// Rewriting schedule queues requires the delay levels. Apache ran with its defaults.
	const levels = "messageDelayLevel=1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"
	out, err := interop.Command(dir, binary, "dump", "--repair", "--fill", "--yes", "--store", filepath.Join(dir, "store"),
		levels).CombinedOutput()
	if err != nil || !bytes.Contains(out, []byte("plan done: ")) {
		t.Fatalf("%v\n%s", err, out)
	}
}

// verifyWithApache checks that Apache serves each record of before, or a filler, at its old offset
// and appends after them.
func verifyWithApache(t *testing.T, dir string, before []stored) {
	t.Helper()
	a, c := startAndDialApache(t, dir)
	defer a.Stop(syscall.SIGKILL)
	defer c.Close()
	fillers := 0
	for queue := range int32(repairQueues) {
		want := slices.DeleteFunc(slices.Clone(before), func(r stored) bool {
			return string(r.Topic) != "Repair" || r.QueueID != message.QueueID(queue)
		})
		i := 0
		next, err := c.ReadQueue("Repair", queue, 0, func(v *message.View) error {
			w := &want[i]
			i++
			if v.IsFiller() {
				fillers++
				if bytes.Contains(v.Body, []byte("message ")) && !bytes.HasPrefix(v.Body, []byte("This is no message.")) {
					return fmt.Errorf("the filler at %d holds %q", v.PhyOffset, v.Body)
				}
				return nil
			}
			if v.QueueOffset != w.QueueOffset || v.PhyOffset != w.PhyOffset || string(v.Body) != w.body {
				return fmt.Errorf("offset %d is served from %d, it was at %d", v.QueueOffset, v.PhyOffset, w.PhyOffset)
			}
			return nil
		})
		if err != nil || int(next) != len(want) {
			t.Fatalf("queue %d ends at %d of %d: %v\n%s", queue, next, len(want), err, a.Logs())
		}
		cmd, err := c.Send(interop.SendHeader("Repair", queue, ""), []byte("one more"))
		if err != nil || wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
			t.Fatalf("send: %v", err)
		}
		var resp wire.SendMessageResponseHeader
		if err := wire.DecodeHeader(cmd, &resp); err != nil || resp.QueueOffset != next {
			t.Errorf("queue %d: the next message got offset %d of %d: %v", queue, resp.QueueOffset, next, err)
		}
	}
	t.Logf("%d fillers served", fillers)
	awaitDelayed(t, c, a, before)
}

// awaitDelayed waits for the intact delayed messages, including the one after the filler.
func awaitDelayed(t *testing.T, c *interop.RawClient, a *interop.Apache, before []stored) {
	t.Helper()
	due := map[string]bool{}
	for _, r := range before {
		if string(r.Topic) == message.ScheduleTopic {
			due[r.body] = true
		}
	}
	all := len(due)
	var from int64
	for deadline := time.Now().Add(repairDelayMax); len(due) > 0; {
		var err error
		from, err = c.ReadQueue("RepairDelayed", 0, from, func(v *message.View) error {
			delete(due, string(v.Body))
			return nil
		})
		if len(due) == 1 && all == 3 && from == 2 {
			t.Logf("both intact delayed messages were delivered")
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("delayed messages are missing: %d of %d: %v\n%s", len(due), all, err, a.Logs())
		}
		time.Sleep(100 * time.Millisecond)
	}
}

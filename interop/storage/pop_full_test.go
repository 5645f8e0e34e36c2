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
	"peregrine/store/format"
	"peregrine/wire"
)

// Apache RocketMQ and peregrine take turns on a directory with popped messages. Each delivers what
// the other left unacknowledged.
func TestPopInterchangeWithApache(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	interop.Need(t, "pop-interchange", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	dir, values := t.TempDir(), map[string]string{"brokerName": "broker-a", "mappedFileSizeCommitLog": "8388608"}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	var c *interop.RawClient
	// pop expects messages, each with one ' per earlier delivery, and acknowledges some. With no
	// expectation it waits once.
	pop := func(invisible int64, want string, acked ...string) {
		t.Helper()
		var got []string
		for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
			cmd, err := c.Call(wire.RequestPopMessage, wire.PopMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1,
				MaxMsgNums: 32, InvisibleTime: invisible, PollTime: 2000, BornTime: time.Now().UnixMilli()}, nil)
			must(err)
			var h wire.PopMessageResponseHeader
			must(wire.DecodeHeader(cmd, &h))
			var v message.View
			for body := slices.Clone(cmd.Body); len(body) > 0; body = body[v.Size:] {
				must(message.ParseView(body, &v))
				got = append(got, string(v.Body)+strings.Repeat("'", int(v.ReconsumeTimes)))
				_, start, _ := strings.Cut(";"+h.StartOffsetInfo+";", ";0 0 ")
				start, _, _ = strings.Cut(start, ";")
				a := wire.AckMessageRequestHeader{ConsumerGroup: "G", Topic: "T", Offset: int64(v.QueueOffset),
					ExtraInfo: fmt.Sprintf("%s %d %d %d 0 broker-a 0 %d", start, h.PopTime, invisible, h.ReviveQID, v.QueueOffset)}
				if handle, ok := message.GetProperty(v.Properties, message.PropertyPopCK); ok {
					a.Topic, a.ExtraInfo = "%RETRY%G_T", string(handle)
				}
				if slices.Contains(acked, string(v.Body)) {
					_, err := interop.CallOK(c, wire.RequestAckMessage, a, "")
					must(err)
				}
			}
			if len(got) >= len(strings.Fields(want)) {
				break
			}
		}
		if slices.Sort(got); strings.Join(got, " ") != want {
			t.Fatalf("popped %v, want %s", got, want)
		}
	}
	send := func(bodies ...string) {
		for _, body := range bodies {
			_, err := c.Send(interop.SendHeader("T", 0, ""), []byte(body))
			must(err)
		}
	}
	turn := func(apache bool, work func(interop.Broker)) {
		var b interop.Broker
		binary, err := interop.Tools.PeregrineBinary(interop.SuiteDir)
		if must(err); apache {
			b, err = interop.StartTestApache(dir, values)
		} else {
			b, err = interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir,
				Settings: map[string]string{"brokerName": "broker-a",
					"mappedFileSizeCommitLog": values["mappedFileSizeCommitLog"], "peregrine.timerHandOver": "true"}})
		}
		must(err)
		defer func() { must(b.Stop(syscall.SIGTERM)) }()
		if logs := b.Logs(); strings.Contains(logs, "verifying the whole log") {
			t.Errorf("the takeover has made a full scan:\n%s", logs)
		}
		c, err = interop.DialRaw(b.Addr())
		must(err)
		defer c.Close()
		work(b)
	}
	const soon, never = 5000, 3600_000
	turn(true, func(b interop.Broker) {
		must(interop.CreateTopic(b.Addr(), "T", 1))
		lengthenLog(t, b, c)
		send("a", "b", "c")
		pop(soon, "a b c", "a", "c")
	})
	turn(false, func(interop.Broker) {
		pop(never, "b'", "b")
		send("d", "e")
		pop(never, "d e", "d")
	})
	turn(true, func(interop.Broker) {
		pop(soon, "e")
		time.Sleep(soon * time.Millisecond) // its checkpoint reaches a revive queue
	})
	turn(false, func(interop.Broker) {
		pop(never, "e'", "e")
		pop(never, "")
	})
}

// The takeover finds a long retry without reading the later pops that Apache RocketMQ is done with.
// The checkpoint of such a pop is corrupted here, so any read of it would be logged.
func TestTakeoverReadsOnlyPendingPops(t *testing.T) {
	x := newTakeover(t, map[string]string{"mappedFileSizeCommitLog": "8388608"})
	pop := func(group string, invisible int64) []byte {
		cmd, err := x.c.Call(wire.RequestPopMessage, wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: "T", QueueID: -1,
			MaxMsgNums: 1, InvisibleTime: invisible, PollTime: 2000, BornTime: time.Now().UnixMilli()}, nil)
		x.must(err)
		return cmd.Body
	}
	awaitPop := func(group string, invisible int64) {
		x.must(interop.Retry(2*time.Minute, func() error {
			if len(pop(group, invisible)) == 0 {
				return fmt.Errorf("group %s gets no message", group)
			}
			return nil
		}))
	}
	x.run(true, syscall.SIGTERM, func() {
		x.createTopic("T", 1)
		x.send("T", 0, "", 1)
		awaitPop("Slow", 60_000)
		awaitPop("Quick", 5000)
		awaitPop("Quick", 3600_000)
		lengthenLog(t, x.broker, x.c)
		time.Sleep(15 * time.Second) // the deliveries of the last ten seconds are read
	})
	path := format.DataPath(filepath.Join(x.broker.StoreDir(), "commitlog"), 0)
	content, err := os.ReadFile(path)
	x.must(err)
	content[bytes.Index(content, []byte(`"Quick"`))]++
	x.must(os.WriteFile(path, content, 0o644))

	x.run(false, syscall.SIGTERM, func() {
		awaitPop("Slow", 60_000)
		if strings.Contains(x.broker.Logs(), "skipping corrupt") {
			t.Error("the checkpoint of the finished pop was read")
		}
	})
}

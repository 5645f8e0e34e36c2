//go:build full

package filesystems

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// While an unrelated file fills the disk, sends are rejected with the cause and pulls return all
// acknowledged messages. Sends resume once the file is deleted.
func TestFullDiskRecovery(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, fileSystem := range append([]string{"tmpfs"}, fileSystems...) {
		t.Run(fileSystem, func(t *testing.T) { testFullDiskRecovery(t, newVolume(t, fileSystem, t.TempDir())) })
	}
}

func testFullDiskRecovery(t *testing.T, v *volume) {
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: interop.PeregrineBinary(t), Dir: v.dir,
		Settings: map[string]string{"mappedFileSizeCommitLog": "16777216", "maxHashSlotNum": "1000", "maxIndexNum": "4000"}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Stop(syscall.SIGTERM) }()
	c, err := interop.DialRaw(p.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	acknowledged := int64(0)
	send := func() (wire.ResponseCode, string) {
		t.Helper()
		resp, err := c.Send(interop.SendHeader("Full", 0, "TAGS\x01a\x02KEYS\x01k\x02"), make([]byte, 1000))
		if err != nil {
			t.Fatalf("%v\n%s", err, p.Logs())
		}
		if wire.ResponseCode(resp.Code) == wire.ResponseSuccess {
			acknowledged++
		}
		return wire.ResponseCode(resp.Code), string(resp.Remark)
	}
	// sendUntil sends until a response has the code, and returns its remark.
	sendUntil := func(code wire.ResponseCode, within time.Duration) string {
		t.Helper()
		for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
			got, remark := send()
			if got == code {
				return remark
			}
			if time.Since(began) > within {
				t.Fatalf("still code %d %s after %v, want %d\n%s", got, remark, within, code, p.Logs())
			}
		}
	}
	sendUntil(wire.ResponseSuccess, 10*time.Second)
	for round := range 2 {
		free := v.fillTo(96)
		remark := sendUntil(wire.ResponseServiceNotAvailable, 10*time.Second)
		for _, part := range []string{"disk full", p.StoreDir(), "% used", "threshold 90 %"} {
			if !strings.Contains(strings.ReplaceAll(remark, " %", "%"), strings.ReplaceAll(part, " %", "%")) {
				t.Errorf("round %d: %q is missing in %q", round, part, remark)
			}
		}
		// Existing and new topics are both rejected, and /readyz consistently reports the reason.
		for attempt := range 3 {
			for _, topic := range []string{"Full", fmt.Sprintf("New%d%d", round, attempt)} {
				resp, err := c.Send(interop.SendHeader(topic, 0, ""), make([]byte, 1000))
				if err != nil {
					t.Fatalf("%v\n%s", err, p.Logs())
				}
				if code := wire.ResponseCode(resp.Code); code != wire.ResponseServiceNotAvailable {
					t.Errorf("round %d: a send to %s on the full disk: code %d", round, topic, code)
				}
				if ready, code := interop.Readiness(t, p); ready || code != "disk_full" {
					t.Errorf("round %d: /readyz on the full disk: ready %v, code %q", round, ready, code)
				}
			}
			time.Sleep(300 * time.Millisecond) // straddle the broker's disk check
		}
		if next, err := c.ReadQueue("Full", 0, 0, func(*message.View) error { return nil }); err != nil || next != acknowledged {
			t.Errorf("round %d: pulled %d of %d messages on the full disk: %v", round, next, acknowledged, err)
		}
		free()
		sendUntil(wire.ResponseSuccess, 10*time.Second) // the broker checks the disk every second
		for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
			ready, code := interop.Readiness(t, p)
			if ready {
				break
			}
			if code != "disk_full" || time.Since(began) > 20*time.Second {
				t.Fatalf("round %d: /readyz with space on the disk: code %q after %v", round, code, time.Since(began))
			}
		}
	}
	if err := p.Stop(syscall.SIGTERM); err != nil {
		t.Errorf("stop: %v\n%s", err, p.Logs())
	}
}

// The replicas of a cluster fill their disks together. A load balancer must go on bringing
// consumers to them, also to a replica that restarts meanwhile.
func TestFullClusterStaysReadyForConsumers(t *testing.T) {
	interop.PeregrineOnly(t)
	v := newVolume(t, "tmpfs", t.TempDir())
	g := interop.NewGroup(t, interop.Loopback,
		interop.Conf{"mappedFileSizeCommitLog": "4194304", "maxHashSlotNum": "1000", "maxIndexNum": "4000"})
	for i, r := range g.Replicas {
		store := fmt.Sprint(v.dir, "/store", i)
		interop.Must(t, errors.Join(os.Mkdir(store, 0o750), os.Symlink(store, r.Store())))
		r.Conf["peregrine.http"] = interop.Address(interop.FreeBrokerPort(t))
	}
	g.Start().AwaitInSync().CreateTopic("Full", 1)
	v.fillTo(96)
	awaitOnlyFull := func(r *interop.Replica) {
		t.Helper()
		interop.Await(t, fmt.Sprint("the full disk as the only fault of ", r), func() error {
			readyz := "http://" + r.Conf["peregrine.http"] + "/readyz"
			if interop.GetOK(readyz) == nil {
				return errors.New("it has not noticed the full disk")
			}
			return interop.GetOK(readyz + "?exclude=disk_full")
		})
	}
	for _, r := range g.Replicas {
		awaitOnlyFull(r)
	}
	for _, r := range g.Replicas {
		r.Stop()
		r.Start()
		time.Sleep(2 * time.Second) // until each replica has told the controller of its full disk
		for _, r := range g.Replicas {
			awaitOnlyFull(r)
		}
	}
}

// Another program takes the last block while the broker is writing, so that the broker's own calls
// can fail before it has measured the disk again. It must stay up, and lose nothing.
func TestDiskFillsUnderTraffic(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, fileSystem := range fileSystems {
		for _, flushMode := range flushModes {
			t.Run(fileSystem+"/"+flushMode, func(t *testing.T) {
				t.Parallel()
				b := startLoneBroker(t, fileSystem, flushMode)
				// awaitDiskFull sends to the topic T. If the file of that queue had to be created
				// on the full disk, the dispatcher would wait for space, and so would the
				// consumers.
				interop.Must(t, sendToT(b.Replica))
				b.startTraffic()
				for range 2 {
					b.traffic.AwaitRoll()
					free := b.volume.fillTo(100)
					b.awaitDiskFull()
					b.traffic.AwaitConsumers()
					free()
					b.traffic.AwaitAck(b.Replica)
				}
				b.finish()
			})
		}
	}
}

// Only a running broker deletes expired files, so it has to start on a disk that has filled up
// while it was stopped.
func TestStartOnAFullDisk(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, fileSystem := range fileSystems {
		t.Run(fileSystem, func(t *testing.T) {
			b := startLoneBroker(t, fileSystem, "ASYNC_FLUSH")
			b.startTraffic()
			b.finish()

			free := b.volume.fillTo(100)
			b.Start()
			b.awaitDiskFull()
			b.traffic.CheckAgainst(b.Replica)

			// An operator who finds the disk full is likely to restart the broker.
			b.Stop()
			b.Start()
			b.awaitDiskFull()
			b.traffic.CheckAgainst(b.Replica)

			free()
			b.startTraffic()
			b.finish()
			if log := interop.LogTail(b.Process.LogFile); strings.Contains(log, "verifying the whole log") {
				t.Errorf("the stop on a full disk has caused a full scan:\n%s", log)
			}
		})
	}
}

// awaitDiskFull waits until the broker rejects a send because of its disk.
func (b *loneBroker) awaitDiskFull() {
	b.T.Helper()
	interop.Await(b.T, "a rejected send", func() error {
		err := sendToT(b.Replica)
		return interop.Unless(strings.Contains(fmt.Sprint(err), "disk full"), "the send has returned %v, want \"disk full\"", err)
	})
}

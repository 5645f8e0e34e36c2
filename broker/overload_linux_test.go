//go:build !portable

package broker_test

import (
	"bytes"
	"sync"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/netio"
	"peregrine/wire"
)

// With one read after each pause of a second, the last of these sends would wait for half a minute.
func TestAStalledDiskLetsASlowedSenderDeliverItsBacklog(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), With(AsyncFlush),
		With("mappedFileSizeCommitLog=33554432", "peregrine.unflushedMaxBytes=25165824")).ConnectWithTopic()
	disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t)})
	for range 25 { // just past the acceptable backlog, which is half of the limit
		c.MustSend(SendHeader("T", 0, ""), make([]byte, 512<<10))
	}
	const sends = 200
	c.Write(bytes.Repeat(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("T", 0, ""), make([]byte, 10_000)), sends))
	for range sends {
		if cmd := c.Receive(); cmd.Code != 0 {
			t.Fatalf("code %d: %s", cmd.Code, cmd.Remark)
		}
	}
	var seconds float64
	for _, slowed := range b.Stats().Network.Slowed {
		if slowed.Cause == string(netio.SlowedByFlush) {
			seconds += slowed.Seconds
		}
	}
	if seconds == 0 || seconds > 25 {
		t.Errorf("it was left unread for %.0f s", seconds)
	}
}

// Each sync takes long enough for the senders to become overdue, and together they have far more
// than the limit on unsynced data.
func TestASlowDiskRejectsNoSend(t *testing.T) {
	const senders, sends = 8, 48
	for _, mode := range []string{SyncFlush, AsyncFlush} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b, _ := Start(t, OnDisk(disk), With(mode, "mappedFileSizeCommitLog=16777216", "peregrine.unflushedMaxBytes=8388608")).
				ConnectWithTopic()
			disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Wait: func() { time.Sleep(1200 * time.Millisecond) }, Times: 2})
			var all sync.WaitGroup
			for range senders {
				c := Dial(t, b.Addr, wire.EncodingBinary)
				request := wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("T", 0, ""), make([]byte, 40_000))
				all.Go(func() { c.Write(bytes.Repeat(request, sends)) })
				all.Go(func() {
					for range sends {
						if cmd := c.Receive(); cmd.Code != 0 {
							t.Errorf("code %d: %s", cmd.Code, cmd.Remark)
						}
					}
				})
			}
			all.Wait()
		})
	}
}

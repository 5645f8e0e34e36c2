//go:build !portable

package broker_test

import (
	"bytes"
	"testing"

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

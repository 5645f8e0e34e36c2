package ha

import (
	"context"
	"net"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// A promotion closes the connection at any moment, and then waits for the whole log to be synced.
func TestRecordsAreSyncedAlthoughTheirReportFails(t *testing.T) {
	master, slave := newNode(t, nil), newNode(t, classicSlave, "flushDiskType=SYNC_FLUSH")
	u, end := Upstream{HAAddr: master.lead()}, master.put(1, "body")
	failing := failingReports{when: func() bool { return slave.Store.Wrote() == end }}
	slave.slave = StartSlave(SlaveOptions{Options: slave.Options, Network: failing,
		Find: func(context.Context) (Upstream, error) { return u, nil }})
	testutil.Eventually(t, "the sync", func() bool { return slave.Store.Confirmed() == end })
}

// failingReports is a network on which writes and further connections fail from some time on.
type failingReports struct {
	sysio.Network
	when func() bool
}

func (n failingReports) Dial(ctx context.Context, addr string) (net.Conn, error) {
	if n.when() {
		return nil, net.ErrClosed
	}
	conn, err := sysio.Dial(ctx, nil, addr)
	return failingConn{conn, n.when}, err
}

type failingConn struct {
	net.Conn
	when func() bool
}

func (c failingConn) Write(p []byte) (int, error) {
	if c.when() {
		return 0, net.ErrClosed
	}
	return c.Conn.Write(p)
}

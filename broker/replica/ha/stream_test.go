package ha

import (
	"context"
	"net"
	"sync/atomic"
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

func TestSlaveDialsAgainWhenProbesStopAndStaysAMember(t *testing.T) {
	settings := []string{"controllerHeartBeatTimeoutMills=3000", "haHousekeepingInterval=600000", "haMaxTimeSlaveNotCatchup=600000"}
	c, master, slave := &controller{}, newNode(t, elected, settings...), newNode(t, elected, settings...)
	u := Upstream{HAAddr: c.elect(master, 1)}
	network := &lossyNetwork{}
	slave.slave = StartSlave(SlaveOptions{Options: slave.Options, ID: 2, Network: network,
		Find: func(context.Context) (Upstream, error) { return u, nil }})
	c.expectMembers(t, 1, 2)
	network.outages.Add(1)
	master.expectAck(master.put(1, "message"))
	c.with(func() {
		if c.asked != 1 {
			t.Errorf("the set was changed %d times", c.asked)
		}
	})
}

// lossyNetwork delivers nothing on the connections that are older than its last outage.
type lossyNetwork struct {
	sysio.Network
	outages atomic.Int32
}

func (n *lossyNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	outages := n.outages.Load()
	conn, err := sysio.Dial(ctx, nil, addr)
	return lossyConn{conn, func() bool { return n.outages.Load() > outages }}, err
}

type lossyConn struct {
	net.Conn
	drops func() bool
}

func (c lossyConn) Read(p []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(p); err != nil || !c.drops() {
			return n, err
		}
	}
}

package ha

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/allowlist"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestSlaveCopiesTheLog(t *testing.T) {
	for _, c := range []struct{ master, slave string }{
		{"haTransferBatchSize=32768", "flushDiskType=ASYNC_FLUSH"},
		{"haTransferBatchSize=7", "flushDiskType=ASYNC_FLUSH"},
		{"haTransferBatchSize=1000", "flushDiskType=SYNC_FLUSH"},
		{"flushDiskType=SYNC_FLUSH", "writeWithoutMmap=true"},
	} {
		t.Run(c.master+","+c.slave, func(t *testing.T) {
			t.Parallel()
			master, slave := newNode(t, syncMaster, c.master), newNode(t, classicSlave, c.slave)
			u := Upstream{HAAddr: master.lead()}
			end := master.put(200, "before the slave")
			master.expectNoAck(end)
			slave.follow(0, u)
			master.expectAck(end)
			for _, size := range []int{1, 5000, segment - 200, 300} {
				if end = master.put(3, strings.Repeat("x", size)); master.wait(end, time.Minute) != nil || slave.Store.Wrote() < end {
					t.Fatalf("the slave has %d of %d", slave.Store.Wrote(), end)
				}
				slave.reopen()
				slave.follow(0, u)
			}
			slave.expectCopy(master)
		})
	}
}

func TestEmptySlaveBeginsAtAFile(t *testing.T) {
	master := newNode(t, syncMaster)
	addr := master.lead()
	end := master.put(600, "message")
	whole := newNode(t, classicSlave)
	whole.follow(0, Upstream{HAAddr: addr, HasRange: true, End: end}) // asks for offset 1
	whole.expectCopy(master)

	master.trim(2)
	u := Upstream{HAAddr: addr, HasRange: true, First: 2 * segment, End: end}
	for _, c := range []struct {
		setting string
		u       Upstream
		want    message.PhyOffset
	}{
		{"syncFromLastFile=false", Upstream{HAAddr: addr}, 2 * segment},
		{"syncFromLastFile=false", u, 2 * segment},
		{"syncFromLastFile=true", u, end - end%segment},
	} {
		slave := newNode(t, classicSlave, c.setting)
		slave.followAfterReset(0, c.u)
		slave.expectCopy(master)
		slave.reopen()
		if slave.Store.MinPhy() != c.want || slave.Store.Wrote() != end || slave.Store.Queue("T", 0).Min() == 0 {
			t.Errorf("%s: the log is %d to %d, want %d to %d", c.setting, slave.Store.MinPhy(), slave.Store.Wrote(), c.want, end)
		}
	}
}

func TestSlaveThatCannotContinueKeepsItsData(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(other *node)
		setting string
		want    string
	}{
		"same sizes, other records": {func(m *node) { m.put(80, "second") }, "", "the two logs differ"},
		"shorter master":            {func(m *node) { m.put(2, "second") }, "", "and this replica's at"},
		"expired":                   {func(m *node) { m.put(600, "second"); m.trim(2) }, "", "empty the slave's store"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			first, slave, second := newNode(t, syncMaster), newNode(t, classicSlave), newNode(t, syncMaster)
			slave.follow(0, Upstream{HAAddr: first.lead()})
			first.expectAck(first.put(60, "first!"))
			before := slave.log(0)
			c.prepare(second)
			slave.follow(0, Upstream{HAAddr: second.lead()})
			slave.expectError(c.want)
			second.expectNoAck(1)
			if !bytes.Equal(slave.log(0), before) {
				t.Error("the slave's log has changed")
			}
		})
	}
}

func TestDifferentFileSizesAreNamed(t *testing.T) {
	for _, size := range []int{segment / 2, segment * 2} {
		master, slave := newNode(t, syncMaster), newNode(t, classicSlave, fmt.Sprint("mappedFileSizeCommitLog=", size))
		master.put(400, "message")
		slave.follow(0, Upstream{HAAddr: master.lead()})
		slave.expectError("mappedFileSizeCommitLog")
	}
}

func TestRecreatedTopicReplacesTheOldOneOnTheSlave(t *testing.T) {
	master, slave := newNode(t, syncMaster), newNode(t, classicSlave)
	u := Upstream{HAAddr: master.lead()}
	slave.follow(0, u)
	for round := range 3 {
		master.expectAck(master.put(10-2*round, fmt.Sprint("generation ", round)))
		slave.expectCopy(master)
		testutil.Must(t, master.Store.DeleteTopic("T"))
	}
	master.put(2, "last")
	slave.expectCopy(master)
	slave.disk = slave.disk.Kill()
	slave.reopen()
	slave.follow(0, u)
	slave.expectCopy(master)
}

func TestRecreatedTopicWaitsForRoomOnTheSlave(t *testing.T) {
	master, slave := newNode(t, syncMaster), newNode(t, classicSlave)
	slave.follow(0, Upstream{HAAddr: master.lead()})
	master.expectAck(master.put(10, "old"))
	slave.expectCopy(master)
	slave.disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "peregrine.deleted*", Err: syscall.ENOSPC, Times: 1})
	testutil.Must(t, master.Store.DeleteTopic("T"))
	master.put(2, "new")
	slave.expectCopy(master)
}

func expectClosed(t *testing.T, conn net.Conn) {
	t.Helper()
	if _, err := io.Copy(io.Discard, conn); err != nil && !strings.Contains(err.Error(), "reset") {
		t.Fatalf("the connection is still open: %v", err)
	}
}

func TestOnlyAValidReportAcknowledges(t *testing.T) {
	master := newNode(t, syncMaster)
	addr := master.lead()
	end := master.put(3, "message")
	for _, input := range [][]byte{
		[]byte("GET / HTTP/1.1\r\nHost: broker\r\n\r\n"),
		protocol(false).appendReport(nil, end+1),
		protocol(false).appendReport(nil, -1),
		protocol(false).appendReport(make([]byte, 8), end+1),
		slaveHello{id: 2}.encode(),
	} {
		p := connect(t, addr, 0)
		_, err := p.Write(input)
		testutil.Must(t, err)
		expectClosed(t, p)
	}
	master.expectNoAck(1)

	p := connect(t, addr, 0)
	p.report(end)
	master.expectNoAck(1) // the first report only says where to begin
	p.report(end)
	master.expectAck(end)
}

func TestEachOfSeveralReplicasCounts(t *testing.T) {
	master := newNode(t, syncMaster, "inSyncReplicas=3")
	u := Upstream{HAAddr: master.lead()}
	end := master.put(3, "message")
	first := newNode(t, classicSlave)
	first.follow(0, u)
	first.expectCopy(master)
	master.expectNoAck(end)
	newNode(t, classicSlave).follow(0, u)
	master.expectAck(end)
	if got := master.master.Status().InSync; got != 3 {
		t.Errorf("%d replicas in sync", got)
	}
}

func TestSyncMasterWaitsOnceItsFirstSlaveIsNearTheEnd(t *testing.T) {
	master := newNode(t, []string{"brokerRole=SYNC_MASTER"}, "haMaxGapNotInSync=1000")
	addr := master.lead()
	master.expectAck(master.put(50, "without a slave"))

	slave := connect(t, addr, 0)
	slave.report(0)
	testutil.Eventually(t, "the slave to connect", func() bool { return len(master.master.Status().Slaves) == 1 })
	end := master.put(1, "while the slave copies the log")
	master.expectAck(end)

	testutil.Eventually(t, "the whole log to be sent", func() bool { return master.master.Status().Slaves[0].Sent == end })
	slave.report(end)
	testutil.Eventually(t, "the slave to be in sync", func() bool { return master.master.Status().InSync == 2 })
	end = master.put(1, "with a frozen slave")
	master.expectNoAck(end)
	slave.report(end)
	master.expectAck(end)

	for disk, want := range map[*faultfs.FS]int{master.disk: 1, faultfs.New(): 0} {
		restarted := newNode(t, []string{"brokerRole=SYNC_MASTER"}).Config
		testutil.Must(t, RecallSlave(disk, restarted))
		if got := restarted.SlaveAcks(); got != want {
			t.Errorf("after a restart, sends wait for %d slaves, want %d", got, want)
		}
	}
}

func TestSyncMasterCountsARegisteredSlaveUnlessItMakesItsFirstCopy(t *testing.T) {
	master := newNode(t, []string{"brokerRole=SYNC_MASTER"}, "haMaxGapNotInSync=1000")
	var lastSnapshot atomic.Pointer[time.Time]
	lastSnapshot.Store(new(time.Time))
	addr := master.lead(func(o *MasterOptions) {
		o.HasRegisteredSlave = func() (bool, error) { return true, nil }
		o.LastSnapshot = func() time.Time { return *lastSnapshot.Load() }
	})
	expectWaiting := func(what string, want bool) {
		t.Helper()
		testutil.EventuallyWithin(t, time.Minute, what, func() bool { return master.Engine.Gate().LacksSlaves() == want })
		if end := master.put(1, what); want {
			master.expectNoAck(end)
		} else {
			master.expectAck(end)
		}
	}
	master.expectAck(master.put(50, "before the slave has had time to connect"))
	expectWaiting("a slave that cannot connect", true)

	slave := connect(t, addr, 0)
	slave.report(0)
	expectWaiting("a slave that makes its first copy", false)

	catchUp := func(slave *peer) {
		end := master.Store.Wrote()
		testutil.Eventually(t, "the whole log to be sent", func() bool {
			slaves := master.master.Status().Slaves
			return len(slaves) == 1 && slaves[0].Sent == end
		})
		slave.report(end)
		testutil.Eventually(t, "the slave to be in sync", func() bool { return master.master.Status().InSync == 2 })
	}
	lastSnapshot.Store(new(time.Now()))
	catchUp(slave)
	slave.Close()
	testutil.Eventually(t, "the end of the connection", func() bool { return len(master.master.Status().Slaves) == 0 })
	expectWaiting("a slave that installs its first snapshot", false)

	slave = connect(t, addr, 0)
	slave.report(0)
	catchUp(slave)
	slave.Close()
	expectWaiting("a slave that has had a whole copy", true)
}

func TestAllowList(t *testing.T) {
	master := newNode(t, syncMaster)
	master.put(3, "secret")
	p := connect(t, master.lead(allowing("192.0.2.0/24")), 0)
	_, _ = p.Write(make([]byte, 8))
	if got, _ := io.ReadAll(p); len(got) > 0 {
		t.Errorf("received %q", got)
	}
	slave := newNode(t, classicSlave)
	addr := master.lead(allowing("127.0.0.0/8"))
	slave.follow(0, Upstream{HAAddr: addr})
	slave.expectCopy(master)
}

func TestSilentAndStalledConnectionsDisturbNoSlave(t *testing.T) {
	master, slave := newNode(t, syncMaster, "mappedFileSizeCommitLog=1048576"), newNode(t, classicSlave, "mappedFileSizeCommitLog=1048576")
	addr := master.lead()
	stalled := connect(t, addr, 0)
	stalled.report(0)
	testutil.Eventually(t, "the stalled slave", func() bool { return len(master.master.Status().Slaves) == 1 })
	for range 2 * connectionsMax() {
		connect(t, addr, 0)
	}
	slave.follow(0, Upstream{HAAddr: addr})
	master.expectAck(master.put(200, strings.Repeat("x", 100_000))) // more than the sockets hold
	if s := master.master.Status().Slaves[0]; s.Acked != 0 || s.Sent >= master.Store.Wrote() || s.Lag == 0 {
		t.Errorf("the stalled slave: %+v", s)
	}
}

func TestSlavesAreLimited(t *testing.T) {
	master := newNode(t, syncMaster)
	addr := master.lead()
	for range slavesMax {
		connect(t, addr, 0).report(0)
	}
	testutil.Eventually(t, "the slaves", func() bool { return len(master.master.Status().Slaves) == slavesMax })
	extra := connect(t, addr, 0)
	extra.report(0)
	expectClosed(t, extra)
	if n := len(master.master.Status().Slaves); n != slavesMax {
		t.Errorf("%d slaves", n)
	}
}

func TestSilenceClosesBothSides(t *testing.T) {
	master := newNode(t, syncMaster, "haHousekeepingInterval=50")
	p := connect(t, master.lead(), 0)
	p.report(0)
	expectClosed(t, p)

	silent, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer silent.Close()
	slave := newNode(t, classicSlave, "haHousekeepingInterval=50")
	slave.follow(0, Upstream{HAAddr: silent.Addr().String()})
	slave.expectError("sent nothing")
}

func TestFlowControl(t *testing.T) {
	master, slave := newNode(t, syncMaster, "haFlowControlEnable=true", "maxHaTransferByteInSecond=16384"), newNode(t, classicSlave)
	end, began := master.put(2000, "message"), time.Now()
	slave.follow(0, Upstream{HAAddr: master.lead()})
	master.expectAck(1)
	master.expectNoAck(end)
	if got, seconds := slave.Store.Wrote(), 2+time.Since(began).Seconds(); float64(got) > 20_000*seconds {
		t.Errorf("%d bytes in at most %.1f calendar seconds", got, seconds)
	}
}

func TestSlaveOfAnEmptyMasterFollowsAtOnce(t *testing.T) {
	master := newNode(t, syncMaster, "haSendHeartbeatInterval=600000", "haHousekeepingInterval=1200000")
	slave := newNode(t, classicSlave)
	slave.follow(0, Upstream{HAAddr: master.lead()})
	testutil.Eventually(t, "the slave", func() bool { return slave.slave.Status().Err == nil })
}

func allowing(prefix string) func(*MasterOptions) {
	return func(o *MasterOptions) {
		o.Allow = &allowlist.List{Prefixes: []netip.Prefix{netip.MustParsePrefix(prefix)}}
	}
}

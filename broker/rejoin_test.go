package broker_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/store"
	"peregrine/store/datadir"
	"peregrine/wire"
	"peregrine/wire/client"
)

const rejoinFileBytes = 64 << 10

// fixedRoles is a master without a controller, and what its slaves know of it. It needs virtual
// time.
type fixedRoles struct {
	t       *testing.T
	options Option // of all replicas
	master  *Broker
	addrs   atomic.Pointer[[2]string] // the master's Remoting and HA addresses
}

// fixedSlave is a slave of fixedRoles.
type fixedSlave struct {
	*Broker
	group  *fixedRoles
	reopen chan struct{}
}

// startFixedRoles starts a SYNC_MASTER with the topic T, and a slave that has caught up.
func startFixedRoles(t *testing.T, ofMaster []string, ofAll ...Option) (*fixedRoles, *fixedSlave) {
	g := &fixedRoles{t: t}
	g.options = Combine(With(fmt.Sprint("mappedFileSizeCommitLog=", rejoinFileBytes)), Combine(ofAll...), WithClosedPorts())
	g.master = Start(t, g.options, With("brokerRole=SYNC_MASTER"), With(ofMaster...))
	g.openMaster()
	g.master.Admin.CreateTopic("T", 1)
	return g, g.addSlave()
}

func (g *fixedRoles) openMaster() {
	listener, err := sysio.Listen(testutil.NetworkOf(g.t), "127.0.0.1:0")
	testutil.Must(g.t, err)
	g.master.Join(broker.Replication{Listener: listener, Addr: listener.Addr().String()})
	g.master.OpenPorts()
	if g.master.Config.AuthenticationEnabled {
		g.master.Admin = g.master.As("root")
	} else {
		g.master.Admin = g.master.Connect()
	}
	g.addrs.Store(&[2]string{g.master.Addr, listener.Addr().String()})
}

func (g *fixedRoles) restartMaster(disk sysio.FS) {
	g.master.Shutdown()
	time.Sleep(time.Second)
	g.master.Restart(disk)
	g.openMaster()
}

func (g *fixedRoles) addSlave() *fixedSlave {
	s := &fixedSlave{Broker: Start(g.t, g.options, With("brokerRole=SLAVE", "brokerId=1")), group: g}
	s.open()
	s.awaitCopy()
	return s
}

func (s *fixedSlave) open() {
	reopen := make(chan struct{}, 1)
	s.reopen = reopen
	find := func() (addr, haAddr string) {
		addrs := s.group.addrs.Load()
		return addrs[0], addrs[1]
	}
	s.Join(broker.Replication{FindMaster: find, Reopen: func() { reopen <- struct{}{} }})
	s.OpenPorts()
}

func (s *fixedSlave) restart(disk sysio.FS) {
	s.Restart(disk)
	s.open()
}

// awaitCopy reopens the slave as often as it asks, until it is ready and has the master's log.
func (s *fixedSlave) awaitCopy() {
	s.T.Helper()
	for began := time.Now(); s.RoleErr() != nil || !bytes.Equal(logOf(s.Broker), logOf(s.group.master)); {
		select {
		case <-s.reopen:
			s.restart(s.Disk)
		case <-time.After(10 * time.Millisecond):
		}
		if time.Since(began) > time.Minute {
			s.T.Fatalf("the slave's log ends at %d, and the master's at %d: %v", s.Store.Wrote(), s.group.master.Store.Wrote(), s.RoleErr())
		}
	}
}

func logOf(b *Broker) (log []byte) {
	for end := b.Store.Wrote(); message.PhyOffset(len(log)) < end; {
		var err error
		log, err = b.Store.CommitLog().ReadAtMost(log, message.PhyOffset(len(log)), rejoinFileBytes)
		testutil.Must(b.T, err)
	}
	return log
}

// syncedDisk returns the disk as a power cut would leave it now, after a sync of the log. Whatever
// the broker stores later is the tail that the cut loses.
func syncedDisk(b *Broker) *faultfs.FS {
	testutil.Must(b.T, b.Parts().Engine.WaitDurable(b.Store.Wrote(), time.Time{}))
	return b.Disk.(*faultfs.FS).PowerCut(nil)
}

// send sends each word to the topic T, and does not wait for slaves.
func (g *fixedRoles) send(words string) {
	g.t.Helper()
	for word := range strings.FieldsSeq(words) {
		g.master.Admin.MustSend(SendHeader("T", 0, "WAIT\x01false\x02"), []byte(word))
	}
}

// loseTail lets the slaves copy some messages, and returns the master's disk without those.
func (g *fixedRoles) loseTail(words string, slaves ...*fixedSlave) *faultfs.FS {
	disk := syncedDisk(g.master)
	g.send(words)
	for _, s := range slaves {
		s.awaitCopy()
	}
	return disk
}

// expectBack requires that the slave follows again, that a send is acknowledged, and that both then
// serve exactly these messages before it.
func (s *fixedSlave) expectBack(words string) {
	s.T.Helper()
	s.awaitCopy()
	master := s.group.master
	master.Admin.MustSend(SendHeader("T", 0, ""), []byte("last"))
	master.Admin.ExpectAll("T", words+" last")
	s.awaitCopy()
	s.Settle()
	s.ExpectNext("T", message.QueueOffset(len(strings.Fields(words))+1))
}

// eachInVirtualTime runs the cases as parallel subtests.
func eachInVirtualTime(t *testing.T, cases map[string]func(*testing.T)) {
	t.Parallel()
	for name, run := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			InVirtualTime(t, run)
		})
	}
}

func TestSlaveThatIsAheadFollowsAgainInEachMode(t *testing.T) {
	cases := map[string]func(*testing.T){}
	modes := []string{"flushDiskType=SYNC_FLUSH", "flushDiskType=ASYNC_FLUSH"}
	for _, role := range []string{"brokerRole=SYNC_MASTER", "brokerRole=ASYNC_MASTER"} {
		for _, ofMaster := range modes {
			for _, ofSlave := range modes {
				cases[role+","+ofMaster+","+ofSlave] = func(t *testing.T) {
					g, slave := startFixedRoles(t, []string{role, ofMaster}, With(ofSlave))
					g.send("a")
					disk := g.loseTail("b c", slave)
					slavesDisk := syncedDisk(slave.Broker)
					slave.Shutdown()
					g.restartMaster(disk)
					slave.restart(slavesDisk)
					slave.expectBack("a b c")
				}
			}
		}
	}
	eachInVirtualTime(t, cases)
}

func TestSlaveHandsBackWhatItsMasterHasLost(t *testing.T) {
	large := strings.Repeat("x", rejoinFileBytes*2/3)
	eachInVirtualTime(t, map[string]func(*testing.T){
		"the slave keeps running": func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			g.restartMaster(g.loseTail("a b", slave))
			slave.expectBack("a b")
		},
		"the slave returns after new sends and another crash": func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			disk := g.loseTail("a b c", slave)
			slave.Shutdown()
			g.restartMaster(disk)
			g.send("x")
			g.restartMaster(g.loseTail("lost"))
			g.send("y z z")
			time.Sleep(5 * time.Minute)
			g.master.Admin = g.master.Connect() // the master has closed the idle connection
			slave.restart(slave.Disk)
			slave.expectBack("x y z z a b c")
		},
		"a producer has repeated a large message": func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			disk := g.loseTail(large, slave)
			slave.Shutdown()
			g.restartMaster(disk)
			g.send(large)
			slave.restart(slave.Disk)
			slave.expectBack(large + " " + large)
		},
		"both logs go on in the next file": func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			g.send(large)
			disk := g.loseTail("a"+large+" b"+large, slave)
			slave.Shutdown()
			g.restartMaster(disk)
			g.send("c" + large)
			slave.restart(slave.Disk)
			slave.expectBack(fmt.Sprintf("%s c%[1]s a%[1]s b%[1]s", large))
		},
		"two slaves have different tails": func(t *testing.T) {
			g, short := startFixedRoles(t, nil)
			long := g.addSlave()
			disk := g.loseTail("a", short, long)
			short.Shutdown()
			g.loseTail("b", long)
			g.restartMaster(disk)
			long.expectBack("a b")
			short.restart(short.Disk)
			short.expectBack("a b last a")
			long.awaitCopy()
		},
		"both lose power before the truncation": func(t *testing.T) {
			g, slave := startFixedRoles(t, []string{"flushDiskType=ASYNC_FLUSH"})
			disk := g.loseTail("a b", slave)
			slavesDisk := syncedDisk(slave.Broker)
			g.restartMaster(disk)
			<-slave.reopen
			g.restartMaster(disk.PowerCut(nil))
			slave.restart(slavesDisk)
			slave.expectBack("a b a b")
		},
		"both lose power once the truncation is decided": func(t *testing.T) {
			g, slave := startFixedRoles(t, []string{"flushDiskType=ASYNC_FLUSH"})
			disk := g.loseTail("a b", slave)
			g.restartMaster(disk)
			<-slave.reopen
			slavesDisk := slave.Disk.(*faultfs.FS).PowerCut(nil)
			g.restartMaster(disk.PowerCut(nil))
			slave.restart(slavesDisk)
			slave.expectBack("a b")
		},
		"the nodes have access control and TLS": func(t *testing.T) {
			ports, peers := tlstest.Node(t, tlstest.ClusterSecret)
			secured := WithOptions(broker.Options{TLS: ports, Security: client.Security{Peers: peers}})
			g, slave := startFixedRoles(t, nil, secured, With(ACLSettings...))
			g.restartMaster(g.loseTail("a b", slave))
			slave.expectBack("a b")
		},
		"the slave reaches the HA port first": func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			disk := g.loseTail("a b", slave)
			slave.Shutdown()
			g.restartMaster(disk)
			known := g.addrs.Load()
			g.addrs.Store(&[2]string{"", known[1]})
			slave.restart(slave.Disk)
			slave.AwaitRoleErr("does not continue")
			g.addrs.Store(known)
			slave.expectBack("a b")
		},
		"the master rejects a message for a while": func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			disk := g.loseTail("a "+large+" b", slave)
			g.master.Shutdown()
			g.master.Restart(disk, "maxMessageSize=2048")
			g.openMaster()
			slave.AwaitRoleErr("cannot send it back")
			time.Sleep(time.Minute)
			g.master.ExpectNext("T", 1)
			g.master.Restart(disk, "maxMessageSize=100000")
			g.openMaster()
			slave.expectBack("a a " + large + " b")
		},
	})
}

// The disks keep any of their unsynced pages, so the master's log can have holes.
func TestPairComesBackFromTornLogs(t *testing.T) {
	cases := map[string]func(*testing.T){}
	for seed := range uint64(testutil.Rounds(8, 60)) {
		cases[fmt.Sprint("seed ", seed)] = func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, seed))
			g, slave := startFixedRoles(t, nil, With("flushDiskType=ASYNC_FLUSH"))
			var sent []string
			for i := range 40 {
				sent = append(sent, fmt.Sprint(i, strings.Repeat("x", random.IntN(4000))))
				g.master.Admin.MustSend(SendHeader("T", 0, ""), []byte(sent[i]))
				if i == int(seed)*5%40 {
					syncedDisk(slave.Broker)
				}
			}
			disk, slavesDisk := g.master.Disk.(*faultfs.FS).PowerCut(random), slave.Disk.(*faultfs.FS).PowerCut(random)
			slave.Shutdown()
			g.restartMaster(disk)
			slave.Restart(slavesDisk)
			left := max(g.master.Store.Queue("T", 0).Next(), slave.Store.Queue("T", 0).Next())
			slave.open()
			slave.expectBack(strings.Join(sent[:left], " "))
		}
	}
	eachInVirtualTime(t, cases)
}

func TestEveryKindOfMessageIsHandedBack(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		g, slave := startFixedRoles(t, nil, WithLightQueues(), With("messageDelayLevel=1m 1m 1m", "recallMessageEnable=true"))
		c := g.master.Admin
		for _, topic := range []string{"Delayed", "Timed", "Halves"} {
			c.CreateTopic(topic, 1)
		}
		c.CreateWith("B", batchCQ)
		c.CreateParent()
		c.ExpectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g"}`)
		disk := syncedDisk(g.master)

		failed := OffsetOf(t, c.MustSend(SendHeader("Created", 0, "KEYS\x01key\x02"), []byte("created")))
		c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", failed, 1), "")
		c.MustSend(SendHeader("Delayed", 0, "DELAY\x011\x02"), []byte("delayed"))
		due := time.Now().Add(2 * time.Minute)
		c.SendTimer("Timed", "timer", message.PropertyTimerDelaySec, 120)
		recalled := c.SendTimer("Timed", "recalled", message.PropertyTimerDelaySec, 100)
		c.MustCall(wire.RequestRecallMessage, wire.RecallMessageRequestHeader{Topic: "Timed", RecallHandle: recalled}, "")
		sendBatch(c, "B", batchID, "a b c")
		c.SendLight("light", "%LMQ%a")
		c.SendLite("lite")
		Transactional{Client: c}.Begin("Halves", 0, "open", "")
		commit := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T", CommitOffset: 1}
		c.MustCall(wire.RequestUpdateConsumerOffset, commit, "")
		time.Sleep(100 * time.Millisecond)
		slave.awaitCopy()
		g.restartMaster(disk)
		slave.expectBack("light")

		b, c := g.master, g.master.Admin
		key, _ := message.GetProperty(c.First("Created", 0).Properties, message.PropertyKeys)
		testutil.Equal(t, "the key of a message", string(key), "key")
		expectRecords(c, PullHeader("B", 0, 0, "*"), "0 to 3: 0+3")
		b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 1 light")
		consumer := NewLiteConsumer(b)
		consumer.Subscribe("l")
		consumer.Gets("lite")
		if offset, _ := b.Parts().Offsets.Query([]byte("g"), []byte("T"), 0); offset > 0 {
			t.Errorf("the group is at offset %d, which was committed for the lost log", offset)
		}
		for _, topic := range []string{"Delayed", "Timed", "Halves"} {
			testutil.Equal(t, "the early messages of "+topic, b.Store.Queue(topic, 0).Max(), 0)
		}
		producer := Transactional{Client: b.Connect()}
		producer.Join()
		time.Sleep(time.Until(due) - time.Second)
		testutil.Equal(t, "the timers a second early", b.Store.Queue("Timed", 0).Max(), 0)
		producer.RespondToChecks(1, func(string) int32 { return message.SysFlagTransactionCommit })
		time.Sleep(2 * time.Second)
		c = b.Connect()
		for topic, body := range map[string]string{"Delayed": "delayed", "Timed": "timer", "Halves": "open", "%RETRY%g": "created"} {
			c.ExpectAll(topic, body)
			b.ExpectNext(topic, 1)
		}
	})
}

func TestSlaveKeepsALogThatNoCrashExplains(t *testing.T) {
	// Each function returns the disk on which the master starts, after the slave has copied more.
	cases := map[string]func(*testing.T){}
	for name, prepare := range map[string]func(*fixedRoles, *fixedSlave) *faultfs.FS{
		"an emptied master": func(*fixedRoles, *fixedSlave) *faultfs.FS { return faultfs.New() },
		"another broker that has crashed": func(g *fixedRoles, _ *fixedSlave) *faultfs.FS {
			other, _ := startFixedRoles(g.t, nil)
			return syncedDisk(other.master)
		},
		"a copy of the stopped master": func(g *fixedRoles, slave *fixedSlave) *faultfs.FS {
			g.master.Shutdown()
			disk := g.master.Disk.(*faultfs.FS).PowerCut(nil)
			g.restartMaster(g.master.Disk)
			g.loseTail("c", slave)
			return disk
		},
		"an old copy of the running master": func(g *fixedRoles, slave *fixedSlave) *faultfs.FS {
			disk := g.loseTail("c", slave)
			time.Sleep(30 * time.Second)
			slave.restart(syncedDisk(slave.Broker))
			return disk
		},
		"a restored snapshot of the volume": func(g *fixedRoles, slave *fixedSlave) *faultfs.FS {
			disk := g.loseTail("c", slave)
			testutil.Must(g.t, sysio.AtomicWriteFile(disk, "/data/"+datadir.PowerCutName, nil, false))
			return disk
		},
	} {
		cases[name] = func(t *testing.T) {
			g, slave := startFixedRoles(t, nil)
			g.loseTail("a b", slave)
			disk := prepare(g, slave)
			slave.Shutdown()
			g.restartMaster(disk)
			slave.Restart(slave.Disk)
			ofMaster, ofSlave := logOf(g.master), logOf(slave.Broker)
			slave.open()
			time.Sleep(time.Minute)
			if err := slave.RoleErr(); !errors.Is(err, store.ErrDiverged) || len(slave.reopen) > 0 {
				t.Errorf("the slave's state is %v, and it has asked %d times to be reopened", err, len(slave.reopen))
			}
			if !slices.Equal(logOf(g.master), ofMaster) || !slices.Equal(logOf(slave.Broker), ofSlave) {
				t.Error("a log has changed")
			}
		}
	}
	eachInVirtualTime(t, cases)
}

// After a power cut of both machines the master may not return, so its own sync is not enough.
func TestSyncMasterWaitsForTheSlavesDisk(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		g, slave := startFixedRoles(t, nil, With("flushDiskType=SYNC_FLUSH"))
		disk := slave.Disk.(*faultfs.FS)
		slowSync := func() { time.Sleep(200 * time.Millisecond) }
		disk.Inject(faultfs.Fault{Op: faultfs.OpContentSync, Path: "/data/commitlog/*", Wait: slowSync})
		g.master.Admin.MustSend(SendHeader("T", 0, ""), []byte("acknowledged"))
		afterCut := disk.PowerCut(nil)
		g.master.Shutdown()
		slave.restart(afterCut)
		slave.ExpectNext("T", 1)
	})
}

package controller

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/replica/replicas"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	"peregrine/wire/client"
)

func load(t testing.TB, args ...string) *config.Config {
	cfg, _, err := config.Load(args, func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	return cfg
}

// port is a listener that outlives the controllers that use it, so that no other test can take its
// address. While none does, it closes every connection.
type port struct {
	net.Listener
	current atomic.Pointer[lease]
}

type lease struct {
	*port
	conns  chan net.Conn
	closed chan struct{}
}

func newPort(t testing.TB) *port {
	l, err := sysio.Listen(testutil.NetworkOf(t), "127.0.0.1:0")
	testutil.Must(t, err)
	t.Cleanup(func() { l.Close() })
	p := &port{Listener: l}
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			if current := p.current.Load(); current != nil {
				select {
				case current.conns <- conn:
					continue
				case <-current.closed:
				}
			}
			conn.Close()
		}
	}()
	return p
}

func (p *port) lease() *lease {
	p.current.Store(&lease{p, make(chan net.Conn), make(chan struct{})})
	return p.current.Load()
}

func (l *lease) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *lease) Close() error {
	if l.current.CompareAndSwap(l, nil) {
		close(l.closed)
	}
	return nil
}

// cluster is a group of controllers in this process.
type cluster struct {
	t     testing.TB
	dir   string
	peers string
	ports []*port
	nodes []*Controller // nil while stopped
	log   testutil.Log

	tls      *tlsconfig.Server
	security client.Security
}

func newCluster(t testing.TB, n int) *cluster {
	k := &cluster{t: t, dir: t.TempDir(), nodes: make([]*Controller, n)}
	k.security.Network = testutil.NetworkOf(t)
	for i := range n {
		k.ports = append(k.ports, newPort(t))
		k.peers += fmt.Sprintf("n%d-%s;", i, k.ports[i].Addr())
	}
	t.Cleanup(func() {
		for i := range k.nodes {
			k.stop(i)
		}
		if t.Failed() {
			t.Log(k.log.String())
		}
	})
	return k
}

func startCluster(t testing.TB, n int) *cluster {
	k := newCluster(t, n)
	for i := range n {
		k.start(i)
	}
	k.leader()
	return k
}

func (k *cluster) options(i int, args ...string) Options {
	args = append([]string{"enableControllerInNamesrv=true", "controllerDLegerGroup=g", "controllerDLegerPeers=" + k.peers,
		fmt.Sprint("controllerDLegerSelfId=n", i), "controllerStorePath=" + k.dir}, args...)
	return Options{Config: load(k.t, args...), Listener: k.ports[i].lease(), MaxConnections: 40, Logger: k.log.Logger().With("node", i),
		TLS: k.tls, Security: k.security, Fatal: func(err error) { k.t.Error(err) }}
}

func (k *cluster) start(i int, args ...string) {
	var err error
	k.nodes[i], err = Start(k.options(i, args...))
	testutil.Must(k.t, err)
}

func (k *cluster) stop(i int) {
	if k.nodes[i] != nil {
		k.nodes[i].Stop()
		k.nodes[i] = nil
	}
}

func (k *cluster) wipe(i int) {
	k.stop(i)
	testutil.Must(k.t, os.RemoveAll(filepath.Join(k.dir, fmt.Sprint("raft-n", i))))
}

func (k *cluster) leader() (i int) {
	testutil.Eventually(k.t, "a leader", func() bool {
		i = slices.IndexFunc(k.nodes, func(c *Controller) bool { return c != nil && c.barrier() == nil })
		return i >= 0
	})
	return i
}

// commit repeats a command that is safe to repeat until a leader has applied it.
func (k *cluster) commit(c command) {
	testutil.Eventually(k.t, "a commit", func() bool { return k.nodes[k.leader()].submit(&c).err == nil })
}

func (k *cluster) dial(i int) *client.Conn {
	conn, err := client.Security{Network: k.security.Network}.Dial(k.t.Context(), k.ports[i].Addr().String(), wire.EncodingJSON)
	testutil.Must(k.t, err)
	k.t.Cleanup(func() { conn.Close() })
	return conn
}

func (k *cluster) call(i int, code wire.RequestCode, header any, body string) *wire.Command {
	conn := k.dial(i)
	defer conn.Close()
	response, err := conn.Do(client.Request{Code: code, Header: header, Body: []byte(body)}, time.Minute)
	testutil.Must(k.t, err)
	return response
}

// broker is a Manager with a port for notifications. It never polls.
type broker struct {
	*replicas.Manager
	k          *cluster
	fs         sysio.FS
	port       *port
	offset     atomic.Int64
	last       replicas.Assignment
	args       []string
	epoch      int32
	incomplete atomic.Bool
}

func (k *cluster) startBroker(offset int64, args ...string) *broker {
	b := &broker{k: k, args: args, fs: faultfs.New(), port: newPort(k.t)}
	b.offset.Store(offset)
	b.start()
	b.await("a role", func(a replicas.Assignment) bool { return a.MasterID != 0 })
	return b
}

func (b *broker) start() {
	cfg := load(b.k.t, append([]string{"brokerName=a", "storePathRootDir=/store", "controllerDLegerPeers=" + b.k.peers,
		"syncBrokerMetadataPeriod=3600000", "brokerHeartbeatInterval=50", "controllerHeartBeatTimeoutMills=60000"}, b.args...)...)
	m, err := replicas.New(replicas.Options{Config: cfg, Addr: b.port.Addr().String(), FS: b.fs, Logger: b.k.log.Logger(),
		Electable: func() bool { return !b.incomplete.Load() },
		Security:  b.k.security, Position: func() (int32, int64, int64) { return cmp.Or(b.epoch, -1), b.offset.Load(), 0 }})
	testutil.Must(b.k.t, err)
	b.Manager, b.last = m, replicas.Assignment{}
	l := b.port.lease()
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			client.New(client.NewConn(conn, wire.EncodingJSON), client.Options{Handler: func(*client.Client, *wire.Command) wire.Reply {
				m.Refresh()
				return wire.Reply{}
			}})
		}
	}()
	m.Start()
	b.k.t.Cleanup(func() { m.Stop(); l.Close() })
}

func (b *broker) await(what string, ok func(replicas.Assignment) bool) {
	b.k.t.Helper()
	testutil.Eventually(b.k.t, what, func() bool {
		select {
		case b.last = <-b.Assignments():
		default:
		}
		return ok(b.last)
	})
}

func (b *broker) awaitMaster(id int64) {
	b.k.t.Helper()
	b.await(fmt.Sprint("master ", id), func(a replicas.Assignment) bool { return a.MasterID == id })
}

func (b *broker) alter(set ...int64) {
	b.k.t.Helper()
	b.await(fmt.Sprint("the set ", set), func(a replicas.Assignment) bool {
		if slices.Equal(a.SyncStateSet, set) {
			return true
		}
		_, _ = b.AlterSyncStateSet(b.k.t.Context(), a.MasterEpoch, a.SyncStateSetEpoch, set)
		return false
	})
}

// awaitHeard waits until every running controller has a heartbeat from each of n brokers.
func (k *cluster) awaitHeard(n int) {
	testutil.Eventually(k.t, "heartbeats", func() bool {
		g := k.nodes[k.leader()].state.get("a")
		return !slices.ContainsFunc(k.nodes, func(c *Controller) bool { return c != nil && len(c.liveness.view("a", g).alive) != n })
	})
}

func TestFailoverTogetherWithTheLeader(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	first, second, third, outsider := k.startBroker(10), k.startBroker(20), k.startBroker(30), k.startBroker(40)
	first.alter(1, 2, 3)
	k.awaitHeard(4)
	old := first.last
	k.stop(k.leader())
	first.Stop()
	for _, b := range []*broker{second, third, outsider} {
		b.awaitMaster(3)
	}
	if a := third.last; a.MasterEpoch != 2 || !slices.Equal(a.SyncStateSet, []int64{3}) || a.MasterAddr != third.port.Addr().String() {
		t.Errorf("%+v", a)
	}
	first.start()
	first.awaitMaster(3)
	testutil.Eventually(t, "a rejection", func() bool {
		_, err := first.AlterSyncStateSet(t.Context(), old.MasterEpoch, old.SyncStateSetEpoch, []int64{1})
		rejection, ok := errors.AsType[*wire.Error](err)
		return ok && rejection.Code == wire.ResponseControllerInvalidMaster
	})
}

// A leader can be deposed between proposing an election and learning that it is committed.
func TestElectionThatAnotherLeaderCommitsIsNotified(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	first, second := k.startBroker(10), k.startBroker(10)
	first.alter(1, 2)
	election := command{Op: opElect, Name: "a", ID: 2, MasterEpoch: 1, Alive: []int64{1, 2}}
	deposed := k.nodes[(k.leader()+1)%3]
	if r := deposed.elect(&election); r.err != nil { // on a busy machine it may have become the leader
		testutil.Eventually(t, "the commit", func() bool { return k.nodes[k.leader()].submit(&election).group.masterIs(2) })
	}
	first.awaitMaster(2)
	second.awaitMaster(2)
}

func (g *group) masterIs(id int64) bool { return g != nil && g.Master == id }

func TestRestartedMasterIsComparedWithTheSet(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	first, second := k.startBroker(100), k.startBroker(100)
	first.alter(1, 2)
	k.stop(0) // a power cut, so the controller does not see the master's end
	first.Stop()
	first.offset.Store(50)
	first.start()
	k.start(0)
	first.awaitMaster(2)
	second.awaitMaster(2)

	// The only member loses its disk. Neither its successor nor the other replica may take over.
	second.Stop()
	second.fs = faultfs.New()
	second.start()
	testutil.Eventually(t, "the new replica", func() bool { v := k.view(); return v.dead(2) && slices.Contains(v.alive, 3) })
	if code := k.call(0, 1002, wire.ElectMasterRequestHeader{BrokerName: "a", BrokerID: 3, DesignateElect: true}, "").Code; code != 2012 {
		t.Errorf("code %d", code)
	}
	if g := k.nodes[0].state.get("a"); g.Master != 2 || len(g.Replicas) != 3 {
		t.Errorf("%+v", g)
	}
	k.call(0, 1009, nil, "enableElectUncleanMaster=true")
	first.awaitMaster(3)
}

func TestIncompleteMemberIsNotElected(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	first, second, third := k.startBroker(100), k.startBroker(100), k.startBroker(50)
	first.alter(1, 2, 3)
	second.incomplete.Store(true)
	k.awaitHeard(2)
	first.Stop()
	second.awaitMaster(3)
	second.incomplete.Store(false)
	k.awaitHeard(2)
	third.alter(2, 3)
	third.Stop()
	second.awaitMaster(2)
}

func TestMutualTLS(t *testing.T) {
	t.Parallel()
	k, settings := newCluster(t, 2), tlstest.MutualSettings(tlstest.NewAuthority(t).Issue("node"))
	var err error
	k.security.TLS, err = tlsconfig.Outgoing(tlstest.Settings(t, settings...), k.log.Logger())
	testutil.Must(t, err)
	k.tls = tlstest.Server(t, settings...)
	k.start(0, "notifyBrokerRoleChanged=false")
	k.start(1, "notifyBrokerRoleChanged=false")
	k.startBroker(0)
	if _, err := k.dial(0).Do(client.Request{Code: 1005}, time.Minute); err == nil {
		t.Error("served plaintext")
	}
}

func TestSilentMasterIsReplaced(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	first, second := k.startBroker(0), k.startBroker(0)
	first.alter(1, 2)
	frozen := k.dial(0)
	beat := func(timeout int64) {
		_, err := frozen.Do(client.Request{Code: 904, Header: wire.BrokerHeartbeatRequestHeader{ClusterName: "DefaultCluster",
			BrokerName: "a", BrokerID: new(int64(1)), HeartbeatTimeoutMillis: &timeout}}, time.Minute)
		testutil.Must(t, err)
	}
	beat(60000)
	first.Stop()
	if code := k.call(0, 1002, wire.ElectMasterRequestHeader{BrokerName: "a", BrokerID: 2}, "").Code; code != 2011 {
		t.Errorf("code %d", code)
	}
	beat(100)
	second.awaitMaster(2)
}

func TestLeaderWithoutMajorityServesNoReads(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.commit(applyID("a", 1, "h:1"))
	leader := k.leader()
	k.stop((leader + 1) % 3)
	k.stop((leader + 2) % 3)
	if code := k.call(leader, 1004, wire.GetReplicaInfoRequestHeader{BrokerName: "a"}, "").Code; code != 2007 {
		t.Errorf("code %d", code)
	}
}

// A change is committed on two controllers. One of them is wiped and the other stops. The wiped one
// must not help the third, which never saw the change, to become leader.
func TestWipedControllerElectsNoStaleLeader(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		k := startCluster(t, 3)
		testutil.Eventually(t, "all to join", func() bool {
			return errors.Join(k.nodes[0].Err(), k.nodes[1].Err(), k.nodes[2].Err()) == nil
		})
		k.stop(2)
		k.commit(applyID("a", 1, "h:1"))
		k.wipe(1)
		testutil.Eventually(t, "the leader to step down", func() bool { return k.nodes[0].Err() != nil })
		k.start(1)
		testutil.Eventually(t, "the survey", func() bool { return strings.Contains(fmt.Sprint(k.nodes[1].Err()), "needs all its peers") })

		// The floor is written while controller 0 still runs, but no entry reaches controller 1.
		floor := positionOf(k.nodes[0].raft.Load())
		k.stop(0)
		wiped := k.nodes[1]
		k.stop(1)
		testutil.Must(t, wiped.create(floor, newOrigin(wiped.ids)))
		k.start(1)
		k.start(2)
		for range 5 {
			for _, c := range k.nodes[1:] {
				c.campaign()
				time.Sleep(raftTimeout / 4)
				if c.Status().Leader {
					t.Fatalf("%s leads without the change", c.self)
				}
			}
		}
		k.start(0)
		if k.nodes[k.leader()].state.get("a") == nil {
			t.Error("the change is lost")
		}
	})
}

func TestWipedControllerCatchesUpFromASnapshot(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.commit(applyID("a", 1, "h:1"))
	for i, c := range k.nodes {
		testutil.Eventually(t, "the change", func() bool { return c.state.get("a") != nil })
		r := c.raft.Load()
		conf := r.ReloadableConfig()
		conf.TrailingLogs = 0
		testutil.Must(t, errors.Join(r.ReloadConfig(conf), r.Snapshot().Error()))
		if i == 2 {
			k.wipe(i)
			k.start(i)
		}
	}
	testutil.Eventually(t, "the snapshot", func() bool { return k.nodes[2].state.get("a") != nil })
	if floor := k.nodes[2].floor; floor.LastIndex < 3 || floor.Term < 2 {
		t.Errorf("floor %+v", floor)
	}
	k.stop(0)
	k.commit(applyID("b", 1, "h:1"))

	// With a majority wiped, only the operator can say which state is to be used.
	k.wipe(0)
	k.wipe(1)
	k.start(0)
	k.start(1)
	testutil.Eventually(t, "the survey", func() bool { return strings.Contains(fmt.Sprint(k.nodes[1].Err()), "have no state") })
	k.stop(2)
	for i := range 2 {
		k.wipe(i)
		testutil.Must(t, os.CopyFS(filepath.Join(k.dir, fmt.Sprint("raft-n", i)), os.DirFS(filepath.Join(k.dir, "raft-n2"))))
		k.start(i)
	}
	if k.nodes[k.leader()].state.get("b") == nil {
		t.Error("the copy lacks the change")
	}
}

func TestStartRejectsForeignDirectories(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	expect := func(problem string, args ...string) {
		t.Helper()
		if _, err := Start(k.options(0, args...)); err == nil || !strings.Contains(err.Error(), problem) {
			t.Errorf("got %v, want %q", err, problem)
		}
	}
	k.stop(0)
	testutil.Must(t, os.WriteFile(filepath.Join(k.dir, "raft-n0", "raft.db"), bytes.Repeat([]byte("junk"), 1<<14), 0o600))
	expect("corrupt")
	testutil.Must(t, os.Mkdir(filepath.Join(k.dir, "dledger-n0"), 0o700))
	expect("DLedger")
	testutil.Must(t, os.Rename(filepath.Join(k.dir, "dledger-n0"), filepath.Join(k.dir, "raft_meta")))
	expect("jRaft")
}

func TestPeersMustMatch(t *testing.T) {
	t.Parallel()
	k := newCluster(t, 2)
	k.start(0)
	expect := func(problem string) {
		t.Helper()
		testutil.Eventually(t, problem, func() bool { return strings.Contains(fmt.Sprint(k.nodes[0].Err()), problem) })
		k.stop(1)
	}
	expect("Apache RocketMQ's") // which closes the connection, as the port does
	k.start(1, "controllerDLegerGroup=other")
	expect("configurations differ")
	k.start(1, "controllerDLegerPeers="+strings.Replace(k.peers, "127.0.0.1", "192.0.2.1", 1))
	expect("not the address of controller")
	k.start(1, "peregrine.controllerAllow=192.0.2.0/24")
	if _, err := k.dial(1).Do(client.Request{Code: 1005}, time.Minute); err == nil {
		t.Error("served an address that is not allowed")
	}
}

func TestHostileClientsDisturbNoBroker(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	first, _ := k.startBroker(0), k.startBroker(0)
	first.alter(1, 2)
	for _, input := range []string{"GET /\r\n", "\x00\x10\x00\x00", "\x00\x00\x00\x04\x07\x00\x00\x00", "R\xff\xff", "R\x00\x02{}"} {
		conn := k.dial(0)
		testutil.Must(t, conn.WriteRaw([]byte(input), time.Minute))
		_ = conn.NetConn().SetDeadline(time.Now().Add(30 * time.Second))
		if _, err := io.ReadAll(conn.NetConn()); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("%q: the connection stays open", input)
		}
	}
	for range 100 {
		k.dial(0)
	}
	for _, h := range []wire.ApplyBrokerIDRequestHeader{
		{ClusterName: "c", BrokerName: strings.Repeat("x", 128), AppliedBrokerID: 1, RegisterCheckCode: "h:1;1"},
		{ClusterName: "c", BrokerName: "b\n", AppliedBrokerID: 1, RegisterCheckCode: "h:1;1"},
		{ClusterName: "c", BrokerName: "b", AppliedBrokerID: 1, RegisterCheckCode: "h;1"},
	} {
		if code := k.call(0, 1013, h, "").Code; code != 2005 {
			t.Errorf("%+v: code %d", h, code)
		}
	}
	if code := k.call(0, 1009, nil, "controllerStorePath=/etc").Code; code != 16 {
		t.Errorf("code %d", code)
	}
	c := k.nodes[0]
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.conns) > 40 || len(c.state.all()) != 1 || c.state.get("a").MasterEpoch != 1 {
		t.Errorf("%d connections, %+v", len(c.conns), c.state.all())
	}
}

func FuzzRequests(f *testing.F) {
	add := func(code wire.RequestCode, header any, body string) {
		f.Add(wire.AppendRequest(nil, wire.EncodingJSON, code, 1, 0, wire.LanguageJava, wire.Version, header, []byte(body)))
	}
	add(1013, wire.ApplyBrokerIDRequestHeader{ClusterName: "c", BrokerName: "a", AppliedBrokerID: 1, RegisterCheckCode: "h:1;1"}, "")
	add(1003, wire.RegisterBrokerToControllerRequestHeader{ClusterName: "c", BrokerName: "a", BrokerID: 1, BrokerAddress: "h:1"}, "")
	add(904, wire.BrokerHeartbeatRequestHeader{ClusterName: "c", BrokerName: "a", BrokerID: new(int64(1))}, "")
	add(1002, wire.ElectMasterRequestHeader{BrokerName: "a", BrokerID: 1, DesignateElect: true}, "")
	add(1001, wire.AlterSyncStateSetRequestHeader{BrokerName: "a", MasterBrokerID: 1}, `{"syncStateSet":[1]}`)
	add(1004, wire.GetReplicaInfoRequestHeader{BrokerName: "a"}, "")
	add(1006, nil, `["a"]`)
	add(wire.RequestControllerChangeCatalog, nil, `{"broker":"a","id":"i","base":1,"writes":[{"op":"release","key":"topic/T"}]}`)
	add(wire.RequestControllerReadCatalog, nil, `{"broker":"a","id":"i","after":1}`)
	add(1009, nil, "enableElectUncleanMaster=true")
	add(1011, wire.CleanControllerBrokerDataRequestHeader{BrokerName: "a", BrokerIDs: "2;3"}, "")
	add(wire.RequestAddController, wire.ControllerMemberRequestHeader{ID: "n1", Addr: "h:1"}, "")
	add(wire.RequestRemoveController, wire.ControllerMemberRequestHeader{ID: "n0"}, "")
	f.Add([]byte("R\x00\x0d{\"from\":\"n0\"}"))
	k := newCluster(f, 1)
	k.start(0, "notifyBrokerRoleChanged=false")
	c := k.nodes[k.leader()]
	f.Fuzz(func(_ *testing.T, input []byte) {
		var h hello
		if readGreeting(bytes.NewReader(input), &h) == nil {
			_ = c.checkHello(h, &conn{remote: netip.MustParseAddrPort("[::1]:1")})
		}
		if request, err := readRequest(bytes.NewReader(input), frameBytesMax); err == nil {
			from := new(conn)
			wire.AppendReply(nil, request.Encoding, 1, new(c.process(from, request)))
			c.liveness.closed(from)
		}
	})
}

func TestTwoLivingBrokersCannotShareAnID(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	first := k.startBroker(100)
	k.awaitHeard(1)
	twin := wire.RegisterBrokerToControllerRequestHeader{
		ClusterName: first.Config.BrokerClusterName, BrokerName: "a", BrokerID: 1, BrokerAddress: "127.0.0.1:1",
	}
	code := k.call(0, wire.RequestControllerRegisterBroker, twin, "").Code
	if wire.ResponseCode(code) != wire.ResponseControllerBrokerIDInvalid {
		t.Errorf("code %d", code)
	}

	// A broker may move to another address.
	first.Stop()
	testutil.Eventually(t, "the registration", func() bool { return k.call(0, wire.RequestControllerRegisterBroker, twin, "").Code == 0 })
}

// New controllers may replace lost ones, and a replica that has survived must register first.
func TestEmptyReplicaWaitsForSurvivors(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		k := startCluster(t, 3)
		k.leader()
		began := time.Now()
		k.startBroker(0)
		if took := time.Since(began); took < time.Second {
			t.Errorf("it was elected after %v", took)
		}
	})
}

func TestLateChangesAreRefused(t *testing.T) {
	k := startCluster(t, 1)
	const change = "enableElectUncleanMaster=true"
	expired := struct {
		Deadline string `wire:"deadline"`
	}{"another:1"}
	if response := k.call(0, wire.RequestUpdateControllerConfig, expired, change); response.Code != int32(wire.ErrLate.Code) {
		t.Errorf("a change with a foreign deadline got code %d", response.Code)
	}
	ended := make(chan struct{})
	close(ended)
	if k.nodes[0].refuseLate(&wire.Command{Code: int32(wire.RequestCleanBrokerData)}, ended) == nil || k.nodes[0].unclean.Load() {
		t.Error("a change takes effect after its connection or its deadline has ended")
	}
}

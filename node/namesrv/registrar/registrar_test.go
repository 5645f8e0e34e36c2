package registrar

import (
	"context"
	"errors"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// recorder is a name server that records its requests. The suites in interop use real ones.
type recorder struct {
	testutil.Log // one entry per request: "[A B]" for a registration, or "[gone]"
	addr         string
	listed       testutil.Log // the broker's address in each request
	reject       atomic.Bool
	conn         atomic.Pointer[client.Client]
}

func listen(t *testing.T) net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l
}

func startRecorder(t *testing.T) *recorder {
	l := listen(t)
	ns := &recorder{addr: l.Addr().String()}
	serve := func(c *client.Client, cmd *wire.Command) wire.Reply {
		ns.conn.Store(c)
		body, err := wire.DecodeRegistration(cmd.Body, false, 0, 0)
		if err != nil || ns.reject.Load() {
			return wire.Reply{Code: wire.ResponseSystemError}
		}
		entry := strings.Join(slices.Sorted(maps.Keys(body.TopicConfigSerializeWrapper.TopicConfigTable)), " ")
		if wire.RequestCode(cmd.Code) == wire.RequestUnregisterBroker {
			entry = "gone"
		}
		listed, _ := cmd.GetExt("brokerAddr")
		ns.listed.Write([]byte("[" + string(listed) + "]"))
		ns.Write([]byte("[" + entry + "]"))
		return wire.Reply{}
	}
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			defer client.New(client.NewConn(conn, wire.EncodingJSON), client.Options{Handler: serve}).Close()
		}
	}()
	return ns
}

func (ns *recorder) expect(t *testing.T, want string) {
	t.Helper()
	testutil.Eventually(t, want, func() bool { return len(ns.String()) >= len(want) })
	if got := ns.String(); !strings.HasPrefix(got, want) {
		t.Fatalf("got %s, want %s", got, want)
	}
}

type broker struct {
	*Registrar
	log    testutil.Log
	mu     sync.Mutex
	topics []wire.TopicConfig
}

func newBroker(t *testing.T) *broker {
	b := &broker{topics: []wire.TopicConfig{{TopicName: "A"}, {TopicName: "B"}}}
	b.Registrar = New(Options{Cluster: "C", Broker: "b", Addr: "10.0.0.1:10911", Logger: b.log.Logger(), Topics: b.table})
	t.Cleanup(b.Stop)
	return b
}

func (b *broker) table() ([]wire.TopicConfig, wire.DataVersion) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.topics, wire.DataVersion{Counter: int64(len(b.topics))}
}

func (b *broker) create(topic string) {
	b.mu.Lock()
	b.topics = append(b.topics, wire.TopicConfig{TopicName: topic})
	b.mu.Unlock()
	all, version := b.table()
	b.TopicsChanged(all[len(all)-1:], version)
	b.AwaitRoutes()
}

func settings(addrs ...string) Settings {
	return Settings{Addrs: addrs, Period: time.Hour, Timeout: time.Hour}
}

func TestChangesAreIncrementalAndReconnectsAreFull(t *testing.T) {
	ns, b := startRecorder(t), newBroker(t)
	b.Configure(settings(ns.addr))
	ns.expect(t, "[A B]")
	b.create("C")
	ns.expect(t, "[A B][C]")
	ns.conn.Load().Close()
	ns.expect(t, "[A B][C][A B C]")
	b.Stop()
	ns.expect(t, "[A B][C][A B C][gone]")
}

func TestMoveUnregistersTheOldAddress(t *testing.T) {
	ns, b := startRecorder(t), newBroker(t)
	b.Configure(settings(ns.addr))
	testutil.Eventually(t, "the registration", func() bool { return b.Status()[ns.addr] })
	b.Move("localhost:27911")
	b.Configure(settings(ns.addr))
	ns.expect(t, "[A B][gone][A B]")
	if got := ns.listed.String(); got != "[10.0.0.1:10911][10.0.0.1:10911][localhost:27911]" {
		t.Error(got)
	}
}

// One tenant's static topics must not make the whole broker's registration undecodable.
func TestPagesHaveRoomForQueueMappings(t *testing.T) {
	ns, b := startRecorder(t), newBroker(t)
	mapping := &wire.QueueMapping{HostedQueues: map[int32][]wire.QueueMappingItem{}}
	for id := range int32(1024) {
		mapping.HostedQueues[id] = []wire.QueueMappingItem{{QueueID: id}}
	}
	for i := range wire.BodyElementsMax / len(mapping.HostedQueues) {
		b.topics = append(b.topics, wire.TopicConfig{TopicName: strings.Repeat("S", 1+i), Mapping: mapping})
	}
	b.Configure(settings(ns.addr))
	testutil.Eventually(t, "the registration", func() bool { return b.Status()[ns.addr] })
}

func TestAlwaysFull(t *testing.T) {
	ns, b := startRecorder(t), newBroker(t)
	s := settings(ns.addr)
	s.AlwaysFull = true
	b.Configure(s)
	ns.expect(t, "[A B]")
	b.create("C")
	ns.expect(t, "[A B][A B C]")
}

func TestRegistrationIsRenewed(t *testing.T) {
	ns, b := startRecorder(t), newBroker(t)
	s := settings(ns.addr)
	s.Period = time.Millisecond
	b.Configure(s)
	ns.expect(t, "[A B][A B][A B]")
}

func TestFailingServersDelayNoOther(t *testing.T) {
	good, rejecting, silent, b := startRecorder(t), startRecorder(t), listen(t).Addr().String(), newBroker(t)
	rejecting.reject.Store(true)
	b.Configure(settings(silent, rejecting.addr, good.addr))
	good.expect(t, "[A B]")
	b.create("C")
	good.expect(t, "[A B][C]")
	testutil.Eventually(t, "the warning", func() bool { return b.log.Count("not registered") == 1 })
	if got := b.Status(); !maps.Equal(got, map[string]bool{silent: false, rejecting.addr: false, good.addr: true}) {
		t.Errorf("status %v", got)
	}
	rejecting.reject.Store(false)
	testutil.Eventually(t, "the retry", func() bool { return rejecting.Count("C]") > 0 })
}

// With a reset, the kernel does not deliver the registration when a lost network returns.
func TestATimedOutRegistrationResetsItsConnection(t *testing.T) {
	silent := listen(t)
	newBroker(t).Configure(Settings{Addrs: []string{silent.Addr().String()}, Period: time.Hour, Timeout: 50 * time.Millisecond})
	conn, err := silent.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := io.ReadAll(conn); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("reading the connection has ended with the error %v, want a reset", err)
	}
}

func TestANewMasterDoesNotWaitForItsHangingRegistration(t *testing.T) {
	silent, b := listen(t).(*net.TCPListener), newBroker(t)
	s := settings(silent.Addr().String())
	s.ID = 2
	b.Configure(s)
	hanging, err := silent.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer hanging.Close()
	time.Sleep(hangingMin)

	s.ID = 0
	b.Configure(s)
	silent.SetDeadline(time.Now().Add(10 * time.Second))
	next, err := silent.Accept()
	if err != nil {
		t.Fatalf("the new master has not connected again: %v", err)
	}
	next.Close()
}

func TestAddressesChangeAtRunTime(t *testing.T) {
	first, second, b := startRecorder(t), startRecorder(t), newBroker(t)
	b.Configure(settings(first.addr))
	first.expect(t, "[A B]")
	b.Configure(settings(second.addr))
	first.expect(t, "[A B][gone]")
	second.expect(t, "[A B]")
}

func TestNameResolvesLater(t *testing.T) {
	ns, b := startRecorder(t), newBroker(t)
	var lookups atomic.Int32
	b.opts.LookupHost = func(context.Context, string) ([]string, error) {
		if lookups.Add(1) != 2 {
			return nil, errors.New("no such host")
		}
		return []string{"127.0.0.2", "127.0.0.1"}, nil
	}
	s := settings(strings.Replace(ns.addr, "127.0.0.1", "namesrv", 1))
	s.LookupAll = true
	b.Configure(s)
	testutil.Eventually(t, "a registration that outlasts failed lookups", func() bool {
		return lookups.Load() > 3 && b.Status()[ns.addr] && len(b.Status()) == 2
	})
}

func TestAFormerMasterStaysListedUntilItsSuccessorIs(t *testing.T) {
	b := newBroker(t)
	var master atomic.Pointer[string]
	var deposed atomic.Bool
	var id, questions atomic.Int64
	master.Store(&b.opts.Addr)
	serve := func(_ *client.Client, cmd *wire.Command) wire.Reply {
		if wire.RequestCode(cmd.Code) == wire.RequestGetBrokerMemberGroup {
			questions.Add(1)
			group := wire.BrokerMemberGroup{BrokerAddrs: map[int64]string{0: *master.Load()}}
			return wire.Reply{Body: wire.EncodeBody(wire.BrokerMemberGroupBody{BrokerMemberGroup: group})}
		}
		var h wire.RegisterBrokerRequestHeader
		if wire.DecodeHeader(cmd, &h) != nil || h.BrokerID == 0 && deposed.Load() {
			return wire.Reply{Code: wire.ResponseNoPermission}
		}
		id.Store(h.BrokerID)
		return wire.Reply{}
	}
	l := listen(t)
	b.Configure(settings(l.Addr().String()))
	conn, err := l.Accept() // only one, since its end would remove the routes
	if err != nil {
		t.Fatal(err)
	}
	defer client.New(client.NewConn(conn, wire.EncodingJSON), client.Options{Handler: serve}).Close()
	testutil.Eventually(t, "a registration", b.ListedAsMaster)

	deposed.Store(true)
	b.create("C")
	testutil.Eventually(t, "a rejection", func() bool { return strings.Contains(b.log.String(), "not registered") })
	b.StepDown(2, time.Hour)
	testutil.Eventually(t, "two questions", func() bool { return questions.Load() >= 2 })
	if id.Load() != 0 || !b.ListedAsMaster() {
		t.Fatal("the broker has given up id 0 without a successor")
	}
	master.Store(new("10.0.0.2:10911"))
	testutil.Eventually(t, "a registration as a slave", func() bool { return id.Load() == 2 && !b.ListedAsMaster() })
}

func TestRefusedBrokerTriesTheOtherWaysToItsOwnMachine(t *testing.T) {
	for advertised, wantsDetour := range map[string]bool{"127.0.0.2:10911": true, "10.0.0.1:10911": false} {
		ns := startRecorder(t)
		_, port, _ := net.SplitHostPort(ns.addr)
		outside, err := net.Listen("tcp", "127.0.0.2:"+port)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { outside.Close() })
		var refused atomic.Int32
		refuse := func(*client.Client, *wire.Command) wire.Reply {
			refused.Add(1)
			return wire.Reply{Code: wire.ResponseNoPermission}
		}
		go func() {
			for conn, err := outside.Accept(); err == nil; conn, err = outside.Accept() {
				defer client.New(client.NewConn(conn, wire.EncodingJSON), client.Options{Handler: refuse}).Close()
			}
		}()

		b := newBroker(t)
		b.addr = advertised
		b.opts.OwnHosts = []string{"127.0.0.3", "127.0.0.1"} // nothing listens at the first
		b.Configure(Settings{Addrs: []string{outside.Addr().String()}, Period: time.Hour, Timeout: time.Minute})
		testutil.Eventually(t, "a registration, or three rejections", func() bool { return ns.Count("[A B]") > 0 || refused.Load() >= 3 })
		testutil.Equal(t, "whether the broker at "+advertised+" has registered", ns.Count("[A B]") > 0, wantsDetour)
	}
}

package processor

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/delay"
	"peregrine/broker/fetch"
	"peregrine/broker/front/remoting/relay"
	"peregrine/broker/lite"
	"peregrine/broker/monitor"
	"peregrine/broker/pop"
	"peregrine/broker/progress"
	"peregrine/broker/redelivery"
	"peregrine/broker/replica/ha"
	"peregrine/broker/state/snapshots"
	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/deletion"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
	"peregrine/wire/client"
)

// fixture is the processors with their dependencies, without a network.
type fixture struct {
	t          *testing.T
	deps       Deps
	pulled     *offsets.Positions
	processors map[wire.RequestCode]Processor
	clock      atomic.Int64
	counters   Counters

	memoryWindow    int64
	isSlave         bool
	indexLag        int64
	indexRebuilding bool
	version         int32 // of the client
	sent            []store.Message
	sendErr         error

	woken []message.QueueID // queues whose held pulls were run again

	mu       sync.Mutex
	notified []netio.ConnRef
	client   func(ref netio.ConnRef, request *wire.Command) *wire.Command // returns a client's response, or nil
}

func (b *fixture) Push(ref netio.ConnRef, frame []byte) bool {
	b.mu.Lock()
	b.notified = append(b.notified, ref)
	client := b.client
	b.mu.Unlock()
	if client == nil {
		return true
	}
	var d wire.Decoder
	var request wire.Command
	testutil.Must(b.t, d.Decode(frame[4:], &request))
	if response := client(ref, &request); response != nil {
		response.Opaque = request.Opaque
		go b.deps.Relay.Complete(ref, response)
	}
	return true
}

func (b *fixture) PushUnlimited(ref netio.ConnRef, frame []byte, dequeued func()) bool {
	dequeued()
	return b.Push(ref, frame)
}

func (b *fixture) Close(netio.ConnRef, string) {}

func (b *fixture) now() message.Millis { return message.Millis(b.clock.Load()) }

// The fixture is also the Engine, the Producer and the Fetcher.

func (b *fixture) Dispatched() message.PhyOffset                     { return b.deps.Store.Wrote() }
func (b *fixture) WaitDispatched(message.PhyOffset, time.Time) error { return nil }
func (b *fixture) IndexLag() (int64, bool)                           { return b.indexLag, b.indexRebuilding }
func (b *fixture) AwaitAppended() *wire.Error                        { return nil }
func (b *fixture) Delay(account.ID) time.Duration                    { return 0 }
func (b *fixture) AwaitRecall(message.PhyOffset) *wire.Error         { return nil }
func (b *fixture) DeleteLightQueue(string) error                     { panic("the fixture has no light queues") }
func (b *fixture) WakeQueue(_ string, id message.QueueID)            { b.woken = append(b.woken, id) }
func (b *fixture) MemoryWindow() int64                               { return b.memoryWindow }

func (b *fixture) StoreRecall(_ account.ID, _, handle string) (string, message.PhyOffset, *wire.Error) {
	return handle, 0, nil
}

func (b *fixture) StoreCancellation(by account.ID, topic, handle string) (string, message.PhyOffset, *wire.Error) {
	return b.StoreRecall(by, topic, handle)
}

func newFixture(t *testing.T, settings ...string) *fixture {
	t.Helper()
	b := &fixture{t: t, version: 513, memoryWindow: 1 << 30}
	b.clock.Store(1_700_000_000_000)
	args := append([]string{"storePathRootDir=data", "brokerName=broker-a", "brokerIP1=127.0.0.1", "mappedFileSizeCommitLog=1048576",
		"maxHashSlotNum=100", "maxIndexNum=1000", "flushDiskType=ASYNC_FLUSH"}, settings...)
	cfg, _, err := config.Load(args, func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	cfg.Resolve(config.ThisMachine())
	x := faultfs.New()
	st, err := store.Open(store.Options{FS: x, Config: cfg, Now: b.now})
	testutil.Must(t, err)
	t.Cleanup(func() { testutil.Must(t, st.Close(true)) })
	testutil.Must(t, x.MkdirAll("data/config", 0o755))
	quiet := slog.New(slog.DiscardHandler)
	state := statelogtest.New(t)
	topicTable, err := topics.Open(topics.Options{FS: x, Path: "data/config/topics.json", Log: state, Queues: st, Logger: quiet,
		Now: b.now, Settings: topics.Settings{
			Cluster: "DefaultCluster", Broker: "broker-a", AutoCreate: true, DefaultQueueNums: 8, ClusterTopic: true, BrokerTopic: true,
			TraceTopic: wire.TraceTopic, TimerWheel: true, ReviveQueueNums: 8, ProtectSystemTopics: true, Permission: 6}})
	testutil.Must(t, err)
	groupTable, err := groups.Open(groups.Options{FS: x, Path: "data/config/subscriptionGroup.json", Log: state, Logger: quiet,
		Now: b.now, AutoCreate: cfg.AutoCreateSubscriptionGroup})
	testutil.Must(t, err)
	offsetTable, err := offsets.Open(offsets.Options{FS: x, Path: "data/config/consumerOffset.json", Log: state, Logger: quiet, Now: b.now})
	testutil.Must(t, err)
	registry := clients.NewRegistry(clients.Options{Logger: quiet, Notify: func(string) bool { return true }, RealTime: true})
	b.pulled = offsets.NewPositions(budget.Limited(1 << 20).Open(budget.PullPositions))
	b.deps = Deps{Cluster: cluster.New(nil, client.Security{}),
		Config: config.NewLive(cfg, nil), FS: x, Store: st, Topics: topicTable, Groups: groupTable, Clients: registry,
		Offsets: offsetTable,
		Locks:   locks.New(locks.Options{}), Relay: relay.New(b, budget.Limited(64<<20)), Stats: stats.New(b.now(), nil),

		Rates: NewRates(func() Counters { return b.counters }), Addr: func() string { return "127.0.0.1:10911" },
		Engine: b, Produce: b, Fetch: b,
		BusyTimes:   func() []stagetime.BusyTime { return nil },
		AppendTimes: func() (none stagetime.Times) { return none },
		Stalls:      func() (none stalls.Report) { return none },
		Boot:        b.now(), Logger: quiet, Now: b.now, SteadyNow: b.now}
	levels, err := config.ParseDelayLevels(cfg.MessageDelayLevel)
	testutil.Must(t, err)
	b.deps.Retries = &Retries{}
	b.deps.Delays, err = delay.Open(delay.Options{FS: x, Path: "data/config/delayOffset.json", Store: st, Appender: b,
		IsSkipped: func([]byte, message.QueueID, message.QueueOffset) bool { return false },
		Journal:   new(statelogtest.Journal),
		Levels:    levels, Logger: quiet, Now: b.now})
	testutil.Must(t, err)
	b.deps.Timers, err = timer.Open(timer.Options{FS: x, Root: "data", Store: st, Appender: b, Journal: new(statelogtest.Journal),
		Logger: quiet, Now: b.now})
	testutil.Must(t, err)
	b.deps.Pops, err = pop.Open(pop.Options{Config: cfg, FS: x, Dir: "data/config", Store: st, Appender: b, Topics: topicTable,
		Journal: new(statelogtest.Journal),
		Log:     state,
		Groups:  groupTable, Offsets: offsetTable, Stats: b.deps.Stats, MemoryWindow: b.MemoryWindow, Ledgers: budget.Limited(1 << 20),
		Logger: quiet})
	testutil.Must(t, err)
	b.deps.Quotas, err = quota.Open(state, statefile.New(x, "data/config/quotas.json", quiet), st.IntN)
	testutil.Must(t, err)
	b.deps.State = state
	b.deps.Lite = lite.New(lite.Options{Config: b.deps.Config, Store: st, Log: state, Topics: topicTable, Groups: groupTable,
		Offsets: offsetTable, Ledgers: budget.Limited(1 << 20)})
	b.deps.Pulled = b.pulled
	b.deps.Progress = &progress.Tracker{Config: b.deps.Config, Store: st, Topics: topicTable, Groups: groupTable, Clients: registry,
		Offsets: offsetTable, Pulled: b.pulled, Pops: b.deps.Pops, Lite: b.deps.Lite}
	b.deps.Monitor = monitor.New(monitor.Options{Progress: b.deps.Progress, Store: st, Clients: registry, Offsets: offsetTable,
		Config: b.deps.Config, Topics: b.deps.Topics, Groups: b.deps.Groups, Lite: b.deps.Lite, Locks: b.deps.Locks,
		Pulled: b.pulled, Pops: b.deps.Pops})
	b.deps.Deletions = deletion.New(deletion.Options{Log: state, Store: st, Topics: topicTable, Groups: groupTable, Offsets: offsetTable,
		Pulled: b.pulled, Pops: b.deps.Pops, Lite: b.deps.Lite, Stats: b.deps.Stats, Clients: registry,
		ClearsRetryTopics: b.deps.Config.Get().ClearRetryTopicWhenDeleteTopic})
	b.deps.Redelivery = redelivery.New(redelivery.Options{Config: b.deps.Config, Store: st, Produce: b, Topics: topicTable,
		Groups: groupTable, Clients: registry, Offsets: offsetTable, Pops: b.deps.Pops, Delays: b.deps.Delays, IndexLag: b.IndexLag})
	b.deps.Replication = role{b}
	b.deps.Snapshots = snapshots.NewServer(snapshots.Options{})
	b.deps.Snapshots.Stop() // package broker tests it, with an engine
	b.processors = Processors(b.deps)
	return b
}

// role makes the fixture a master without slaves, unless a test sets isSlave.
type role struct{ broker *fixture }

func (role) Status() ha.Status { return ha.Status{Master: &ha.MasterStatus{InSync: 1}} }
func (r role) IsMaster() bool  { return !r.broker.isSlave }
func (role) RoleChanged()      {}

func (role) Drain(*bool) (wire.DrainBrokerResponseHeader, *wire.Error) {
	return wire.DrainBrokerResponseHeader{State: wire.DrainOff}, nil
}

// call sends a request from connection 1. ext alternates field names and values.
func (b *fixture) call(code wire.RequestCode, body string, ext ...string) wire.Reply {
	b.t.Helper()
	return b.callFrom(1, code, body, ext...)
}

// command builds a request. ext alternates field names and values.
func (b *fixture) command(code wire.RequestCode, body string, ext ...string) *wire.Command {
	b.t.Helper()
	fields := make([]string, 0, len(ext)/2)
	for i := 0; i < len(ext); i += 2 {
		value, err := json.Marshal(ext[i+1])
		testutil.Must(b.t, err)
		fields = append(fields, fmt.Sprintf("%q:%s", ext[i], value))
	}
	header := fmt.Sprintf(`{"code":%d,"extFields":{%s},"flag":0,"language":"JAVA","opaque":1,"version":%d}`, code,
		strings.Join(fields, ","), b.version)
	frame := append([]byte{0, byte(len(header) >> 16), byte(len(header) >> 8), byte(len(header))}, header...)
	var d wire.Decoder
	c := new(wire.Command)
	testutil.Must(b.t, d.Decode(append(frame, body...), c))
	return c
}

func (b *fixture) callFrom(slot uint32, code wire.RequestCode, body string, ext ...string) wire.Reply {
	b.t.Helper()
	process := b.processors[code]
	if process == nil {
		b.t.Fatalf("code %d is not served", code)
	}
	reply := b.run(process, b.request(b.command(code, body, ext...), slot, "10.0.0.9:40000"))
	wire.AppendReply(nil, wire.EncodingJSON, 1, &reply) // must be encodable
	return reply
}

// run calls a processor and waits for its reply, even an asynchronous one.
func (b *fixture) run(process Processor, r *Request) wire.Reply {
	later := make(chan wire.Reply, 1)
	called := false
	r.Later = func() func(wire.Reply) {
		called = true
		return func(reply wire.Reply) { later <- reply }
	}
	reply := process(r)
	if !called {
		return reply
	}
	return <-later
}

func (b *fixture) expect(what string, r wire.Reply, code wire.ResponseCode, remark, body string) {
	b.t.Helper()
	if r.Code != code {
		b.t.Errorf("%s: code %d with the remark %q, want code %d", what, r.Code, r.Remark, code)
	}
	if remark == "" && r.Remark != "" {
		b.t.Errorf("%s: remark %q, want none", what, r.Remark)
	}
	testutil.Contains(b.t, what+": the remark", r.Remark, remark)
	testutil.Contains(b.t, what+": the body", string(r.Body), body)
}

// send stores a message at the fixture's time and adds it to its queue.
func (b *fixture) send(topic string, id message.QueueID, body string) {
	b.t.Helper()
	q := b.deps.Store.Queue(topic, id)
	batch := []store.Message{{Queue: q.Sequence(),
		Record: message.Record{Topic: []byte(topic), QueueID: id, Body: []byte(body), BodyCRC: message.BodyCRC([]byte(body))}}}
	b.deps.Store.Append(batch)
	testutil.Must(b.t, batch[0].Err)
	testutil.Must(b.t, q.AppendUnits(batch[0].QueueOffset, []store.Unit{{Phy: batch[0].PhyOffset, Size: int32(batch[0].Size())}}))
}

// request wraps cmd as a request from the connection in slot.
func (b *fixture) request(cmd *wire.Command, slot uint32, remote string) *Request {
	peer := b.deps.Relay.Peer(netio.ConnRef{Slot: slot, Gen: 1})
	return &Request{Context: b.t.Context(), Seeks: new(fetch.Seeks),
		Cmd: cmd, Conn: clients.ConnID(slot), Peer: peer, Remote: netip.MustParseAddrPort(remote)}
}

// AppendFromLoop implements pop.Appender. Processors do not run on a loop.
func (*fixture) AppendFromLoop([]store.Message) (message.PhyOffset, error) {
	panic("a processor has appended as a loop")
}

func (*fixture) IsStale(*fetch.Position) (message.QueueOffset, bool) { return 0, false }

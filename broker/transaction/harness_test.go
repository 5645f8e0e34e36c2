package transaction

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"sync"
	"testing"
	"time"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/owners"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// fixture is a Service on a real store, with a manual clock and fake producers.
type fixture struct {
	t     *testing.T
	fs    sysio.FS
	cfg   *config.Config
	clock message.Millis
	store *store.Store
	table *offsets.Table
	usage *owners.Usage // outlives restarts
	*Service
	settings Settings

	online map[string]int             // connections of each producer group
	dead   map[clients.ConnID]bool    // unreachable connections
	checks []check                    // sent since the last takeChecks
	reject func(*store.Message) error // if set, returns the append error of a record

	appendMu sync.Mutex
	appended []message.Record // in log order
	durable  int              // how many of them are synced
	syncErr  error
}

// openMax is the number of open transactions that the users of a fixture share.
const openMax = 8

// check is one CHECK_TRANSACTION_STATE.
type check struct {
	header wire.CheckTransactionStateRequestHeader
	record message.View
	conn   clients.ConnID
}

func newFixture(t *testing.T, settings Settings) *fixture {
	t.Helper()
	cfg, _, err := config.Load([]string{"storePathRootDir=data", "brokerName=broker-a", "brokerIP1=127.0.0.1",
		"mappedFileSizeCommitLog=1048576", "flushDiskType=ASYNC_FLUSH",
		"mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=100", "maxIndexNum=1000"}, func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	cfg.Resolve(config.ThisMachine())
	b := &fixture{t: t, fs: faultfs.New(), cfg: cfg, clock: 1_700_000_000_000, settings: settings, online: map[string]int{"p": 1},
		dead: map[clients.ConnID]bool{}}
	b.usage, err = owners.OpenUsage(statelogtest.New(t), statefile.New(b.fs, "usage.json", slog.New(slog.DiscardHandler)), b.now)
	testutil.Must(t, err)
	b.open()
	t.Cleanup(func() { testutil.Must(t, b.store.Close(true)) })
	return b
}

func (b *fixture) open() {
	t := b.t
	st, err := store.Open(store.Options{FS: b.fs, Config: b.cfg, Now: b.now})
	testutil.Must(t, err)
	b.store = st
	testutil.Must(t, b.fs.MkdirAll("data/config", 0o755))
	quiet := slog.New(slog.DiscardHandler)
	b.table, err = offsets.Open(offsets.Options{FS: b.fs, Path: "data/config/consumerOffset.json", Log: statelogtest.New(b.t),
		Logger: quiet, Now: b.now})
	testutil.Must(t, err)
	b.Service = New(Options{Settings: b.settings, Store: st, Log: b, Progress: b.table, Producers: b,
		Accounts:     NewAccounts(b.usage, budget.Limited(openMax*chargeBytes)),
		CaughtUp:     func(message.PhyOffset, time.Time) error { return nil },
		SyncLog:      func() error { return b.Durable(st.Wrote()) },
		DiscardTopic: func() *wire.Error { return nil }, Host: message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911")),
		ReadQueues: func([]byte) int32 { return 4 }, Logger: quiet, Now: b.now})
	b.Recover()
}

// restart reopens the store and the service. Only a clean restart writes the pending op messages
// first.
func (b *fixture) restart(clean bool) {
	if clean {
		testutil.Must(b.t, b.flushOps())
		testutil.Must(b.t, b.table.Persist())
	}
	testutil.Must(b.t, b.store.Close(true))
	b.open()
}

func (b *fixture) now() message.Millis { return b.clock }

// Append stores records and makes them visible at once, as dispatch would.
func (b *fixture) Append(batch []store.Message) (message.PhyOffset, error) {
	b.appendMu.Lock()
	defer b.appendMu.Unlock()
	for i := range batch {
		m := &batch[i]
		if b.reject != nil {
			if m.Err = b.reject(m); m.Err != nil {
				continue
			}
		}
		m.Queue = b.store.Queue(string(m.Topic), m.QueueID).Sequence()
		m.StoreHost = message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911"))
		b.store.Append(batch[i : i+1])
		if m.Err == nil {
			b.appended = append(b.appended, m.Record)
			testutil.Must(b.t, b.store.LookupQueue(m.Topic, m.QueueID).AppendUnits(m.QueueOffset,
				[]store.Unit{{Phy: m.PhyOffset, Size: int32(m.Size())}}))
		}
	}
	return b.store.Wrote(), nil
}

func (b *fixture) AppendFromLoop(batch []store.Message) (message.PhyOffset, error) {
	return b.Append(batch)
}

func (b *fixture) Await(message.PhyOffset) error { return nil }

func (b *fixture) Durable(message.PhyOffset) error {
	b.appendMu.Lock()
	defer b.appendMu.Unlock()
	if b.syncErr != nil {
		return b.syncErr
	}
	b.durable = len(b.appended)
	return nil
}

func (b *fixture) Send(m *store.Message, _ bool) error {
	batch := []store.Message{*m}
	_, err := b.Append(batch)
	*m = batch[0]
	return errors.Join(err, m.Err)
}

func (b *fixture) Producers(group string) ([]clients.Client, bool) {
	var members []clients.Client
	for i := range b.online[group] {
		members = append(members, clients.Client{Peer: producer{b: b, conn: clients.ConnID(i + 1)}})
	}
	return members, len(members) > 0
}

// producer is a connection that records the checks it receives.
type producer struct {
	clients.Peer
	b    *fixture
	conn clients.ConnID
}

func (p producer) CheckTransaction(h *wire.CheckTransactionStateRequestHeader, record []byte) bool {
	if p.b.dead[p.conn] {
		return false
	}
	c := check{header: *h, conn: p.conn}
	testutil.Must(p.b.t, message.ParseView(bytes.Clone(record), &c.record))
	p.b.checks = append(p.b.checks, c)
	return true
}

// location holds the offsets of a half message or one of its copies.
type location struct {
	offset message.QueueOffset
	phy    message.PhyOffset
}

// half stores a half message for group, with additional properties.
func (b *fixture) half(group, body string, more ...string) location {
	b.t.Helper()
	var p message.PropertyMap
	text := message.AppendProperty(nil, message.PropertyUniqKey, "KEY"+body)
	all := append([]string{message.PropertyTransactionPrepared, "true", message.PropertyProducerGroup, group}, more...)
	for i := 0; i < len(all); i += 2 {
		text = message.AppendProperty(text, all[i], all[i+1])
	}
	p.Parse(text)
	_, properties := AppendHalfProperties(nil, &p, []byte("T"), 1)
	m := store.Message{Record: message.Record{Topic: halfTopic, Body: []byte(body), BodyCRC: message.BodyCRC([]byte(body)),
		Properties: properties, BornTimestamp: b.clock, Flag: 5,
		BornHost: message.HostOf(netip.MustParseAddrPort("10.0.0.9:4000"))}}
	testutil.Must(b.t, b.Send(&m, false))
	return location{m.QueueOffset, m.PhyOffset}
}

func (b *fixture) end(group string, at location, state int32, fromCheck bool) wire.Reply {
	reply, _ := b.End(&wire.EndTransactionRequestHeader{ProducerGroup: group, TranStateTableOffset: int64(at.offset),
		CommitLogOffset: int64(at.phy), CommitOrRollback: state,
		FromTransactionCheck: &fromCheck})
	return reply
}

func (b *fixture) mustEnd(at location, state int32) {
	b.t.Helper()
	if r := b.end("p", at, state, false); r.Code != 0 || r.None {
		b.t.Fatalf("end: %+v", r)
	}
}

const (
	commit   = message.SysFlagTransactionCommit
	rollback = message.SysFlagTransactionRollback
)

// takeChecks returns the checks since the last call.
func (b *fixture) takeChecks() []check {
	c := b.checks
	b.checks = nil
	return c
}

func (c *check) location() location {
	return location{message.QueueOffset(c.header.TranStateTableOffset), message.PhyOffset(c.header.CommitLogOffset)}
}

// read returns the records of a queue.
func (b *fixture) read(topic string, id message.QueueID) (views []message.View) {
	b.t.Helper()
	q := b.store.LookupQueue([]byte(topic), id)
	if q == nil {
		return nil
	}
	u := units{queue: q}
	for at := q.Min(); at < q.Max(); at++ {
		unit, err := u.at(at, q.Max())
		testutil.Must(b.t, err)
		var v message.View
		_, err = b.store.ReadRecord(nil, unit.Phy, &v)
		testutil.Must(b.t, err)
		views = append(views, v)
	}
	return views
}

func (b *fixture) bodies(topic string, id message.QueueID) string {
	var list []string
	for _, v := range b.read(topic, id) {
		list = append(list, string(v.Body))
	}
	return fmt.Sprint(list)
}

// progressed returns the saved progress in the half and op queues.
func (b *fixture) progressed() (half, op message.QueueOffset) {
	half, _ = b.table.Query(groupBytes, halfTopic, 0)
	op, _ = b.table.Query(groupBytes, opTopic, 0)
	return half, op
}

func property(v *message.View, name string) string {
	value, _ := message.GetProperty(v.Properties, name)
	return string(value)
}

// defaults returns Apache's default settings.
func defaults() Settings {
	return Settings{BrokerName: "broker-a", TimeOut: 6000, Interval: 30 * time.Second, CheckMax: 15, OpBytesMax: 4096,
		OpInterval: 3000, ReservedTime: 72 * 3600_000}
}

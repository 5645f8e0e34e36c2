// Package brokertest builds the parts of a broker that tests of produce, fetch and the front ends
// need, on an in-memory disk and without sockets.
package brokertest

import (
	"log/slog"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/engine"
	"peregrine/broker/longpoll"
	"peregrine/broker/state/statelog"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// Host is the address of the test broker and its clients.
var Host = message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911"))

// Parts are a store, its running engine and the tables.
type Parts struct {
	Config  *config.Config
	Disk    *faultfs.FS
	Store   *store.Store
	Engine  *engine.Engine
	State   *statelog.Log
	Topics  *topics.Table
	Groups  *groups.Table
	Offsets *offsets.Table
	Clients *clients.Registry
	Locks   *locks.Table
	Polls   *longpoll.Table
	Stats   *stats.Table
	// OnArrival, if set, is called for each queue that has new messages.
	OnArrival atomic.Pointer[func(*store.Queue)]
}

type announcer struct{ *Parts }

func (a announcer) Arrived(q *store.Queue, first message.QueueOffset, units []store.Unit) {
	a.Polls.Arrived(q, first, units)
	if f := a.OnArrival.Load(); f != nil {
		(*f)(q)
	}
}

// Open opens the data directory on disk with broker.conf settings, and makes sure that it has a
// topic "T" with eight queues. Everything is closed when the test ends.
func Open(t testing.TB, disk *faultfs.FS, settings ...string) *Parts {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	// The tests append without a front end, which would request the sync and wait for it.
	args := []string{"storePathRootDir=/data", "brokerName=test", "brokerIP1=127.0.0.1", "mappedFileSizeCommitLog=1048576",
		"mappedFileSizeConsumeQueue=" + testutil.Rounds("40000", "400000"), "messageIndexEnable=false", "flushDiskType=ASYNC_FLUSH"}
	cfg, _, err := config.Load(append(args, settings...), func(string) string { return "" }, os.ReadFile)
	must(err)
	quiet := slog.New(slog.DiscardHandler)
	now := func() message.Millis { return message.Millis(time.Now().UnixMilli()) }
	p := &Parts{Config: cfg, Disk: disk, Locks: locks.New(locks.Options{}), Polls: longpoll.New(), Stats: stats.New(now(), nil)}
	p.Store, err = store.Open(store.Options{FS: disk, Config: cfg})
	must(err)
	cfg.LongerLossWindow = time.Hour // so that a power cut finds unsynced records
	p.Engine, err = engine.New(p.Store, cfg, engine.Options{Announcer: announcer{p}})
	must(err)
	must(p.Engine.Start())
	t.Cleanup(func() { _ = p.Store.Close(p.Engine.Stop(time.Now().Add(time.Minute)) == nil) }) // tests may break the disk
	p.WaitDispatched(t)

	must(disk.MkdirAll("/data/config", 0o755))
	must(disk.SyncDir("/data"))
	p.State, err = statelog.Open(statelog.Options{FS: disk, Dir: "/data/config", Logger: quiet})
	must(err)
	p.Topics, err = topics.Open(topics.Options{
		FS: disk, Path: "/data/config/topics.json", Log: p.State, Queues: p.Store, Logger: quiet, Now: now,
		Settings: topics.Settings{Cluster: cfg.BrokerClusterName, Broker: cfg.BrokerName, AutoCreate: true, DefaultQueueNums: 8},
	})
	must(err)
	p.Groups, err = groups.Open(groups.Options{
		FS: disk, Path: "/data/config/subscriptionGroup.json", Log: p.State, Logger: quiet, Now: now,
		AutoCreate: cfg.AutoCreateSubscriptionGroup,
	})
	must(err)
	p.Offsets, err = offsets.Open(offsets.Options{FS: disk, Path: "/data/config/consumerOffset.json", Log: p.State, Logger: quiet,
		Now: now})
	must(err)
	p.State.Attach(statelog.CommitLog{Store: p.Store, Engine: p.Engine, Config: func() *config.Config { return cfg }, Host: Host})
	must(p.State.Recover())
	must(p.State.Lead())
	p.Clients = clients.NewRegistry(clients.Options{Logger: quiet, Notify: func(string) bool { return false }})
	if _, err := p.Topics.CreateOnSend(topics.SendCreation{Topic: "T", DefaultTopic: "TBW102", QueueNums: 8}); err != nil {
		t.Fatal(err)
	}
	must(p.State.Checkpoint())
	p.WaitDispatched(t)
	return p
}

// WaitDispatched blocks until every record of the log is in its queue.
func (p *Parts) WaitDispatched(t testing.TB) {
	t.Helper()
	p.Engine.WakeDispatcher()
	if err := p.Engine.WaitDispatched(p.Store.Wrote(), time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
}

// SetTopic creates or updates a topic with eight queues. attributes is a list of changes.
func (p *Parts) SetTopic(t testing.TB, name, attributes string) *topics.Topic {
	t.Helper()
	changes, err := topics.ParseAttributes(attributes)
	if err == nil {
		err = p.Topics.UpdateOrCreate(account.None, wire.TopicConfig{TopicName: name, ReadQueueNums: 8, WriteQueueNums: 8,
			Perm: 6, Attributes: changes})
	}
	if err != nil {
		t.Fatal(err)
	}
	return p.Topics.Find(name)
}

// SendHeader returns a send header like the Java client's.
func SendHeader(topic string, queueID int32, properties string) *wire.SendMessageHeader {
	return &wire.SendMessageHeader{ProducerGroup: []byte("p"), Topic: []byte(topic), DefaultTopic: []byte("TBW102"),
		DefaultTopicQueueNums: 8, QueueID: queueID,
		BornTimestamp: time.Now().UnixMilli(), Properties: []byte(properties)}
}

// PullHeader returns a pull header with an inline subscription, like mqadmin's.
func PullHeader(topic string, queueID int32, offset int64, expression string) *wire.PullMessageHeader {
	return &wire.PullMessageHeader{ConsumerGroup: []byte("TOOLS_CONSUMER"), Topic: []byte(topic), QueueID: queueID,
		QueueOffset: offset, MaxMsgNums: 32,
		SysFlag: wire.PullSysFlagSubscription, Subscription: []byte(expression), ExpressionType: []byte("TAG")}
}

// Journal returns the log for a statelog.Follower.
func (p *Parts) Journal() statelog.Journal {
	return statelog.CommitLog{Store: p.Store, Engine: p.Engine, Config: func() *config.Config { return p.Config }, Tables: p.State}
}

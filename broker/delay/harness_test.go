package delay

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/engine"
	"peregrine/broker/state/statelog"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

const (
	root      = "/data"
	stateFile = root + "/config/delayOffset.json"
	timeout   = time.Hour // virtual time; only a failure reaches it
)

// fixture is a store, its engine and the service on a simulated disk. It runs under synctest.
type fixture struct {
	t       *testing.T
	disk    *faultfs.FS
	store   *store.Store
	engine  *engine.Engine
	service *Service
	log     testutil.Log
	skew    atomic.Int64 // wall clock offset in ms
	reject  atomic.Pointer[func(m *store.Message) error]
	ended   bool
}

type options struct {
	levels     string
	syncFlush  bool
	segment    int64
	ext        bool
	slave      bool
	readQueues int32
}

func (b *fixture) now() message.Millis { return message.Millis(time.Now().UnixMilli() + b.skew.Load()) }

func start(t *testing.T, disk *faultfs.FS, o options) *fixture {
	t.Helper()
	b := &fixture{t: t, disk: disk}
	cfg := &config.Config{}
	cfg.StorePathRootDir = root
	cfg.MappedFileSizeCommitLog, cfg.MappedFileSizeConsumeQueue = 1<<20, 6000
	if o.segment > 0 {
		cfg.MappedFileSizeCommitLog = o.segment
	}
	cfg.EnableConsumeQueueExt, cfg.MappedFileSizeConsumeQueueExt = o.ext, 1<<10
	cfg.SyncFlushTimeout = 5000
	cfg.MaxMessageSize = 1 << 16
	cfg.FlushDiskType = config.AsyncFlush
	if o.syncFlush {
		cfg.FlushDiskType = config.SyncFlush
	}
	cfg.CheckCRCOnRecover, cfg.DataReadAheadEnable = true, true
	cfg.DiskSpaceWarningLevelRatio, cfg.DiskSpaceCleanForciblyRatio = 90, 85
	cfg.CleanFileForciblyEnable = "true"
	cfg.FileReservedTime, cfg.DeleteFileBatchMax, cfg.CleanResourceInterval = 1, 10, 10_000
	var err error
	b.store, err = store.Open(store.Options{FS: disk, Config: cfg, Now: b.now})
	testutil.Must(t, err)
	testutil.Must(t, disk.MkdirAll(root+"/config", 0o755))
	testutil.Must(t, disk.SyncDir(root))
	if o.levels == "" {
		o.levels = "1s 5s 10s 2h"
	}
	cfg.MessageDelayLevel, cfg.ReputShards, cfg.UnflushedMaxBytes = o.levels, 2, 2<<30
	cfg.FlushIntervalCommitLog, cfg.FlushCommitLogLeastPages, cfg.FlushCommitLogThoroughInterval = 500, 4, 10_000
	cfg.FlushIntervalConsumeQueue, cfg.FlushConsumeQueueLeastPages, cfg.FlushConsumeQueueThoroughInterval = 1000, 2, 60_000
	cfg.LongerLossWindow = time.Hour // so that a power cut finds unsynced records
	b.engine, err = engine.New(b.store, cfg, engine.Options{Announcer: b})
	testutil.Must(t, err)
	b.service, err = Open(Options{FS: disk, Path: stateFile, Store: b.store, Appender: b, Levels: b.engine.DelayLevels(),
		ReadQueues:      func([]byte) int32 { return o.readQueues },
		Journal:         statelog.CommitLog{Store: b.store, Engine: b.engine, Config: func() *config.Config { return cfg }},
		IsSkipped:       func([]byte, message.QueueID, message.QueueOffset) bool { return false },
		PersistInterval: 10 * time.Second,
		VersionStep:     2, Logger: b.log.Logger(), Now: b.now, Crashed: !b.store.Recovery().Clean})
	testutil.Must(t, err)
	testutil.Must(t, b.engine.Start())
	testutil.Must(t, b.engine.WaitDispatched(b.store.Confirmed(), time.Now().Add(timeout)))
	b.service.Recover()
	if o.slave {
		b.service.Follow()
		return b
	}
	b.service.Start()
	return b
}

func (b *fixture) Arrived(q *store.Queue, _ message.QueueOffset, _ []store.Unit) {
	if q.Topic() == message.ScheduleTopic {
		b.service.Arrived(q.ID())
	}
}

// Append is the service's appender.
func (b *fixture) Append(batch []store.Message) (message.PhyOffset, error) {
	if reject := b.reject.Load(); reject != nil {
		if err := (*reject)(&batch[0]); err != nil {
			return 0, err
		}
	}
	return b.append(batch), nil
}

func (b *fixture) append(batch []store.Message) message.PhyOffset {
	for i := range batch {
		batch[i].Queue = b.store.Queue(string(batch[i].Topic), batch[i].QueueID).Sequence()
	}
	end := b.store.Append(batch)
	b.engine.Gate().Appended(end)
	b.engine.WakeDispatcher()
	return end
}

// send stores a delayed message for topic T, with the level as its queue id.
func (b *fixture) send(level int32, body string) store.Message {
	b.t.Helper()
	m := store.Message{Record: message.Record{Topic: []byte("T"), QueueID: message.QueueID(level), Body: []byte(body),
		BodyCRC:       message.BodyCRC([]byte(body)),
		BornTimestamp: 1, BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}}
	var p message.PropertyMap
	p.Parse(fmt.Appendf(nil, "UNIQ_KEY\x01%s\x02DELAY\x01%d\x02", body, level))
	Divert(b.service.Levels(), &m.Record, level, &p, nil)
	batch := []store.Message{m}
	b.append(batch)
	testutil.Must(b.t, batch[0].Err)
	return batch[0]
}

// arrived returns the bodies of a queue of T with their store times.
func (b *fixture) arrived(queue message.QueueID) (bodies []string, stored []message.Millis) {
	b.t.Helper()
	synctest.Wait()
	q := b.store.Queue("T", queue)
	for offset := q.Min(); offset < q.Max(); offset++ {
		var unit [1]store.Unit
		_, err := q.ReadUnits(unit[:], offset)
		testutil.Must(b.t, err)
		if unit[0].IsPreBlank() {
			continue
		}
		var v message.View
		_, err = b.store.ReadRecord(nil, unit[0].Phy, &v)
		testutil.Must(b.t, err)
		bodies, stored = append(bodies, string(v.Body)), append(stored, v.StoreTimestamp)
	}
	return bodies, stored
}

// stop shuts down in the broker's order.
func (b *fixture) stop() {
	b.t.Helper()
	if b.ended {
		return
	}
	b.ended = true
	b.service.Stop()
	testutil.Must(b.t, b.engine.Stop(time.Now().Add(timeout)))
	testutil.Must(b.t, b.service.Persist())
	testutil.Must(b.t, b.store.Close(true))
}

// kill returns a crash image of the disk and then stops the goroutines.
func (b *fixture) kill(image func() *faultfs.FS) *faultfs.FS {
	b.t.Helper()
	disk := image()
	b.ended = true
	b.service.Stop()
	_ = b.engine.Stop(time.Now().Add(timeout))
	_ = b.store.Close(false)
	return disk
}

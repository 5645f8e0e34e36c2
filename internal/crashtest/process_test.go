package crashtest

import (
	"cmp"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"peregrine/broker/engine"
	"peregrine/dispatch"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/store/kv/pebbledb"
)

const (
	root    = "/data"
	timeout = time.Hour // virtual time; only a failure reaches it
)

// setup is the store configuration of a run. Sizes are in bytes.
type setup struct {
	kv                bool // this process keeps the queues in a key-value store
	clockSteps        bool // the wall clock jumps back and forth
	syncFlush, pwrite bool
	propertyCRC       bool
	splitLog          bool // the log has three directories
	shards            int
	segment           int64
	queueFile         int64
	pages             int // flushCommitLogLeastPages
	index             int // entries of an index file, 0: no index
	extFile           int64
	ext               bool  // this process writes ext files
	ringBytes         int64 // for the newest units of all queues; 0: the default
	lazyQueues        bool  // queues are written only when a ring is full or a checkpoint is forced
	retain            int   // deleteFileBatchMax, 0: nothing is deleted
}

func (f setup) String() string {
	return fmt.Sprintf("sync %v, pwrite %v, %d shards, files of %d and %d bytes, %d index items, ext files of %d bytes, "+
		"deletion batch %d, rings of %d bytes, lazy queues %v, property CRCs %v, split log %v",
		f.syncFlush, f.pwrite, f.shards, f.segment, f.queueFile, f.index, f.extFile, f.retain, f.ringBytes, f.lazyQueues,
		f.propertyCRC, f.splitLog)
}

func (f setup) config() *config.Config {
	cfg := &config.Config{}
	cfg.StorePathRootDir = root
	if f.kv {
		cfg.StoreType = "defaultRocksDB"
	}
	if f.splitLog {
		cfg.StorePathCommitLog = root + "/commitlog," + root + "/log-b,/other/log-c"
	}
	cfg.MappedFileSizeCommitLog = f.segment
	cfg.MappedFileSizeConsumeQueue = f.queueFile
	cfg.EnableConsumeQueueExt, cfg.MappedFileSizeConsumeQueueExt = f.ext, f.extFile
	cfg.MapperFileSizeBatchConsumeQueue = f.queueFile / 20 * 46
	cfg.MaxMessageSize = int(f.segment)
	cfg.WriteWithoutMmap = f.pwrite
	cfg.FlushDiskType = config.AsyncFlush
	if f.syncFlush {
		cfg.FlushDiskType = config.SyncFlush
	}
	cfg.MessageDelayLevel, cfg.ReputShards, cfg.UnflushedMaxBytes = "1s", f.shards, 2*f.segment
	cfg.FlushIntervalCommitLog, cfg.FlushCommitLogLeastPages, cfg.FlushCommitLogThoroughInterval = 2, f.pages, 20
	cfg.FlushIntervalConsumeQueue, cfg.FlushConsumeQueueLeastPages, cfg.FlushConsumeQueueThoroughInterval = 1, 1, 5
	if f.lazyQueues {
		cfg.FlushIntervalConsumeQueue, cfg.FlushConsumeQueueThoroughInterval = 50, 500
	}
	cfg.HotUnitsMaxBytes = f.ringBytes
	cfg.CheckCRCOnRecover = true
	cfg.EnabledAppendPropCRC, cfg.ForceVerifyPropCRC = f.propertyCRC, f.propertyCRC && f.syncFlush
	cfg.DataReadAheadEnable = true
	cfg.MessageIndexEnable, cfg.IndexFileWriteEnable, cfg.IndexFileReadEnable = f.index > 0, f.index > 0, f.index > 0
	cfg.MaxHashSlotNum, cfg.MaxIndexNum = 1+f.index/2, f.index
	cfg.DiskSpaceWarningLevelRatio = 90
	cfg.DiskSpaceCleanForciblyRatio = 85
	if f.retain > 0 { // every file is expired, but deleted only on request or when the disk is full
		cfg.CleanResourceInterval, cfg.DeleteFileBatchMax, cfg.DeleteCommitLogFilesInterval, cfg.DeleteConsumeQueueFilesInterval = 20,
			f.retain, 1, 1
		cfg.DiskMaxUsedSpaceRatio, cfg.CleanFileForciblyEnable = 75, "true"
	}
	return cfg
}

// process is a store with its engine, from one start to the crash.
type process struct {
	setup  setup
	model  *model
	store  atomic.Pointer[store.Store] // nil while it is being opened
	engine *engine.Engine
	// announcer replaces the model as the receiver of new units, unless it is nil.
	announcer dispatch.Announcer
}

// durable returns the offset up to which the log must survive a power cut.
func (p *process) durable() message.PhyOffset {
	if s := p.store.Load(); s != nil {
		return s.Flushed()
	}
	return 0
}

// begin returns the offset before which records may have been deleted.
func (p *process) begin() message.PhyOffset {
	if s := p.store.Load(); s != nil {
		return s.MinPhy()
	}
	return 0
}

// start opens the store and waits for dispatch. On success the caller must call stop.
func (p *process) start(disk *faultfs.FS) error {
	s, err := store.Open(store.Options{Now: p.setup.clock(), FS: disk, Config: p.setup.config(), KV: pebbledb.Open})
	if err != nil {
		return err
	}
	p.store.Store(s)
	p.engine, err = engine.New(s, p.setup.config(), engine.Options{
		Announcer: cmp.Or[dispatch.Announcer](p.announcer, p.model),
		Indexer:   dispatch.IndexerOptions{FlushInterval: 3 * time.Millisecond, RetryInterval: time.Millisecond},
	})
	if err == nil {
		p.engine.Gate().Subscribe(p.model.flushedTo)
		err = p.engine.Start()
	}
	if err != nil {
		return errors.Join(err, s.Close(false))
	}
	if err := p.engine.WaitDispatched(s.Confirmed(), time.Now().Add(timeout)); err != nil {
		p.stop()
		return fmt.Errorf("dispatching the recovered log: %w", err)
	}
	return nil
}

// indexed waits until everything visible is in the index.
func (p *process) indexed() error {
	for deadline := time.Now().Add(timeout); p.engine.Indexed() < p.engine.Dispatched(); {
		if time.Now().After(deadline) {
			return fmt.Errorf("the index stays at %d of %d: %w", p.engine.Indexed(), p.engine.Dispatched(), p.engine.IndexErr())
		}
		time.Sleep(time.Millisecond)
	}
	return nil
}

// close shuts down cleanly, as on SIGTERM.
func (p *process) close() error {
	s := p.store.Load()
	s.CommitLog().RejectAppends()
	err := p.engine.Stop(time.Now().Add(timeout))
	return errors.Join(err, s.Close(err == nil))
}

// stop ends the goroutines of a crashed process. The image is already taken, so their writes do not
// matter.
func (p *process) stop() {
	p.engine.Stop(time.Now())
	p.store.Load().Close(false)
}

// clock returns the store's clock for one process, or nil for the right time.
func (s setup) clock() func() message.Millis {
	if !s.clockSteps {
		return nil
	}
	var reads atomic.Int64
	return func() message.Millis { return message.Millis(time.Now().UnixMilli() + reads.Add(1)/5%3*24*3600_000) }
}

// withoutCRC returns the properties of v as they were sent.
func withoutCRC(v *message.View) []byte {
	if v.HasPropertyCRC() {
		return v.Properties[:len(v.Properties)-message.PropertyCRCBytes]
	}
	return v.Properties
}

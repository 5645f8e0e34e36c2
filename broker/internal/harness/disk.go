package harness

import (
	"cmp"
	"io/fs"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/engine"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// SkewedMachine is the disk of a machine whose clock is ahead.
type SkewedMachine struct {
	sysio.FS
	Ahead time.Duration
	// Further, unless it is nil, is added to Ahead, so that a test can set the clock of a running
	// broker.
	Further *atomic.Int64
}

// clockOf returns the clock of the machine with a disk, or nil for the system's.
func clockOf(disk sysio.FS) func() message.Millis {
	if m, ok := disk.(SkewedMachine); ok {
		further := cmp.Or(m.Further, new(atomic.Int64))
		return func() message.Millis {
			return Now() + message.Millis((m.Ahead + time.Duration(further.Load())).Milliseconds())
		}
	}
	return nil
}

// EvictingFS is a file system whose mappings report the byte at Evicted as not resident.
type EvictingFS struct {
	sysio.FS
	Evicted atomic.Int64
}

type evictingFile struct {
	sysio.File
	fs *EvictingFS
}

func (x *EvictingFS) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	f, err := x.FS.OpenFile(path, flag, perm)
	if err != nil {
		return nil, err
	}
	return evictingFile{f, x}, nil
}

type evictingMapping struct {
	sysio.Mapping
	fs *EvictingFS
}

func (f evictingFile) Map(size int64) (sysio.Mapping, error) {
	m, err := f.File.Map(size)
	return evictingMapping{m, f.fs}, err
}

func (m evictingMapping) Resident(off, n int64) bool {
	at := m.fs.Evicted.Load()
	return at < off || at >= off+n
}

// PastStore is a store whose clock can be set, in minutes from the present.
type PastStore struct {
	*store.Store
	t       *testing.T
	engine  *engine.Engine
	Minutes atomic.Int64
}

func OpenPastStore(t *testing.T, disk *faultfs.FS) *PastStore {
	t.Helper()
	cfg, _, err := config.Load([]string{"storePathRootDir=/data", "brokerIP1=127.0.0.1", simulatedFiles(), AsyncFlush,
		"mappedFileSizeConsumeQueue=60000", "maxHashSlotNum=1000", "maxIndexNum=20000"}, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	s := &PastStore{t: t}
	present := time.Now().UnixMilli()
	clock := func() message.Millis { return message.Millis(present + s.Minutes.Load()*60_000) }
	if s.Store, err = store.Open(store.Options{FS: disk, Config: cfg, Now: clock}); err == nil {
		s.engine, err = engine.New(s.Store, cfg, engine.Options{})
	}
	if err == nil {
		err = s.engine.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func (s *PastStore) Put(minutes int64, topic, body, properties string) message.PhyOffset {
	s.t.Helper()
	return s.PutInQueue(minutes, topic, 0, body, properties)
}

func (s *PastStore) PutInQueue(minutes int64, topic string, id message.QueueID, body, properties string) message.PhyOffset {
	s.t.Helper()
	s.Minutes.Store(minutes)
	host := message.Host{IPLen: 4}
	batch := []store.Message{{Queue: s.Queue(topic, id).Sequence(), Record: message.Record{Topic: []byte(topic), QueueID: id,
		Body: []byte(body), BodyCRC: message.BodyCRC([]byte(body)), Properties: []byte(properties), BornHost: host, StoreHost: host}}}
	end := s.Append(batch)
	s.engine.Gate().Appended(end)
	s.engine.WakeDispatcher()
	if err := s.engine.WaitDispatched(end, time.Now().Add(20*time.Second)); err != nil || batch[0].Err != nil {
		s.t.Fatal(err, batch[0].Err)
	}
	return batch[0].PhyOffset
}

func (s *PastStore) Shutdown() {
	if err := s.engine.Stop(time.Now().Add(20 * time.Second)); err != nil {
		s.t.Error(err)
	}
	if err := s.Close(true); err != nil {
		s.t.Error(err)
	}
}

// Expire sends until the log has a new file, and deletes the earlier ones.
func (b *Broker) Expire(t *testing.T, c *Client) {
	for end := b.Store.Wrote(); b.Store.MinPhy() < end; time.Sleep(10 * time.Millisecond) {
		if b.Store.Wrote() < end+2*message.PhyOffset(b.Store.SegmentBytes()) {
			c.MustSend(SendHeader("Filler", 0, ""), make([]byte, b.Store.SegmentBytes()/2))
		}
		if b.Store.DeleteExpiredLog(); time.Since(b.Began) > time.Minute {
			t.Fatal("the log does not expire")
		}
	}
}

// WaitMax is a timeout that only a failing test reaches.
const WaitMax = 30 * time.Second

const LogSyncs = faultfs.OpSyncRange | faultfs.OpDatasync | faultfs.OpSync

// FirstFile is the first segment. Faults are limited to it because prewriting syncs the later ones.
const FirstFile = "00000000000000000000"

// NewGate returns a gate that opens when the test ends. Call it after Start, so that a failed
// test does not hang in the broker's shutdown.
func NewGate(t testing.TB) *faultfs.Gate {
	gate := faultfs.NewGate()
	t.Cleanup(gate.Open)
	return gate
}

// FillLog ends the current log file and returns an offset in the next.
func (c *Client) FillLog(b *Broker) message.PhyOffset {
	c.T.Helper()
	for range 6 {
		c.MustSend(SendHeader("Filler", 0, ""), make([]byte, 50_000))
	}
	b.Settle()
	return b.Store.Wrote()
}

func (b *Broker) AwaitRetention(end message.PhyOffset) {
	b.T.Helper()
	testutil.EventuallyWithin(b.T, 30*time.Second, "retention", func() bool { b.Store.DeleteExpiredLog(); return b.Store.MinPhy() >= end })
	passes := b.Store.Retention().Passes // the next one begins after the queues are trimmed
	testutil.Eventually(b.T, "the next pass", func() bool { b.Store.DeleteExpiredLog(); return b.Store.Retention().Passes > passes })
}

package timer

import (
	"fmt"
	"os"
	"strings"
	"sync"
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
	root     = "/data"
	timerDir = root + "/" + dirName
)

// fixture is a store, its engine and the service on a simulated disk. It runs under synctest.
type fixture struct {
	*Service
	t          *testing.T
	disk       *faultfs.FS
	store      *store.Store
	engine     *engine.Engine
	log        testutil.Log
	skew       atomic.Int64 // wall clock offset in ms
	readQueues atomic.Int32
	refusing   atomic.Bool
	// unconfirmed makes it a replica that has no role yet.
	unconfirmed atomic.Bool
	asSlave     bool

	deliveriesMu sync.Mutex
	deliveries   []delivery // over all restarts
}

type delivery struct {
	id    string
	queue message.QueueID
	at    message.Millis
}

// scenario runs test with a started fixture.
func scenario(t *testing.T, test func(t *testing.T, b *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		b := &fixture{t: t, disk: faultfs.New()}
		b.start()
		defer b.stop()
		test(t, b)
	})
}

func (b *fixture) now() message.Millis { return message.Millis(time.Now().UnixMilli() + b.skew.Load()) }

func (b *fixture) start() {
	b.t.Helper()
	cfg, _, err := config.Load([]string{"storePathRootDir=" + root, "brokerIP1=127.0.0.1", "mappedFileSizeCommitLog=262144",
		"mappedFileSizeConsumeQueue=20000", "maxMessageSize=131072", "messageIndexEnable=false", "fileReservedTime=0",
		"deleteCommitLogFilesInterval=1", "flushDiskType=ASYNC_FLUSH"}, func(string) string { return "" }, os.ReadFile)
	testutil.Must(b.t, err)
	b.store, err = store.Open(store.Options{FS: b.disk, Config: cfg, Now: b.now})
	testutil.Must(b.t, err)
	testutil.Must(b.t, b.disk.MkdirAll(root+"/config", 0o755))
	cfg.LongerLossWindow = time.Hour // so that a power cut finds unsynced records
	b.engine, err = engine.New(b.store, cfg, engine.Options{Announcer: b})
	testutil.Must(b.t, err)
	b.Service, err = Open(Options{FS: b.disk, Root: root, Store: b.store, Appender: b, Logger: b.log.Logger(), Now: b.now,
		Journal:    journal{statelog.CommitLog{Store: b.store, Engine: b.engine, Config: func() *config.Config { return cfg }}, b},
		ReadQueues: func([]byte) int32 { return b.readQueues.Load() },
		SetSpace:   func(used, limit int64) { b.refusing.Store(used > limit) }, MemtableBytes: 8 << 10})
	testutil.Must(b.t, err)
	testutil.Must(b.t, b.engine.Start())
	testutil.Must(b.t, b.engine.WaitDispatched(b.store.Confirmed(), time.Time{}))
	_, err = b.Recover()
	testutil.Must(b.t, err)
	if b.asSlave {
		b.Follow()
	} else {
		b.Start()
	}
}

func (b *fixture) stop() {
	b.t.Helper()
	b.Stop()
	testutil.Must(b.t, b.Close())
	testutil.Must(b.t, b.engine.Stop(time.Now().Add(time.Hour)))
	testutil.Must(b.t, b.store.Close(true))
}

// restart stops cleanly, calls between, and starts again.
func (b *fixture) restart(between func()) {
	b.t.Helper()
	b.stop()
	between()
	b.start()
}

// kill restarts after kill -9.
func (b *fixture) kill() {
	b.t.Helper()
	b.sleep(time.Millisecond)
	image := b.disk.Kill()
	b.restart(func() { b.disk = image })
}

func (b *fixture) sleep(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (b *fixture) Arrived(*store.Queue, message.QueueOffset, []store.Unit) { b.Service.Arrived() }

func (b *fixture) Append(batch []store.Message) (message.PhyOffset, error) {
	m := &batch[0]
	m.Queue = b.store.Queue(string(m.Topic), m.QueueID).Sequence()
	m.BornHost, m.StoreHost = message.Host{IPLen: 4}, message.Host{IPLen: 4}
	end := b.store.Append(batch)
	b.engine.Gate().Appended(end)
	b.engine.WakeDispatcher()
	if id, ok := message.GetProperty(m.Properties, message.PropertyUniqKey); ok && m.Err == nil && string(m.Topic) != message.TimerTopic {
		if message.BodyCRC(m.Body) != m.BodyCRC {
			b.t.Errorf("the body of %s has changed", id)
		}
		b.deliveriesMu.Lock()
		defer b.deliveriesMu.Unlock()
		b.deliveries = append(b.deliveries, delivery{string(id), m.QueueID, m.StoreTimestamp})
	}
	return end, nil
}

type journal struct {
	statelog.CommitLog
	b *fixture
}

func (j journal) Final(end message.PhyOffset) error {
	if end > 0 && j.b.unconfirmed.Load() {
		return engine.ErrSlaveTimeout
	}
	return nil
}

func (b *fixture) put(r message.Record) {
	b.t.Helper()
	batch := []store.Message{{Record: r}}
	_, _ = b.Append(batch)
	testutil.Must(b.t, batch[0].Err)
}

func record(topic string, size int) message.Record {
	body := []byte(strings.Repeat("b", size))
	return message.Record{Topic: []byte(topic), QueueID: 3, Body: body, BodyCRC: message.BodyCRC(body)}
}

// send stores a timer for queue 3 of a topic.
func (b *fixture) send(topic, id string, after time.Duration, size int) Handle {
	b.t.Helper()
	r := record(topic, size)
	var p message.PropertyMap
	p.Set([]byte(message.PropertyUniqKey), []byte(id))
	_, handleTime := Divert(&r, b.now()+message.Millis(after.Milliseconds()), &p, nil)
	b.put(r)
	return Handle{Topic: topic, UniqKey: id, Time: handleTime}
}

// expireLog makes retention delete all that it may of the log so far.
func (b *fixture) expireLog() {
	for range 4 {
		b.put(record("Filler", 100_000))
	}
	b.sleep(time.Second)
	b.store.DeleteExpiredLog()
	b.sleep(time.Second)
}

func (b *fixture) delivered() []delivery {
	synctest.Wait()
	b.deliveriesMu.Lock()
	defer b.deliveriesMu.Unlock()
	return b.deliveries
}

// expect compares the ids of all deliveries.
func (b *fixture) expect(want string) {
	b.t.Helper()
	var ids []string
	for _, d := range b.delivered() {
		ids = append(ids, d.id)
	}
	if got := strings.Join(ids, " "); got != want {
		b.t.Errorf("delivered %q, want %q", got, want)
	}
}

// runFiles returns the paths of the runs and their total size.
func (b *fixture) runFiles() (paths []string, bytes int64) {
	files, _ := b.disk.ReadDir(timerDir)
	for _, f := range files {
		if strings.HasSuffix(f.Name, runSuffix) {
			paths, bytes = append(paths, fmt.Sprint(timerDir, "/", f.Name)), bytes+f.Size
		}
	}
	return paths, bytes
}

package crashtest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
	"peregrine/store/tiered/tiertest"
)

// The tier keeps the messages of shortTopic for an hour and those of longTopic for 72.
const shortTopic, longTopic, tierDir = "S", "L", "/tier"

// tierSimulation is the run of one seed with a tier on the same disk, so that a power cut hits
// both. Whatever fails, consumers get every message that survived in the log, or an error.
type tierSimulation struct {
	kindSimulation
	tier    *tiered.Service
	objects *tiertest.Store
	ahead   atomic.Int64 // of the tier's clock, in milliseconds
	stored  map[message.PhyOffset]message.Millis
	lines   testutil.Log
	fromOld *int // messages that were read from the tier
}

func (l *tierSimulation) config() *config.Config {
	cfg := l.setup.config()
	cfg.Tier, cfg.TierIntervalMs, cfg.TierReservedTime, cfg.BrokerName = tierDir, 100, 72, "b"
	return cfg
}

func (l *tierSimulation) start(disk *faultfs.FS) error {
	l.p = &process{setup: l.setup, model: l.p.model, announcer: l}
	if l.crasher != nil {
		l.crasher.mu.Lock()
		l.crasher.p = l.p
		l.crasher.mu.Unlock()
	}
	l.p.hold = func(s *store.Store) (err error) {
		l.objects = &tiertest.Store{Store: objstore.NewDir(disk, tierDir)}
		l.tier, err = tiered.Open(tiered.Options{FS: disk, Config: l.config(), Store: s, Objects: l.objects,
			Logger: slog.New(slog.NewTextHandler(&l.lines, nil)), Served: func(string) bool { return true },
			Now:        func() message.Millis { return wallClock() + message.Millis(l.ahead.Load()) },
			Dispatched: func() message.PhyOffset { return l.p.engine.Dispatched() }})
		return err
	}
	if err := l.p.start(disk); err != nil {
		return err
	}
	s := l.p.store.Load()
	s.SetReserveTime(shortTopic, time.Hour)
	err := l.tier.Recover()
	if err == nil && l.tier.Restored() != nil {
		err = l.tier.EndRestore()
	}
	if err != nil {
		l.p.stop()
		return err
	}
	l.tier.Lead(0)
	report := s.Recovery()
	l.note("started: clean %v, log %d to %d, uploaded %d, corrupt: %v", report.Clean, s.MinPhy(), report.End, l.tier.Uploaded(),
		report.Corrupt)
	if l.p.model.isFrozen() {
		return nil
	}
	l.sent = slices.DeleteFunc(l.sent, func(m kindMessage) bool {
		return m.phy >= report.End || slices.Contains(l.deleting, m.queue.topic) && s.TopicDeletedAfter(m.queue.topic, m.phy) ||
			slices.ContainsFunc(report.Corrupt, func(d store.CorruptRange) bool { return m.phy >= d.Phy && int64(m.phy-d.Phy) < d.Bytes })
	})
	l.deleting = nil
	return nil
}

func (l *tierSimulation) send() bool {
	s, q := l.p.store.Load(), queueKey{[]string{shortTopic, longTopic}[l.r.IntN(2)], message.QueueID(l.r.IntN(2))}
	list := make([]kindMessage, 1+l.r.IntN(4)/3*l.r.IntN(12))
	m := store.Message{Queue: s.Queue(q.topic, q.id).Sequence(), Record: message.Record{Topic: []byte(q.topic), QueueID: q.id,
		PhyOffset: -1, BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}}
	key := fmt.Sprint("k", l.r.IntN(12))
	m.Properties = message.AppendProperty(nil, message.PropertyKeys, key)
	for i := range list {
		l.ids++
		list[i] = kindMessage{queue: q, key: key, body: strconv.Itoa(l.ids) + strings.Repeat(".", l.r.IntN(400))}
		m.Body = message.AppendBatchElement(m.Body, 0, []byte(list[i].body), m.Properties)
	}
	if len(list) > 1 {
		m.Count, m.SysFlag = int16(len(list)), message.SysFlagBatchRecord
		m.PropertiesSuffix = append(message.AppendProperty(nil, message.PropertyInnerNum, strconv.Itoa(len(list))), store.InnerBase...)
	} else {
		m.Body = []byte(list[0].body)
	}
	m.BodyCRC = message.BodyCRC(m.Body)
	batch := []store.Message{m}
	l.p.engine.Gate().Appended(s.Append(batch))
	l.p.engine.WakeDispatcher()
	for i := 0; i < len(list) && batch[0].PhyOffset >= 0; i++ {
		list[i].offset, list[i].phy = batch[0].QueueOffset+message.QueueOffset(i), batch[0].PhyOffset
		l.sent, l.stored[list[i].phy] = append(l.sent, list[i]), batch[0].StoreTimestamp
	}
	return batch[0].Err == nil
}

// consume reads a queue as a client does, until its end or an error.
func (l *tierSimulation) consume(key queueKey) (list []kindMessage, err error) {
	q := l.p.store.Load().Queue(key.topic, key.id)
	for next, end := q.First(), q.Max(); ; {
		c := q.Cursor(next, end, make([]store.Unit, 7), store.Blocking)
		var reader store.MessageReader
		for err = nil; err == nil && c.Next(); {
			var v message.View
			if _, err = reader.Read(q, nil, c.Offset(), *c.Unit(), &v); err == nil {
				name, _ := message.GetProperty(v.Properties, message.PropertyKeys)
				list = append(list, kindMessage{key, v.QueueOffset, v.PhyOffset, string(name), string(v.Body)})
			} else if errors.Is(err, store.ErrNoRecord) || errors.Is(err, store.ErrOutOfRange) { // a client skips it
				err = nil
			}
		}
		if next = c.Offset(); err == nil {
			err = c.Err()
		}
		if fetched := store.Pending(err); fetched != nil {
			<-fetched
		} else if !errors.Is(err, store.ErrOutOfRange) {
			return list, err
		}
	}
}

func (l *tierSimulation) mayExpire(m kindMessage) bool {
	return m.queue.topic == shortTopic && wallClock()+message.Millis(l.ahead.Load())-l.stored[m.phy] > 3600_000
}

// check compares the queues with the model. While the tier is faulty, a read may end early with an
// error.
func (l *tierSimulation) check(faulty bool) error {
	s := l.p.store.Load()
	if l.p.engine.WaitDurable(s.Wrote(), time.Now().Add(time.Minute)) != nil ||
		l.p.engine.WaitDispatched(s.Wrote(), time.Now().Add(time.Minute)) != nil {
		return nil
	}
	for _, key := range []queueKey{{shortTopic, 0}, {shortTopic, 1}, {longTopic, 0}, {longTopic, 1}} {
		got, err := l.consume(key)
		if err != nil && !faulty {
			return fmt.Errorf("%v: %w", key, err)
		}
		want, q := l.sentTo(key), s.Queue(key.topic, key.id)
		if n := len(want); n > 0 && q.Next() <= want[n-1].offset {
			return fmt.Errorf("%v would reuse offset %d", key, want[n-1].offset)
		}
		rest := got
		for _, m := range want {
			if len(rest) > 0 && rest[0] == m {
				if rest = rest[1:]; m.phy < s.MinPhy() {
					*l.fromOld++
				}
				continue
			}
			unread := len(rest) == 0 && err != nil && m.offset >= q.First()
			expired := l.mayExpire(m) && (m.offset < q.First() || m.phy < s.MinPhy())
			if !unread && !expired {
				return fmt.Errorf("%v from %d lacks %d (%v): it has\n%v\nwant\n%v", key, q.First(), m.offset, err, offsetsOf(got),
					offsetsOf(want))
			}
		}
		if len(rest) > 0 {
			return fmt.Errorf("%v has the unknown message %+v", key, rest[0])
		}
		if len(got) > 0 && key.topic == longTopic && err == nil {
			if err := l.checkSearches(q, got[l.r.IntN(len(got))], want, faulty); err != nil {
				return fmt.Errorf("%v: %w", key, err)
			}
		}
	}
	return nil
}

// checkSearches finds m by its log offset, its time and its key.
func (l *tierSimulation) checkSearches(q *store.Queue, m kindMessage, all []kindMessage, faulty bool) error {
	s := l.p.store.Load()
	var v message.View
	var offset message.QueueOffset
	var found *store.IndexResult
	if err := errors.Join(
		store.Await(func() (err error) { _, err = s.ReadMessage(m.phy, &v, l.p.engine.WaitDispatched); return err }),
		store.Await(func() (err error) { offset, err = q.FindTime(l.stored[m.phy], false); return err }),
		l.p.indexed(),
		store.Await(func() (err error) {
			found, err = s.Query(store.IndexQuery{Topic: longTopic, Key: m.key, End: math.MaxInt64, Max: 10_000, BytesMax: 1 << 24})
			return err
		}),
	); err != nil && (!faulty || errors.Is(err, store.ErrOutOfRange) || errors.Is(err, store.ErrNoRecord)) {
		return fmt.Errorf("searching for %+v: %w", m, err)
	} else if err != nil {
		return nil
	}
	i := slices.IndexFunc(all, func(other kindMessage) bool { return l.stored[other.phy] >= l.stored[m.phy] })
	if v.PhyOffset != m.phy || offset > all[i].offset || i > 0 && offset <= all[i-1].offset {
		return fmt.Errorf("found position %d for %d, and by time offset %d for %d", v.PhyOffset, m.phy, offset, all[i].offset)
	}
	var got, want []message.PhyOffset
	for rest := found.Body; message.ParseView(rest, &v) == nil; rest = rest[v.Size:] {
		if !s.TopicDeletedAfter(longTopic, v.PhyOffset) || v.PhyOffset < s.MinPhy() { // the index keeps a deleted topic
			got = append(got, v.PhyOffset)
		}
	}
	for _, other := range l.sent {
		if other.queue.topic == longTopic && other.key == m.key {
			want = append(want, other.phy)
		}
	}
	if want = slices.Compact(want); !slices.Equal(got, want) && !(faulty && found.Truncated) {
		return fmt.Errorf("key %s is at %v, want %v; the log begins at %d", m.key, got, want, s.MinPhy())
	}
	return nil
}

func (l *tierSimulation) work(t *injector) error {
	s := l.p.store.Load()
	for n := l.r.IntN(200); n > 0 && !l.p.model.isFrozen(); n-- {
		switch choice := l.r.IntN(200); {
		case choice < 2:
			t.inject(faultfs.Fault{Op: changing | faultfs.OpRead, Path: []string{tierDir + "/*/*", root + "/peregrine.tier/*"}[choice],
				After: l.r.IntN(10), Times: 1 + l.r.IntN(5), Err: []error{syscall.EIO, syscall.ENOSPC}[l.r.IntN(2)], Short: l.r.IntN(100)})
		case choice < 8:
			fault := tiertest.Fault(l.r.IntN(2) * l.r.IntN(int(tiertest.Faults)))
			l.note("the tier has fault %d", fault)
			l.objects.Set(fault)
		case choice < 9:
			t.end()
			topic := []string{shortTopic, longTopic}[l.r.IntN(2)]
			err := s.DeleteTopic(topic)
			l.note("topic %s deleted at %d: %v", topic, s.Wrote(), err)
			if l.deleting = append(l.deleting, topic); err != nil || l.p.model.isFrozen() {
				return nil
			}
			l.sent = slices.DeleteFunc(l.sent, func(m kindMessage) bool { return m.queue.topic == topic })
		case choice < 10:
			l.note("the tier's clock is ahead")
			l.ahead.Store(3600_000 - 500)
		case choice < 12:
			if err := l.check(true); err != nil && !l.p.model.isFrozen() {
				return err
			}
		case choice < 24:
			s.DeleteExpiredLog()
		case choice < 36:
			time.Sleep(time.Duration(l.r.IntN(400)) * time.Millisecond)
		case choice < 50:
			time.Sleep(time.Duration(l.r.IntN(8000)) * time.Microsecond)
		case !l.send():
			return nil
		}
	}
	return nil
}

func (l *tierSimulation) close(upload bool) error {
	s := l.p.store.Load()
	s.RejectAppends()
	err := l.p.engine.Stop(time.Now().Add(timeout))
	err = errors.Join(err, l.tier.Close(upload), s.Close(err == nil))
	if synctest.Wait(); l.objects.Rewritten() != "" {
		panic("an object was rewritten: " + l.objects.Rewritten())
	}
	return err
}

func (l *tierSimulation) generation(disk *faultfs.FS) (*faultfs.FS, error) {
	l.p = &process{model: newModel(false)}
	l.crasher = planCrash(l.r, disk, l.p.model, l.p)
	l.crasher.after *= 1 + l.r.IntN(12)
	t := &injector{r: l.r, disk: disk}
	if err := l.start(disk); err != nil && l.p.model.isFrozen() {
		l.note("start failed: %v", err)
		return l.crasher.finish(), nil
	} else if err != nil {
		return nil, err
	}
	l.crasher.phase.Store(int32(working))
	err := l.work(t)
	t.end()
	var next *faultfs.FS
	if l.r.IntN(2) == 0 {
		next = l.crasher.finish()
	}
	l.crasher.phase.Store(int32(stopping))
	if _ = l.close(true); next == nil {
		next = l.crasher.finish()
	}
	l.history = append(append(l.history, t.did...), l.p.model.lastCrash)
	if files, _ := disk.Open(); files != 0 {
		return nil, fmt.Errorf("%d files are left open", files)
	}
	return next, err
}

// settle starts a process without faults, and checks it and its tier.
func (l *tierSimulation) settle(disk *faultfs.FS) error {
	l.p, l.crasher = &process{model: newModel(false)}, nil
	if err := l.start(disk); err != nil {
		return err
	}
	err := l.tier.Sync(context.Background())
	if err != nil && strings.Contains(err.Error(), "catalog is corrupt") {
		err = nil
	}
	time.Sleep(2 * time.Second)                                              // for retention and garbage collection
	err = errors.Join(err, l.check(true), l.tier.Sync(context.Background())) // a reader may find the catalog damaged
	time.Sleep(2 * time.Second)
	if err = errors.Join(err, l.check(false), l.close(true)); err != nil {
		return err
	}
	v, err := tiered.Verify(context.Background(), tiered.Offline{FS: disk, Config: l.config()})
	if err == nil && (len(v.Findings) > 0 || v.Gaps > 0) {
		err = fmt.Errorf("verifying the tier: %+v", v)
	}
	return err
}

func removeAll(disk *faultfs.FS, path string) {
	entries, _ := disk.ReadDir(path)
	for _, e := range entries {
		removeAll(disk, path+"/"+e.Name)
	}
	_ = disk.Remove(path)
}

// restore replaces the store. Its first attempts are cut short.
func (l *tierSimulation) restore(disk *faultfs.FS) (*faultfs.FS, error) {
	removeAll(disk, root)
	removeAll(disk, "/other")
	for attempts := l.r.IntN(3); ; attempts-- {
		if err := disk.SyncDir("/"); err != nil {
			return nil, err
		}
		if attempts > 0 {
			disk.Inject(faultfs.Fault{Op: changing, After: l.r.IntN(60), Err: syscall.EIO})
		}
		_, err := tiered.Restore(context.Background(), tiered.Offline{FS: disk, Config: l.config()})
		l.note("restore: %v", err)
		if synctest.Wait(); err != nil && attempts == 0 {
			return nil, err
		}
		disk = disk.PowerCut(l.r)
		_, unmarked := disk.Stat(root + "/peregrine.restoring")
		if _, missing := disk.Stat(root + "/peregrine.tier/state"); unmarked != nil && missing == nil {
			return disk, nil
		} else if unmarked == nil && !errors.Is(store.Check(disk, l.config()), store.ErrRefused) {
			return nil, errors.New("a broker would start on half a restore")
		}
	}
}

func (l *tierSimulation) run() (err error) {
	disk := faultfs.New()
	for life := range 2 {
		for range 1 + l.r.IntN(4-2*life) {
			if disk, err = l.generation(disk); err != nil {
				return err
			}
			if l.r.IntN(8) == 0 { // the catalog is only a copy
				l.note("the catalog is lost: %v", disk.Remove(root+"/peregrine.tier/"+strings.Repeat("0", 20)))
			}
		}
		if err := l.settle(disk); err != nil || life == 1 {
			return err
		}
		if disk, err = l.restore(disk); err != nil {
			return err
		}
	}
	return nil
}

// TestSeedsWithTier takes the same flags as TestSeeds, and runs a quarter of its seeds.
func TestSeedsWithTier(t *testing.T) {
	first, end := *firstFlag, *firstFlag+*seedsFlag/4
	if *seedFlag != 0 {
		first, end = *seedFlag, *seedFlag+1
	}
	deadline := time.Now().Add(time.Duration(*secondsFlag / 4 * float64(time.Second)))
	seed, fromTier := first, 0
	for ; seed < end && (seed < first+3 || time.Now().Before(deadline)); seed++ {
		var failure error
		synctest.Test(t, func(t *testing.T) {
			l := &tierSimulation{stored: map[message.PhyOffset]message.Millis{}, fromOld: &fromTier}
			l.r, l.setup = rand.New(rand.NewPCG(seed, 0x74696572)), newSimulation(seed, nil, defect{}).setup
			l.setup.clockSteps, l.setup.index, l.setup.retain, l.setup.lazyQueues = false, 400, 5, true
			if err := l.run(); err != nil {
				failure = fmt.Errorf("%w\n%s\nhistory:\n  %s\nlog:\n%s", err, l.setup, strings.Join(l.history, "\n  "), l.lines.String())
			}
		})
		if failure != nil {
			t.Errorf("seed %d: %v\n%s", seed, failure, rerun(seed))
		}
	}
	if t.Logf("%d runs read %d messages from the tier", seed-first, fromTier); fromTier == 0 && seed > first+1 {
		t.Error("no message has left the log")
	}
}

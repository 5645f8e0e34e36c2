package crashtest

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
)

// generations bounds the number of processes in a run.
const generations = 6

// simulation is the run of one seed: a data directory from its first start to its last.
type simulation struct {
	seed    uint64
	r       *rand.Rand
	setup   setup
	model   *model
	ext     *rand.Rand
	healthy bool       // crashes only, no other faults
	kv      *rand.Rand // if set, chooses the store type of each process and its faults
	ids     uint64
	covered *coverage
	bug     defect
	crasher *crasher // of the current process
	history []string // printed on failure
}

// defect is a deliberate bug with which the harness itself is tested.
type defect struct {
	lies  bool                   // syncs do nothing
	early bool                   // sends are acknowledged before they are durable
	after func(disk *faultfs.FS) // corrupts the image after a crash
}

func newSimulation(seed uint64, covered *coverage, bug defect) *simulation {
	r := rand.New(rand.NewPCG(seed, 0x6c6f67))
	l := &simulation{seed: seed, r: r, covered: covered, bug: bug, setup: setup{
		syncFlush: r.IntN(2) == 0, pwrite: r.IntN(2) == 0, shards: 1 + 3*r.IntN(2),
		segment: []int64{8 << 10, 8 << 10, 16 << 10, 32 << 10}[r.IntN(4)], queueFile: []int64{60, 140, 500, 4000}[r.IntN(4)],
		pages: r.IntN(3), index: r.IntN(2) * (3 + r.IntN(40)),
		retain: r.IntN(2) * (1 + r.IntN(5)),
	}}
	l.ext = rand.New(rand.NewPCG(seed, 0x657874)) // a separate source, so that ext files do not change a seed's other choices
	l.setup.extFile = []int64{0, 0, 44, 64, 500}[l.ext.IntN(5)]
	l.setup.clockSteps, l.setup.propertyCRC, l.setup.splitLog = seed%4 == 3, seed%7 < 2, seed%11 > 7
	l.setup.ringBytes, l.setup.lazyQueues = []int64{0, 800, 2000}[seed%3], seed%5 < 2
	l.healthy = r.IntN(3) == 0
	l.model = newModel(l.setup.syncFlush || bug.early)
	return l
}

// run must be called in a synctest bubble.
func (l *simulation) run() error {
	disk := faultfs.New()
	for range 2 + l.r.IntN(generations-1) {
		next, err := l.generation(disk)
		if err != nil {
			return l.explain(err)
		}
		if l.bug.after != nil {
			l.bug.after(next)
		}
		disk = next
	}
	if err := l.last(disk); err != nil {
		return l.explain(err)
	}
	return nil
}

// explain adds the history to an error.
func (l *simulation) explain(err error) error {
	return fmt.Errorf("%w\n%s\nhistory:\n  %s\noperations before the last crash:\n  %s", err, l.setup, strings.Join(l.history, "\n  "),
		l.crasher.operations())
}

// note adds a line to the history.
func (l *simulation) note(format string, args ...any) {
	l.history = append(l.history, fmt.Sprintf(format, args...))
}

// generation runs one process until it crashes and returns the disk image.
func (l *simulation) generation(disk *faultfs.FS) (*faultfs.FS, error) {
	l.model.next()
	disk.SetCapacity(0, 0) // an operator has freed space
	l.setup.ext = l.setup.extFile > 0 && l.ext.IntN(4) > 0
	l.setup.kv = l.kv != nil && l.kv.IntN(4) > 0
	p := &process{setup: l.setup, model: l.model}
	l.crasher = planCrash(l.r, disk, l.model, p)
	t := &injector{r: l.r, disk: disk, lies: l.bug.lies}
	if l.kv != nil {
		l.note("queues in the key-value store: %v", l.setup.kv)
		t.failKV(l.kv, 100)
	}
	if !l.healthy || t.lies {
		t.before()
	}
	err := p.start(disk)
	if !t.lies {
		t.end()
	}
	switch {
	case err != nil && l.model.isFrozen(), err != nil && t.hit && !errors.Is(err, store.ErrRefused):
		l.note("start failed: %v", err)
		return l.crash(t), l.checkLeaks(disk)
	case err != nil:
		return nil, fmt.Errorf("the start failed: %w", err)
	}
	err = l.exercise(p, t)
	next := l.crash(t)
	t.lies = false
	t.end()
	p.stop()
	return next, errors.Join(err, l.checkLeaks(disk))
}

// crash returns the disk image and records the crash in the history.
func (l *simulation) crash(t *injector) *faultfs.FS {
	next := l.crasher.finish()
	l.covered.add(l.crasher.at)
	l.history = append(l.history, t.did...)
	l.note("%s", l.model.lastCrash)
	return next
}

// exercise verifies the recovered state, sends messages, and sometimes shuts down.
func (l *simulation) exercise(p *process, t *injector) error {
	s := p.store.Load()
	if _, err := l.model.verify(s); err != nil {
		return fmt.Errorf("%w\n%+v", err, s.Recovery())
	}
	if l.setup.index > 0 && l.r.IntN(3) == 0 && !l.model.isFrozen() {
		if err := l.checkIndex(p); err != nil && !l.model.isFrozen() {
			return err
		}
	}
	report := s.Recovery()
	l.note("started: ext files %v, clean %v, scanned %d to %d, dispatched from %d, %d corrupt, truncated %d bytes, "+
		"%d files, %d units, %d rewritten, durable to %d",
		l.setup.ext, report.Clean, report.From, report.End, report.RedispatchFrom, report.CorruptCount, report.TruncatedBytes,
		report.TruncatedFiles, report.TruncatedUnits, report.Rewritten, s.Flushed())
	for _, d := range report.Corrupt {
		l.note("corrupt at %d: %d bytes: %s", d.Phy, d.Bytes, d.Reason)
	}
	l.crasher.phase.Store(int32(working))
	if l.kv != nil {
		t.failKV(l.kv, 40)
	}
	if l.r.IntN(4) > 0 {
		if err := l.work(p, t); err != nil {
			return err
		}
	}
	if l.model.isFrozen() || p.engine.Gate().Err() != nil || l.r.IntN(2) == 0 {
		return nil
	}
	l.crasher.phase.Store(int32(stopping))
	t.end()
	if err := p.close(); err != nil && !l.model.isFrozen() && !t.hit {
		return fmt.Errorf("the stop failed: %w", err)
	} else {
		l.note("stopped: %v", err)
	}
	return nil
}

// checkIndex compares index queries with the recovered messages.
func (l *simulation) checkIndex(p *process) error {
	if err := p.indexed(); err != nil {
		return err
	}
	return l.model.checkQueries(p.store.Load())
}

// checkLeaks checks what a stopped process has left open.
func (l *simulation) checkLeaks(disk *faultfs.FS) error {
	if files, mappings := disk.Open(); files != 0 || mappings != 0 {
		return fmt.Errorf("%d files and %d mappings are left open", files, mappings)
	}
	return disk.CheckSpace()
}

// last recovers the final image twice, without faults, and shuts down cleanly.
func (l *simulation) last(disk *faultfs.FS) error {
	disk.SetCapacity(0, 0)
	again := disk.Kill()
	var first *snapshot
	for _, d := range []*faultfs.FS{disk, again, nil} {
		if d == nil {
			d = disk.PowerCut(nil) // a clean stop has made everything durable
			l.note("clean stop, then a power cut")
		}
		l.model.next()
		p := &process{setup: l.setup, model: l.model}
		if err := p.start(d); err != nil {
			return fmt.Errorf("the last start failed: %w", err)
		}
		s := p.store.Load()
		seen, err := l.model.verify(s)
		if err == nil && first != nil {
			if diff := first.compare(seen, d == again); diff != "" {
				err = fmt.Errorf("recovery is not idempotent: %s", diff)
			}
		}
		first = seen
		if err == nil && l.setup.index > 0 {
			err = l.checkIndex(p)
		}
		if err != nil {
			p.stop()
			return fmt.Errorf("%w\n%+v", err, s.Recovery())
		}
		if err := p.close(); err != nil {
			return fmt.Errorf("the last stop failed: %w", err)
		}
		if err := l.checkLeaks(d); err != nil {
			return err
		}
	}
	return nil
}

// work performs random operations until the crash or a random limit.
func (l *simulation) work(p *process, t *injector) error {
	for range 1 + l.r.IntN(60) {
		if l.model.isFrozen() || p.engine.Gate().Err() != nil {
			return nil
		}
		if err := p.engine.Err(); err != nil && !t.hit {
			return fmt.Errorf("without any fault: %w", err)
		}
		if !l.healthy && l.r.IntN(25) == 0 {
			t.next()
		}
		switch l.r.IntN(23) {
		case 20:
			if l.setup.retain > 0 {
				p.store.Load().DeleteExpiredLog()
			}
		case 21:
			if err := l.deleteTopic(p, t); err != nil {
				return err
			}
		case 22:
			if err := l.cleanExpired(p, t); err != nil {
				return err
			}
		case 0:
			synctest.Wait()
		case 1:
			time.Sleep(time.Second + time.Millisecond) // let the store's ticker run
		case 2, 3, 4, 5:
			time.Sleep(time.Duration(l.r.IntN(3000)) * time.Microsecond)
		case 6:
			p.engine.WaitDurable(p.store.Load().Wrote(), time.Now().Add(timeout))
		default:
			if err := l.send(p, t); err != nil {
				return err
			}
		}
	}
	return nil
}

// deleteTopic deletes a topic. Later sends usually recreate it.
func (l *simulation) deleteTopic(p *process, t *injector) error {
	topic := l.topic()
	if l.r.IntN(3) > 0 {
		return nil
	}
	s := p.store.Load()
	t.openGates() // a deletion syncs the log, and waits for a mutex when a slow sync is under way
	if !l.model.deleting(topic) {
		return nil
	}
	err := s.DeleteTopic(topic)
	l.note("topic %s deleted at %d: %v", topic, s.Wrote(), err)
	if err != nil && !t.hit && !l.model.isFrozen() {
		return fmt.Errorf("delete a topic without any fault: %w", err)
	}
	l.model.deleted(s, topic, err)
	return nil
}

// cleanExpired deletes the queues that retention has emptied.
func (l *simulation) cleanExpired(p *process, t *injector) error {
	s := p.store.Load()
	kept := l.topic()
	t.openGates() // as for a deletion
	l.model.cleaning(kept)
	cleaned, err := s.CleanExpiredQueues(func(topic string) bool { return topic == kept })
	n := len(cleaned)
	if n > 0 || err != nil {
		l.note("%d expired queues deleted: %v", n, err)
	}
	if err != nil && !t.hit && !l.model.isFrozen() {
		return fmt.Errorf("delete expired queues without any fault: %w", err)
	}
	l.model.cleaned(s)
	return nil
}

func (l *simulation) topic() string { return fmt.Sprint("T", l.r.IntN(3)) }

// send appends one batch and notifies the engine.
func (l *simulation) send(p *process, t *injector) error {
	s := p.store.Load()
	batch := make([]store.Message, 1+l.r.IntN(6)*l.r.IntN(2))
	records := make([]*sent, len(batch))
	at := s.Wrote() // where the first one goes, if it fits
	joined := l.r.IntN(3) == 0
	for i := range batch {
		records[i] = l.compose(s, &batch[i], at)
		batch[i].Joined = joined && i > 0
		at += message.PhyOffset(batch[i].Size())
	}
	end := s.Append(batch)
	for i := range batch {
		m, r := &batch[i], records[i]
		r.offset, r.phy, r.rejected = m.QueueOffset, m.PhyOffset, m.Err != nil
		if m.Err != nil && !t.hit && !l.model.isFrozen() && !errors.Is(m.Err, store.ErrTooLarge) {
			return fmt.Errorf("append without any fault: %w", m.Err)
		}
	}
	l.model.appended(records, !l.setup.syncFlush)
	p.engine.Gate().Appended(end)
	p.engine.WakeDispatcher()
	return nil
}

// compose builds a record for offset at. Its size often makes it end at a sector, page or segment
// boundary.
func (l *simulation) compose(s *store.Store, m *store.Message, at message.PhyOffset) *sent {
	l.ids++
	r := &sent{id: l.ids, queue: queueKey{l.topic(), message.QueueID(l.r.IntN(2))}}
	tag := fmt.Sprint("Tag", l.r.IntN(3))
	r.properties = message.AppendProperty(nil, message.PropertyUniqKey, fmt.Sprintf("%016x", r.id))
	r.key = fmt.Sprint("k", l.r.IntN(9))
	r.properties = message.AppendProperty(r.properties, message.PropertyKeys, r.key)
	if l.r.IntN(4) > 0 {
		r.properties = message.AppendProperty(r.properties, message.PropertyTags, tag)
		r.tags = message.TagsCodeOf([]byte(tag))
	}
	m.Queue = s.Queue(r.queue.topic, r.queue.id).Sequence()
	m.Record = message.Record{Topic: []byte(r.queue.topic), QueueID: r.queue.id, Properties: r.properties, BornTimestamp: 1,
		BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}, PropertyCRC: l.setup.propertyCRC}
	bare := int64(m.Size())
	r.body = make([]byte, l.bodyBytes(int64(at), bare))
	for i := range r.body {
		r.body[i] = byte(r.id*31 + uint64(i)*uint64(i>>3+7))
	}
	if len(r.body) > 300 && l.r.IntN(4) == 0 {
		l.forge(r.body, at+message.PhyOffset(bare))
	}
	m.Body, m.BodyCRC = r.body, message.BodyCRC(r.body)
	r.size = int32(m.Size())
	return r
}

// bodyBytes chooses the body length for a record at offset at whose other parts take bare bytes.
func (l *simulation) bodyBytes(at, bare int64) int64 {
	left := l.setup.segment - at%l.setup.segment
	n := int64(l.r.IntN(300))
	switch l.r.IntN(12) {
	case 0:
		n = left - bare - 8 // as large as the rest of the file allows
	case 1:
		n = left - bare - int64(l.r.IntN(40)) // about as large
	case 2:
		n = l.setup.segment - bare - 8 - int64(l.r.IntN(2))*int64(l.r.IntN(100))
	case 3:
		n = sysio.PageSize - (at+bare)%sysio.PageSize
	case 4, 5:
		n = 512 - (at+bare)%512
	case 6:
		n = int64(l.r.IntN(6000))
	case 7:
		n = 0
	}
	if n < 0 {
		n = int64(l.r.IntN(100))
	}
	return n
}

// forge embeds a valid record that was never sent in a body. at is only approximately the body's
// offset, because topic and properties follow it.
func (l *simulation) forge(body []byte, at message.PhyOffset) {
	place := l.r.IntN(len(body) - 250)
	forged := message.Record{Topic: []byte("T0"), Body: []byte("forged"), BodyCRC: message.BodyCRC([]byte("forged")),
		QueueOffset: message.QueueOffset(l.r.IntN(30)), PhyOffset: at + message.PhyOffset(place), StoreTimestamp: 1, BornTimestamp: 1,
		BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}
	forged.EncodeTo(body[place:])
}

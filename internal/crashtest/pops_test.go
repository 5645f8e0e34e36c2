package crashtest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/groups"
	"peregrine/broker/offsets"
	"peregrine/broker/pop"
	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// popGroups read the two queues of topic T, the second in order.
var popGroups = [2]string{"G", "O"}

// popDelivery is a delivery to the group with this index.
type popDelivery struct {
	group  int
	id     string
	times  int32
	handle pop.Handle
}

// popPromise is what the service has said about a delivery. It binds if the log survives to end.
type popPromise struct {
	popDelivery
	acked bool
	end   message.PhyOffset
}

// popPlace is a group's view of a position in the topic or its retry topic.
type popPlace struct {
	group  int
	retry  uint8
	queue  message.QueueID
	offset message.QueueOffset
}

func (d *popDelivery) place() popPlace {
	return popPlace{d.group, d.handle.Retry, d.handle.QueueID, d.handle.Offset}
}

// popSimulation is the run of one seed with the POP service. It checks that no unacknowledged
// message is lost, that none comes early or after its ack unless a power cut took the record of
// that or the disk was full, and that ordered pops keep the order.
type popSimulation struct {
	r       *rand.Rand
	setup   setup
	p       *process
	service atomic.Pointer[pop.Service]
	offsets *offsets.Table
	crasher *crasher
	history []string
	full    atomic.Bool // during the current pop or answer

	sent       int
	open       []popDelivery
	promises   map[popPlace]*popPromise
	acked      [2]map[string]bool // by message id; a crash may have undone the ack
	seen       map[string]bool    // id and count of the unordered deliveries
	duplicated map[string]bool    // by message id
}

func popClock() message.Millis { return message.Millis(time.Now().UnixMilli()) }

func (l *popSimulation) Arrived(q *store.Queue, _ message.QueueOffset, _ []store.Unit) {
	if s := l.service.Load(); s != nil {
		s.Arrived(q)
	}
}

// popAppender is the appender of one process.
type popAppender struct {
	*process
	full *atomic.Bool // set when an append finds the disk full
}

func (a popAppender) Durable(end message.PhyOffset) error {
	return a.engine.WaitDurable(end, time.Now().Add(time.Second))
}

func (a popAppender) Append(batch []store.Message) (message.PhyOffset, error) {
	s := a.store.Load()
	for i := range batch {
		m := &batch[i]
		m.Queue = s.Queue(string(m.Topic), m.QueueID).Sequence()
		m.BornHost, m.StoreHost = message.Host{IPLen: 4}, message.Host{IPLen: 4}
	}
	end := s.Append(batch)
	if errors.Is(batch[0].Err, store.ErrDiskFull) {
		a.full.Store(true)
	}
	a.engine.Gate().Appended(end)
	a.engine.WakeDispatcher()
	return end, nil
}

// start starts the store, the tables and the service, as the broker does.
func (l *popSimulation) start(disk *faultfs.FS) error {
	const dir = root + "/config"
	if err := errors.Join(disk.MkdirAll(dir, 0o755), l.p.start(disk)); err != nil {
		return err
	}
	s, log := l.p.store.Load(), new(testutil.Log)
	o := pop.Options{Config: l.setup.config(), FS: disk, Dir: dir, Store: s, Appender: popAppender{l.p, &l.full},
		Stats: stats.New(popClock()), MemoryWindow: func() int64 { return 0 }, BytesMax: 1 << 24, Logger: log.Logger()}
	o.Config.BrokerPermission, o.Config.PopFromRetryProbability = 6, 20
	var errs [4]error
	errs[0] = disk.SyncDir(root)
	o.Topics, errs[1] = topics.Open(topics.Options{FS: disk, Path: dir + "/topics.json", Queues: s, Logger: o.Logger, Now: popClock,
		Settings: topics.Settings{Cluster: "c", Broker: "b"}})
	o.Groups, errs[2] = groups.Open(groups.Options{FS: disk, Path: dir + "/groups.json", Logger: o.Logger, Now: popClock, AutoCreate: true})
	o.Offsets, errs[3] = offsets.Open(offsets.Options{FS: disk, Path: dir + "/offsets.json", Logger: o.Logger, Now: popClock})
	err := errors.Join(errs[:]...)
	var service *pop.Service
	if err == nil {
		o.Topics.Reconcile(false)
		o.Topics.Ensure([]topics.Required{{Name: "T", QueueNums: 2}})
		service, err = pop.Open(o)
	}
	if err == nil {
		l.offsets = o.Offsets
		l.service.Store(service)
		err = service.Recover()
	}
	if err != nil {
		l.p.stop()
		return err
	}
	report := s.Recovery()
	l.note("started at %d, corrupt: %v\n%s", report.End, report.Corrupt, log)
	maps.DeleteFunc(l.promises, func(_ popPlace, p *popPromise) bool { return p.end > report.End || report.CorruptCount > 0 })
	return nil
}

func (l *popSimulation) note(format string, args ...any) {
	l.history = append(l.history, fmt.Sprintf(format, args...))
}

func (l *popSimulation) send() {
	l.sent++
	body := []byte(strconv.Itoa(l.sent) + strings.Repeat(" ", l.r.IntN(2)*l.r.IntN(5000)))
	popAppender{l.p, &l.full}.Append([]store.Message{{Record: message.Record{Topic: []byte("T"), QueueID: message.QueueID(l.r.IntN(2)),
		Body: body, BodyCRC: message.BodyCRC(body)}}})
}

// stored returns the ids of the messages before end in a queue of T.
func (l *popSimulation) stored(id message.QueueID, end message.QueueOffset) (ids []string) {
	q := l.p.store.Load().Queue("T", id)
	for c := q.Cursor(q.Min(), end, make([]store.Unit, 64), store.Blocking); c.Next(); {
		var v message.View
		if c.Unit().Hidden() {
			continue
		}
		if _, err := q.ReadRecord(nil, c.Offset(), *c.Unit(), &v); err == nil {
			ids = append(ids, strings.TrimSpace(string(v.Body)))
		}
	}
	return ids
}

func (l *popSimulation) promise(d popDelivery, acked bool) {
	end := l.p.store.Load().Wrote()
	if l.full.Load() { // the change is not logged, so it binds only this process
		end = math.MaxInt64
	}
	l.promises[d.place()] = &popPromise{d, acked, end}
}

func (l *popSimulation) duration() time.Duration {
	return time.Duration(l.r.IntN([]int{3, 50, 3000, 40_000}[l.r.IntN(4)])) * time.Millisecond
}

// pop checks one result and returns its size.
func (l *popSimulation) pop(group int, invisible time.Duration) (int, error) {
	var res pop.Result
	defer res.Release()
	l.full.Store(false)
	_ = l.service.Load().Pop(context.Background(), &pop.Request{Group: popGroups[group], Topic: "T", QueueID: pop.AnyQueue,
		Count: 1 + l.r.IntN(6), Invisible: invisible, FromMin: true, Ordered: group == 1}, &res) // faults make it fail
	together := map[string]bool{}
	for _, m := range res.Messages {
		d := popDelivery{group, strings.TrimSpace(string(m.View.Body)), m.ReconsumeTimes, m.Handle}
		l.note("popped %+v at %d", d, l.p.store.Load().Wrote())
		together[d.id] = true
		if err := l.checkDelivery(d, m.View.StoreTimestamp, together); err != nil {
			return 0, fmt.Errorf("delivery %+v: %w", d, err)
		}
		l.open = append(l.open, d)
		l.promise(d, false)
	}
	return len(res.Messages), nil
}

func (l *popSimulation) checkDelivery(d popDelivery, stored message.Millis, together map[string]bool) error {
	before := l.promises[d.place()]
	if d.group == 1 {
		if before != nil && !before.acked && popClock() < before.handle.PopTime+before.handle.Invisible {
			return fmt.Errorf("is early after %+v", before)
		}
		if before != nil && before.acked && len(together) == 1 && before.times == d.times {
			return fmt.Errorf("starts with the acknowledged %+v", before)
		}
		for _, id := range l.stored(d.handle.QueueID, d.handle.Offset) {
			if !l.acked[1][id] && !together[id] {
				return fmt.Errorf("overtakes message %s", id)
			}
		}
		return nil
	}
	if before != nil {
		return fmt.Errorf("repeats %+v", before)
	}
	// A crash between a retry and its entry leaves two copies.
	key := fmt.Sprint(d.id, " ", d.times)
	l.duplicated[d.id], l.seen[key] = l.duplicated[d.id] || l.seen[key], true
	for _, p := range l.promises {
		if p.group == 0 && p.id == d.id && p.times == d.times-1 && !l.duplicated[d.id] &&
			(p.acked || stored < p.handle.PopTime+p.handle.Invisible) {
			return fmt.Errorf("was retried at %d despite %+v", stored, p)
		}
	}
	return nil
}

// answer acknowledges or changes an open delivery, and checks that a valid handle is accepted.
func (l *popSimulation) answer(i int, ack bool) error {
	d, s := l.open[i], l.service.Load()
	l.open = append(l.open[:i], l.open[i+1:]...)
	p := l.promises[d.place()]
	if p == nil || p.popDelivery != d {
		return nil
	}
	valid, refused := popClock() < d.handle.PopTime+d.handle.Invisible, false
	l.full.Store(false)
	delete(l.promises, d.place()) // after a failed write, either outcome is possible
	if ack {
		errs := s.Ack(popGroups[d.group], "T", []pop.Handle{d.handle})
		if refused = errs != nil && errs[0] == pop.ErrStaleHandle; errs == nil {
			l.promise(d, true)
		}
		l.acked[d.group][d.id] = l.acked[d.group][d.id] || !refused
	} else {
		h, err := s.ChangeInvisible(popGroups[d.group], "T", d.handle, l.duration(), false)
		if refused = err == pop.ErrStaleHandle; err == nil {
			d.handle = h
			l.open = append(l.open, d)
			l.promise(d, false)
		}
	}
	l.note("answered %+v, ack %v, refused %v, at %d", d, ack, refused, l.p.store.Load().Wrote())
	if refused {
		l.promises[d.place()] = p
	}
	if refused == valid {
		return fmt.Errorf("%+v: valid %v, refused %v", d, valid, refused)
	}
	return nil
}

func (l *popSimulation) work(t *injector) (err error) {
	for n := l.r.IntN(200); n > 0 && err == nil && !l.p.model.isFrozen() && l.p.engine.Gate().Err() == nil; n-- {
		switch choice := l.r.IntN(100); {
		case choice == 0:
			t.next()
			t.openGates() // a wait for a mutex would stop the clock
		case choice == 1:
			t.inject(faultfs.Fault{Op: changing, Path: root + "/config/*", After: l.r.IntN(10), Times: 1 + l.r.IntN(5), Err: syscall.EIO})
		case choice < 4:
			_ = l.service.Load().Persist()
		case choice < 9:
			_ = l.offsets.Persist()
		case choice < 11:
			time.Sleep(time.Duration(l.r.IntN(1500)) * time.Millisecond)
		case choice < 25:
			time.Sleep(time.Duration(l.r.IntN(8000)) * time.Microsecond)
		case choice < 50:
			_, err = l.pop(l.r.IntN(2), l.duration())
		case choice < 80 && len(l.open) > 0:
			err = l.answer(l.r.IntN(len(l.open)), choice < 72)
		default:
			l.send()
		}
	}
	return err
}

// generation runs one process until it crashes and returns the disk image.
func (l *popSimulation) generation(disk *faultfs.FS) (next *faultfs.FS, err error) {
	disk.SetCapacity(0, 0)
	l.p = &process{setup: l.setup, model: newModel(false), announcer: l}
	l.crasher = planCrash(l.r, disk, l.p.model, l.p)
	l.crasher.after *= 1 + l.r.IntN(8) // there is more I/O than with plain sends
	t := &injector{r: l.r, disk: disk}
	if err := l.start(disk); err != nil && l.p.model.isFrozen() {
		return l.crasher.finish(), nil
	} else if err != nil {
		return nil, err
	}
	l.crasher.phase.Store(int32(working))
	err = l.work(t)
	t.end()
	if l.r.IntN(3) > 0 {
		next = l.crasher.finish()
	}
	l.crasher.phase.Store(int32(stopping))
	_ = l.service.Swap(nil).Close()
	_ = l.p.close()
	if next == nil {
		next = l.crasher.finish()
	}
	l.history = append(append(l.history, t.did...), l.p.model.lastCrash)
	return next, err
}

func (l *popSimulation) run() (err error) {
	disk := faultfs.New()
	for range 2 + l.r.IntN(generations-1) {
		if disk, err = l.generation(disk); err != nil {
			return err
		}
	}
	disk.SetCapacity(0, 0)
	l.p = &process{setup: l.setup, model: newModel(false), announcer: l}
	if err := l.start(disk); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.service.Load().Close(), l.p.close()) }()
	time.Sleep(time.Minute) // every delivery has expired
	for group := range popGroups {
		for n := 1; n > 0 && err == nil; {
			for n, err = l.pop(group, time.Hour); len(l.open) > 0 && err == nil; {
				err = l.answer(0, true)
			}
		}
		for _, id := range append(l.stored(0, 1<<40), l.stored(1, 1<<40)...) {
			if err == nil && !l.acked[group][id] {
				err = fmt.Errorf("message %s is lost to group %s", id, popGroups[group])
			}
		}
	}
	return err
}

// TestSeedsWithPops takes the same flags as TestSeeds, and runs a quarter of its seeds.
func TestSeedsWithPops(t *testing.T) {
	first, end := *firstFlag, *firstFlag+*seedsFlag/4
	if *seedFlag != 0 {
		first, end = *seedFlag, *seedFlag+1
	}
	deadline := time.Now().Add(time.Duration(*secondsFlag / 4 * float64(time.Second)))
	seed := first
	for ; seed < end && (seed == first || time.Now().Before(deadline)); seed++ {
		var failure error
		synctest.Test(t, func(t *testing.T) {
			base := newSimulation(seed, nil, defect{})
			l := &popSimulation{r: base.r, setup: base.setup, promises: map[popPlace]*popPromise{}, acked: [2]map[string]bool{{}, {}},
				seen: map[string]bool{}, duplicated: map[string]bool{}}
			l.setup.clockSteps, l.setup.index, l.setup.retain = false, 0, 0
			if err := l.run(); err != nil {
				failure = fmt.Errorf("%w\n%s\nhistory:\n  %s", err, l.setup, strings.Join(l.history, "\n  "))
			}
		})
		if failure != nil {
			t.Errorf("seed %d: %v\n%s", seed, failure, rerun(seed))
		}
	}
	t.Logf("%d runs", seed-first)
}

package generator

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/wire"
	"peregrine/wire/client"
)

// group is what the consumers of one group share. They can be on different workers, and with POP
// any of them can get any message.
//
// A broker remembers where a group pops, and the group cannot go back. So a group that pops gets a
// new name for each run, and for each pass over a backlog that is read repeatedly.
type group struct {
	number int
	lags   bool // it starts with the backlog, although new messages arrive
	name   atomic.Pointer[string]
	// cursors has the queues of each target, numbered as in target. A topic that the group does not
	// read has nil cursors.
	cursors map[*target][]*cursor

	// These are used only when the group pops a backlog.
	unread        atomic.Int64 // messages that the present pass has yet to receive
	lastArrivalNs atomic.Int64
	passEnded     chan struct{}
}

// cursor is what a group has received from one queue.
type cursor struct {
	begin, end int64 // the offsets of the group's backlog

	mu      sync.Mutex         // guards the rest
	backlog measure.Sequence   // of the offsets, counted from begin
	due     uint64             // the length of the backlog once the last pass is over, and 0 until then
	streams []measure.Sequence // of this run's messages, by stream
}

// arrival is a message as any protocol delivers it.
type arrival struct {
	queue     int // numbered as in target
	offset    int64
	body      []byte // without compression
	bytes     int    // of the body as it was delivered
	isCorrupt bool   // its body cannot be decompressed
	isRetry   bool   // the broker delivers it again, because its acknowledgement is missing
}

// newGroups sets r.groups, without their cursors.
func (r *run) newGroups() {
	o := &r.opts
	for number := range o.Groups {
		g := &group{number: number, cursors: map[*target][]*cursor{}, passEnded: make(chan struct{}, 1)}
		g.lags = o.Consumes == ConsumeArriving && o.Backlog > 0 && number >= o.Groups-o.laggingGroups
		g.name.Store(new(r.groupName(number, 0)))
		r.groups = append(r.groups, g)
	}
}

func (r *run) groupName(number, pass int) string {
	if !r.opts.Pops() {
		return fmt.Sprintf("%s_%d", r.opts.Group, number)
	}
	return fmt.Sprintf("%s_%d_%x_%d", r.opts.Group, number, r.id, pass)
}

// placeGroups decides where each group begins in each queue, once the backlog is known.
func (r *run) placeGroups() error {
	r.readers = make([]int64, r.opts.Topics)
	for _, g := range r.groups {
		for topic := range r.opts.Topics {
			skipped, reads := 0.0, true
			if r.opts.StartOf != nil {
				skipped, reads = r.opts.StartOf(g.number, topic)
			}
			if r.opts.Consumes == ConsumeArriving && !g.lags {
				skipped = 1
			}
			if reads {
				r.readers[topic]++
				r.addCursors(g, topic, skipped)
			}
		}
		g.unread.Store(g.backlogSize())
		if err := r.commitBegins(g, *g.name.Load()); err != nil {
			return fmt.Errorf("%w; with --protocol pop or grpc, the user must be allowed to create new groups and to use them", err)
		}
	}
	return nil
}

// addCursors lets a group read a topic. skipped is the share of the backlog that it leaves out.
func (r *run) addCursors(g *group, topic int, skipped float64) {
	for _, t := range r.targets {
		if g.cursors[t] == nil {
			g.cursors[t] = make([]*cursor, len(t.ends))
		}
		for queue := topic; queue < len(t.ends); queue += len(t.topics) {
			skip := int64(skipped * float64(t.ends[queue]-t.begins[queue]))
			c := &cursor{begin: t.begins[queue] + skip, end: t.ends[queue]}
			if t.selected != nil {
				c.backlog.Wanted = t.selected[queue][skip:]
			}
			g.cursors[t][queue] = c
		}
	}
}

// eachCursor visits the queues that the group reads.
func (g *group) eachCursor(visit func(t *target, queue int, c *cursor)) {
	for t, cursors := range g.cursors {
		for queue, c := range cursors {
			if c != nil {
				visit(t, queue, c)
			}
		}
	}
}

func (g *group) backlogSize() (messages int64) {
	g.eachCursor(func(_ *target, _ int, c *cursor) { messages += int64(c.backlog.Wanted.Count(0, uint64(c.end-c.begin))) })
	return messages
}

// commitBegins tells the brokers where a group begins. A pull names its own offset, but peregrine
// would take an offset that it has never given to the group for a stale position.
func (r *run) commitBegins(g *group, name string) (err error) {
	g.eachCursor(func(t *target, queue int, c *cursor) {
		if err != nil {
			return
		}
		var res *wire.Command
		h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: name,
			Topic: t.topicOf(queue), QueueID: t.idOf(queue), CommitOffset: c.begin}
		res, err = t.control.do(client.Request{Code: wire.RequestUpdateConsumerOffset, Header: h}, changeTimeout)
		// A server that does not support the request keeps no offsets, so a pull does not need it.
		if err == nil && res.Code != 0 && res.Code != int32(wire.ResponseRequestCodeNotSupported) {
			err = responseError(t.addr, res)
		}
	})
	return err
}

// repeatPasses gives a group a new name whenever it has popped the whole backlog, until ctx ends.
// Each name is prepared during the previous pass, so that the consumers need not wait for it.
func (r *run) repeatPasses(ctx context.Context, g *group) error {
	size := g.backlogSize()
	for pass := 1; ; pass++ {
		name := r.groupName(g.number, pass)
		if err := r.prepareName(g, name); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-g.passEnded:
		}
		g.eachCursor(func(_ *target, _ int, c *cursor) { c.endPass(false) })
		g.lastArrivalNs.Store(r.nowNs())
		g.unread.Store(size)
		g.name.Store(&name)
	}
}

func (r *run) prepareName(g *group, name string) error {
	r.preparing.Lock()
	defer r.preparing.Unlock()
	for _, t := range r.targets {
		if err := createGroup(t, name, &r.opts); err != nil {
			return err
		}
	}
	return r.commitBegins(g, name)
}

// endPopPass is called once when a group has nothing more to pop from the backlog.
func (r *run) endPopPass(g *group) {
	if r.opts.Consumes == ConsumeRepeatedly {
		g.passEnded <- struct{}{}
		return
	}
	g.eachCursor(func(_ *target, _ int, c *cursor) { c.endPass(true) })
	r.finishReader()
}

// endPass completes a pass over the backlog. The offsets that have not arrived count as lost.
func (c *cursor) endPass(isLast bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if isLast {
		c.due = uint64(c.end - c.begin)
		return
	}
	c.backlog.Untracked = c.backlog.Lost(uint64(c.end-c.begin), nil)
	c.backlog.Next = 0
	c.backlog.Holes = nil
}

// arrive checks and counts a message that a consumer has received.
//
// hot: 0 allocs while the broker keeps the order
func (w *worker) arrive(c *conn, m *arrival, now int64) {
	cursors, counts := c.consumer.cursors, &c.consumer.counts
	s, isStamped, isIntact := requests.StampOf(m.body)
	// Every body in the generator's own topics has a stamp, if it is long enough for that.
	lacksStamp := !isStamped && len(m.body) >= requests.StampBytes && w.run.opts.Consumes != ConsumeArriving &&
		IsBenchTopic(w.run.opts.Topic)
	isFirst := false
	switch {
	case m.isRetry:
		counts.duplicates++
	case m.queue < 0 || m.queue >= len(cursors) || cursors[m.queue] == nil:
		counts.corrupt++
	case w.run.opts.Consumes != ConsumeArriving:
		isFirst = w.arriveFromBacklog(c, m, now)
	case isStamped && isIntact && s.Run == w.run.id && int(s.Stream) < w.run.streams():
		isFirst = w.arriveFromRun(c, m.queue, s, now)
	case !isStamped || isIntact:
		counts.foreign++
		w.cur.Foreign++
	}
	if m.isCorrupt || lacksStamp || (isStamped && !isIntact) {
		counts.corrupt++
	} else if isFirst {
		counts.messages++
		w.cur.Received++
		w.cur.ReceivedBytes += uint64(m.bytes)
	}
}

// arriveFromBacklog checks a message by its offset, and reports whether the message is new.
func (w *worker) arriveFromBacklog(c *conn, m *arrival, now int64) (isFirst bool) {
	cursor, g := c.consumer.cursors[m.queue], c.consumer.group
	switch {
	case m.offset >= cursor.end:
		c.consumer.counts.foreign++
		return false
	case m.offset < cursor.begin:
		c.consumer.counts.duplicates++
		return false
	}
	cursor.mu.Lock()
	isFirst = cursor.backlog.Observe(uint64(m.offset - cursor.begin))
	cursor.mu.Unlock()
	if isFirst && w.run.opts.Pops() {
		g.lastArrivalNs.Store(now)
		if g.unread.Add(-1) == 0 {
			w.run.endPopPass(g)
		}
	}
	return isFirst
}

// arriveFromRun checks a message by its stamp, and reports whether the message is new.
func (w *worker) arriveFromRun(c *conn, queue int, s requests.Stamp, now int64) (isFirst bool) {
	r := w.run
	if r.opts.Protocol == workload.ProtocolGRPC {
		// The server has chosen the queue, so the producer has numbered all the messages of a topic
		// as if they went to its first queue.
		queue %= len(c.target.topics)
	}
	cursor := c.consumer.cursors[queue]
	cursor.mu.Lock()
	for int(s.Stream) >= len(cursor.streams) {
		cursor.streams = append(cursor.streams, measure.Sequence{Wanted: r.opts.SelectionOf(queue, uint32(len(cursor.streams)))})
	}
	isFirst = cursor.streams[s.Stream].Observe(s.Sequence)
	cursor.mu.Unlock()
	if !isFirst {
		return false
	}
	w.owed--
	w.lastArrivalNs = now
	if r.measures(s.IntendedNs) && !c.consumer.group.lags && !r.isDelayed(s.Stream) {
		dueNs := s.IntendedNs + int64(r.opts.Delay)
		w.cur.Record(w.cur.Delivery, now-dueNs)
		w.slow.Add(measure.Span{FromNs: dueNs, ToNs: now})
	}
	return true
}

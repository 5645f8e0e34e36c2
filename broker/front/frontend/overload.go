package frontend

import (
	"sync"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

// Slowing the cause of an overload
//
// Flush, dispatch and replication each have a backlog that is acceptable. The load is the largest
// ratio of a backlog to that. The heaviest sender is left unread while the load is above 1, one
// that has sent half as much while it is above 2, and so on. So the heaviest keep the backlog near
// its target, and a small sender notices nothing. As they are slowed they lose weight, until all
// who want more get the same.

// load is the state of the stage that is furthest behind.
type load struct {
	ratio float64
	stage netio.SlowedBy
}

func (o *load) include(stage netio.SlowedBy, backlog, acceptable int64) {
	if ratio := float64(backlog) / float64(acceptable); ratio > o.ratio {
		*o = load{ratio, stage}
	}
}

// hot: 0 allocs, atomic loads only unless a stage is behind.
func (l *Loop) load() (o load) {
	e := l.server.o.Engine
	cfg := l.server.o.Config.Get()
	unflushed, _ := e.Unflushed()
	o.include(netio.SlowedByFlush, unflushed, max(e.TailBytes(), 1))
	if l.keepsSyncsShort() {
		o.include(netio.SlowedByFlush, unflushed, e.PromptBytes())
	}
	o.include(netio.SlowedByDispatch, e.DispatchLag(), min(dispatchBacklogBytes, cfg.DispatchLagMaxBytes/4))
	o.include(netio.SlowedByDispatch, e.DispatchBacklog(), cfg.DispatchLagMaxMs/4)
	stage, backlog := l.gate.backlog()
	o.include(stage, backlog, gateBacklogBytes)
	return o
}

// keepsSyncsShort reports whether a small application waits for the same syncs as all other
// senders.
func (l *Loop) keepsSyncsShort() bool {
	return l.server.o.Engine.SyncFlush() && l.Net.HasSparseSender()
}

// backlog returns the log between the oldest and the newest send that wait. It is 0 while the gate
// moves quickly, since a fast disk or a distant slave needs much in flight.
func (q *gateQueue) backlog() (stage netio.SlowedBy, bytes int64) {
	if q.len() == 0 {
		return "", 0
	}
	oldest := &q.sends[q.head]
	bytes = int64(q.sends[len(q.sends)-1].end - oldest.end)
	switch {
	case bytes == 0 || time.Duration(message.SteadyNanos(time.Now())-oldest.since) < gateWaitMax:
		return "", 0
	case q.loop.server.gate.Replicated() < oldest.end:
		return netio.SlowedByReplica, bytes
	}
	return netio.SlowedByFlush, bytes
}

// senders has the bytes that were lately appended under load, on all loops. They halve every
// second.
type senders struct {
	mu             sync.Mutex // a leaf lock
	byUser         recentBytes[account.ID]
	byTopic        recentBytes[*topics.Topic]
	byConn         recentBytes[netio.ConnRef]
	heaviestOfUser recentBytes[account.ID] // the bytes of each user's heaviest sender
	heaviestUser   int64
	second         message.Millis
}

type recentBytes[K comparable] map[K]int64

func (r *recentBytes[K]) add(key K, n int64) int64 {
	if *r == nil {
		*r = recentBytes[K]{}
	}
	(*r)[key] += n
	return (*r)[key]
}

func (r recentBytes[K]) halve(times message.Millis) {
	for key := range r {
		r[key] >>= times
		if r[key] < 1<<10 {
			delete(r, key)
		}
	}
}

// add counts n bytes that c has sent to a topic. It returns the sender's weight as a fraction of
// the heaviest's, or 0 if it sends too little for a pause to change anything.
//
// A bulk job can spread over many connections or many topics, and is still heavy by the other. A
// sender is compared with the heaviest sender of its own user, and that user with the heaviest
// user. So a user that spreads over both is heavy in any case, and a small application that shares
// its user with a job weighs as little as it would without access control.
//
// hot: allocates only while the tables grow.
func (s *senders) add(c *netio.Conn, topic *topics.Topic, n int64) float64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if second := message.SteadyNow() / 1000; second > s.second {
		passed := second - s.second
		s.second = second
		s.heaviestUser >>= passed
		s.heaviestOfUser.halve(passed)
		s.byUser.halve(passed)
		s.byTopic.halve(passed)
		s.byConn.halve(passed)
	}

	user := c.Account().Class()
	ofUser := s.byUser.add(user, n)
	own := max(s.byConn.add(c.Ref, n), s.byTopic.add(topic, n))
	// The topic's bytes may come from another user, so count no more than this user has sent in
	// total.
	own = min(own, ofUser)
	heaviest := s.heaviestOfUser.add(user, max(own-s.heaviestOfUser[user], 0))
	s.heaviestUser = max(s.heaviestUser, ofUser)

	// A connection that sends little is normally not slowed. But many such connections of one user
	// can add up to a heavy load, so they are slowed if there is another user to protect.
	hasNeighbours := len(s.byUser) > 1
	if ofUser < senderBytesMin || (own < senderBytesMin && !hasNeighbours) {
		return 0
	}
	return float64(own) / float64(max(heaviest, 1)) * float64(ofUser) / float64(s.heaviestUser)
}

// slowedSender is the state of a connection that is left unread for overload.
type slowedSender struct {
	element linked.Element[*Conn] // in slowedSenders.conns
	weight  float64               // see senders.add
	since   message.Millis
	// isOverdue means that the connection's last pause ended because it had lasted slowedMax, and
	// not because the load fell.
	isOverdue bool
	// owedBytes is how much of the input that had piled up during an overdue pause is still unread.
	// The connection is not paused again until that input is read. With only one read in each
	// slowedMax, the requests at the back would time out, and be stored twice when the client
	// retries.
	owedBytes int64
}

// slowedSenders are those of one loop, in the order in which they were stopped.
type slowedSenders struct {
	loop  *Loop
	conns linked.List[*Conn]
	check Deadline
}

// weighSends follows the commit of the batch, and stops reading from its heavy senders.
//
// hot: 0 allocs and no lock while all stages keep up.
func (l *Loop) weighSends() {
	o := l.load()
	if o.ratio < weighedLoadMin {
		return
	}
	var bytes int64
	for i := range l.sends {
		send := &l.sends[i]
		topic := l.Batch.Topic(send.first)
		next := batchedSend{first: l.Batch.Len()}
		if i+1 < len(l.sends) {
			next = l.sends[i+1]
		}
		bytes += l.Batch.StoredBytes(send.first, next.first)
		if next.conn == send.conn && l.Batch.Topic(next.first) == topic {
			continue
		}
		weight := l.server.senders.add(send.conn.Net, topic, bytes)
		send.conn.slowed.owedBytes -= bytes
		if o.ratio*weight >= 1 && (send.conn.slowed.owedBytes <= 0 || l.awaitsDisk(o, weight)) {
			l.slowed.stop(send.conn, weight, o.stage)
		}
		bytes = 0
	}
}

func (s *slowedSenders) stop(c *Conn, weight float64, stage netio.SlowedBy) {
	if c.closed || c.slowed.element.InList() {
		return
	}
	c.slowed.element.Value = c
	c.slowed.weight = weight
	c.slowed.since = message.SteadyNow()
	s.conns.PushBack(&c.slowed.element)
	c.Net.StopReading(stage)
	if !s.check.Scheduled() {
		s.loop.Schedule(&s.check, message.SteadyAfter(slowedCheckInterval), s)
	}
}

// RunOnLoop resumes a few senders. Each then gets a whole read before it can be stopped again, so
// hundreds at once would overshoot by more than the acceptable backlog.
// Short syncs have room for only one such read.
func (s *slowedSenders) RunOnLoop() {
	o := s.loop.load()
	atOnce := resumedAtOnceMax
	if s.loop.keepsSyncsShort() {
		atOnce = 1
	}
	now := message.SteadyNow()
	for e, resumed := s.conns.Front(), 0; e != nil && resumed < atOnce; {
		c := e.Value
		e = e.Next()
		isOverloaded := o.ratio*c.slowed.weight >= 1
		if !isOverloaded || (now-c.slowed.since >= slowedMax && !s.loop.awaitsDisk(o, c.slowed.weight)) {
			c.slowed.isOverdue = isOverloaded
			if isOverloaded {
				c.slowed.owedBytes = int64(c.Net.Unread())
			}
			c.resumeSends()
			resumed++
		}
	}
	if s.conns.Len() > 0 && !s.check.Scheduled() {
		s.loop.Schedule(&s.check, message.SteadyAfter(slowedCheckInterval), s)
	}
}

// awaitsDisk reports whether a sender of that weight stays unread even after slowedMax. The disk is
// far behind but works, so a longer wait serves the sender, while reading on would end in a
// rejection.
func (l *Loop) awaitsDisk(o load, weight float64) bool {
	isFarBehind := (o.stage == netio.SlowedByFlush && o.ratio*weight >= rejectedLoad) || l.exceedsTail(weight)
	return isFarBehind && !l.diskHangs()
}

// exceedsTail reports whether so much is unsynced that a sender of that weight must add no more.
func (l *Loop) exceedsTail(weight float64) bool {
	e := l.server.o.Engine
	unflushed, limit := e.Unflushed()
	return float64(unflushed)*weight > float64(min(rejectedLoad*e.TailBytes(), limit/4*3))
}

func (l *Loop) diskHangs() bool { return l.server.o.Engine.DiskSilence() >= diskHangMin }

// resumeIfRoom follows each append and each sync. Without it, the disk would be idle until the next
// check.
//
// hot: one comparison unless senders are slowed.
func (s *slowedSenders) resumeIfRoom() {
	if s.conns.Len() > 0 && s.loop.keepsSyncsShort() && s.loop.load().ratio < 1 {
		s.RunOnLoop()
	}
}

func (c *Conn) resumeSends() {
	if c.slowed.element.Remove() {
		c.Net.ResumeReading()
	}
}

var errDiskBehind = wire.Busy(wire.CauseUnflushed,
	"[OVERLOAD]the disk is too far behind, and this client is among those that send most; start flow control for a while")

// outrunsDisk reports whether a send of c is to be rejected. While the disk hangs, no connection is
// left unread for longer than slowedMax, so that its client can turn to another broker.
//
// hot: one comparison unless c is overdue.
func (c *Conn) outrunsDisk() bool {
	if !c.slowed.isOverdue {
		return false
	}
	if unflushed, limit := c.Loop.server.o.Engine.Unflushed(); unflushed > limit {
		// Above this limit the broker rejects all sends anyway, with an error that names the
		// setting. Let the client see that error.
		return false
	}
	c.slowed.isOverdue = c.Loop.exceedsTail(c.slowed.weight) && c.Loop.diskHangs()
	return c.slowed.isOverdue
}

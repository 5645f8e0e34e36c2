package frontend

import (
	"peregrine/broker/produce"
	"peregrine/broker/tables/clients"
	"peregrine/flush"
	"peregrine/internal/buffer"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/netio"
	"peregrine/wire"
)

// Task is work for an event loop.
type Task interface{ RunOnLoop() }

// TaskFunc is a Task for work that is too rare for an allocation to matter.
type TaskFunc func()

// RunOnLoop calls f.
func (f TaskFunc) RunOnLoop() { f() }

// Loop is the state of one event loop. Only that loop may use it, except for Index and Post.
type Loop struct {
	Index int
	Net   *netio.Loop
	// Batch has the sends of this iteration, of all protocols. A request calls BeginSend, adds its
	// messages, and calls Conn.EndSend. It is nil without a broker.
	Batch *produce.Batch

	server   *Server
	conns    linked.List[*Conn]
	atEnd    []func()
	sends    []batchedSend
	appended int // records of this iteration that dispatch has not been told about

	// unsynced is the end of the log after the loop's last sends, while the loop has to see to
	// their sync, and otherwise 0. syncDueAt is when it must next do so, by stagetime.Now; see
	// syncLog.
	unsynced  message.PhyOffset
	syncDueAt int64

	endsDiskWaits bool // see EndDiskWaits

	gate        gateQueue
	freeDelayed buffer.Spares[delayedResponse]
	slowed      slowedSenders
	acks        ackBatch
	deadlines   deadlines

	appendTime stagetime.Stage // per batch: lock wait, copies and page faults

	remoting, grpc latencies
	unwritten      []unwritten
	usualDelivery  stalls.Usual
}

// batchedSend is a request whose messages are in the batch, from the result first on.
type batchedSend struct {
	ReplyTo
	conn  *Conn
	first int
}

func newLoop(s *Server, index int) *Loop {
	l := &Loop{Index: index, server: s, Net: s.net.Loop(index)}
	l.deadlines.loop = l
	l.gate.loop = l
	l.slowed.loop = l
	if s.o.Produce != nil {
		l.Batch = s.o.Produce.NewBatch()
		l.Batch.OnLoop = true
	}
	return l
}

// AtIterationEnd makes each iteration call f, after its sends and acks and before its output is
// written. Call it before Server.Start.
func (l *Loop) AtIterationEnd(f func()) { l.atEnd = append(l.atEnd, f) }

// Post runs t on the loop, which must have had a connection. Any goroutine may call it. The mailbox
// always accepts a task, so the caller must bound their number. A task that writes to a connection
// must call its Attach. It returns false if the server has stopped.
//
// hot: 0 allocs if t is a pointer; no system call if the loop is at work.
func (l *Loop) Post(t Task) bool {
	return l.server.net.Post(l.Index, netio.Mail{Kind: netio.MailRerun, Pos: l.server.id, Held: t})
}

// Conns iterates over the open connections of the loop, of all protocols. They may close meanwhile.
func (l *Loop) Conns(yield func(*Conn) bool) {
	for _, c := range l.conns.Values() {
		if !c.closed && !yield(c) {
			return
		}
	}
}

var errGateFull = wire.Busy(wire.CausePendingAcks,
	"[OVERLOAD]too many sends wait for the disk or a slave, start flow control for a while (memory limit)")

// BeginSend makes room in Batch for the messages of one request, and returns the index that the
// result of its first will have. The error is the response.
//
// hot: 0 allocs.
func (c *Conn) BeginSend() (first int, err *wire.Error) {
	l := c.Loop
	if l.Batch.Records() >= batchRecordsMax {
		l.commitSends()
	}
	if id := c.Net.Account(); l.gate.full(id) {
		return 0, ForAccount(errGateFull, id)
	}
	if c.outrunsDisk() {
		return 0, errDiskBehind
	}
	return l.Batch.Len(), nil
}

// EndSend names the request whose messages Batch has accepted since BeginSend returned first.
// Handler.Committed follows in this iteration.
//
// hot: 0 allocs once the list has grown.
func (c *Conn) EndSend(r ReplyTo, first int) {
	c.Loop.sends = append(c.Loop.sends, batchedSend{r, c, first})
}

// commitSends appends the batch. Each response is written now or queued for the gate.
//
// hot: 0 allocs, one acquisition of the append lock.
func (l *Loop) commitSends() {
	// After a panic in a handler, the next iteration must not append the same records again.
	defer l.resetSends()

	if len(l.sends) > 0 && l.Batch.Records() <= smallSendRecords {
		l.sends[0].conn.Net.NoteSmallSend()
	}
	l.appended += l.Batch.Records()
	appended, took := l.Batch.Commit()
	if l.unsynced == 0 {
		l.syncDueAt = stagetime.Now() + int64(syncDelayMax)
	}
	l.unsynced = l.server.o.Store.Wrote()
	l.appendTime.Took(took, 1)
	l.gate.appended = appended
	queued := l.gate.len()
	for i := range l.sends {
		send := &l.sends[i]
		send.Began = l.Net.Arrival(i, len(l.sends))
		send.conn.Net.Touch()
		send.conn.handler.Committed(send.ReplyTo, send.first)
	}

	// Check the gate once more. It may have advanced or failed before the responses were queued,
	// and then postAcked saw no waiting response and did not wake this loop. The loop publishes its
	// queue and then reads the gate, and the gate does the reverse, so at least one of them sees
	// the other.
	if l.gate.len() > queued {
		l.gate.release()
	}
	l.weighSends()
	l.slowed.resumeIfRoom()
}

func (l *Loop) resetSends() {
	l.Batch.Reset()
	clear(l.sends)
	l.sends = l.sends[:0]
}

// NoteAppend makes this iteration dispatch a record that the loop has appended outside Batch.
func (l *Loop) NoteAppend() { l.appended++ }

// dispatch makes the records of this iteration visible. If the loop does that itself, the pulls and
// pops that they wake are in the mailbox, which netio drains before it reads or sleeps again.
//
// hot: 0 allocs.
func (l *Loop) dispatch() {
	records := l.appended
	l.appended = 0
	isLoaded := records > inlineRecordsMax || l.Net.IsBusy()
	if isLoaded && !l.Net.FavoursLatency() {
		l.server.o.Engine.DispatchStream() // under load, a second core is faster
		return
	}
	l.server.o.Engine.DispatchInline()
}

// syncLog starts or finishes the sync of the loop's sends. A send that has already arrived on
// another connection should share that sync, so the loop first takes its other turns, for up to
// syncDelayMax.
//
// hot: 0 allocs.
func (l *Loop) syncLog() {
	if l.server.o.Engine.SyncFlush() && stagetime.Now() < l.syncDueAt && l.Net.HasMoreTurns() {
		return
	}
	eventFD, hasEventFD := l.Net.EventFD()
	if !hasEventFD {
		eventFD = flush.NoEventFD
	}
	if !l.server.gate.SyncOnLoop(l.unsynced, eventFD) {
		l.unsynced = 0
	}
}

// Open begins to serve a connection, whose addresses are final. Conn.Close ends that.
func (l *Loop) Open(nc *netio.Conn, client Client) *Conn {
	c := &Conn{Client: client, Net: nc, Loop: l, ID: clients.NewConnID(), Host: message.HostOf(nc.Remote)}
	c.held.Pool = l.server.held
	c.held.Holder = (*heldReaders)(c)
	c.waiting.Pool = l.server.waiting
	c.handler = l.server.protocols[client.Port].Open(c)
	c.element.Value = c
	l.conns.PushBack(&c.element)
	return c
}

// IterationEnd appends what the iteration has collected; see netio.Handler.
//
// hot: 0 allocs.
func (l *Loop) IterationEnd() {
	// Repeat until nothing is left. Writing a response can let a protocol continue with input that
	// it has held back, and that input can add new sends and acks.
	for len(l.sends) > 0 || len(l.acks.requests) > 0 {
		if len(l.sends) > 0 {
			l.commitSends()
		}
		l.commitAcks()
	}
	for _, f := range l.atEnd {
		f()
	}
}

// IterationWritten syncs and dispatches. It runs after the responses are written, so that no
// producer waits for dispatch.
//
// hot: 0 allocs.
func (l *Loop) IterationWritten() {
	l.timeWritten()
	if l.unsynced != 0 {
		l.syncLog()
	}
	if l.appended > 0 {
		l.dispatch()
	}
}

// Mail handles an event posted by another goroutine, a timer or the loop itself.
func (l *Loop) Mail(m netio.Mail) {
	switch {
	case m.Kind == netio.MailFlushed:
		l.gate.release()
		l.slowed.resumeIfRoom()
	case m.Pos == l.server.id:
		// Only mail for this Server runs. The loops outlive a Server, so a timer of an earlier
		// Server can still post a task, and that task would use a closed store.
		// Looking up the connection attaches its output buffer, so that the task can write to it.
		l.Net.Conn(m.Ref)
		m.Held.(Task).RunOnLoop()
	}
}

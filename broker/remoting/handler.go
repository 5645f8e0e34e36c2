package remoting

import (
	"peregrine/broker/clients"
	"peregrine/broker/produce"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

// role selects the requests that a listener serves.
type role uint8

const (
	roleBroker role = iota // all broker requests
	roleFast               // the VIP port: no pulls or pops
	roleNamesrv
)

// lane returns the lane for most of the role's requests.
func (r role) lane() lane {
	if r == roleNamesrv {
		return laneNamesrv
	}
	return laneBroker
}

// handler implements netio.Handler. Its methods run on event loops.
type handler struct{ *Server }

func (h handler) Opened(c *netio.Conn) {
	c.State = &connState{id: clients.NewConnID(), host: message.HostOf(c.Remote)}
}

// Frame serves one request: sends and pulls here, everything else on a control worker.
//
// hot: 0 allocs for sends and hot pulls.
func (h handler) Frame(c *netio.Conn, frame []byte) {
	s, ls := h.Server, c.Loop().State.(*loopState)
	cmd := &ls.command
	if len(frame) > retainedFrameMax {
		ls.large = true
	}
	if err := ls.decoder.Decode(frame, cmd); err != nil {
		ls.count[countUndecodable]++
		s.logger.Warn("connection closed: its request cannot be decoded", "remote", c.Source, "err", err)
		c.CloseAfterIteration(err)
		return
	}
	if cmd.IsResponse() {
		if s.relay.HasPending() {
			s.control.submit(ls, c, cmd, frame)
		}
		return
	}
	if role := s.roles[c.Listener]; role != roleNamesrv {
		switch wire.RequestCode(cmd.Code) {
		case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage:
			if s.access == nil || s.admit(ls, c, cmd) {
				s.send(ls, c, cmd, frame)
			}
			return
		case wire.RequestPullMessage, wire.RequestLitePullMessage:
			if role == roleBroker {
				if s.access == nil || s.admit(ls, c, cmd) {
					s.pull(ls, c, cmd)
				}
				return
			}
		}
	}
	s.control.submit(ls, c, cmd, frame)
}

// IterationEnd appends the sends collected during the loop iteration.
//
// hot: 0 allocs, one acquisition of the append lock.
func (h handler) IterationEnd(l *netio.Loop) {
	ls := l.State.(*loopState)
	if len(ls.senders) > 0 {
		h.commitSends(ls)
	}
	if ls.large {
		ls.large = false
		ls.decoder.Release()
		ls.command = wire.Command{}
		ls.pullHeader = wire.PullMessageHeader{}
		ls.codec.request = produce.Request{}
		ls.codec.header = wire.SendMessageHeader{}
		ls.codec.response.TransactionID = nil
	}
	ls.publish()
}

// IterationWritten wakes the dispatcher. It runs after the responses are written, so none waits for
// the system call.
//
// hot: 0 allocs, one atomic load while the dispatcher is awake.
func (h handler) IterationWritten(l *netio.Loop) {
	if ls := l.State.(*loopState); ls.appended > 0 {
		ls.wakeDispatcher(h.Server)
	}
}

// Mail handles an event posted by another goroutine or a timer.
func (h handler) Mail(l *netio.Loop, m netio.Mail) {
	ls := l.State.(*loopState)
	switch m.Kind {
	case netio.MailFlushed:
		ls.releaseAcks(h.Server)
	case netio.MailRerun:
		switch held := m.Held.(type) {
		case *heldPull:
			ls.wakeHeld(h.Server, held)
		case *dispatchWaker:
			ls.wakeDispatcherNow(h.Server)
		case *ackQueue:
			ls.expireAcks(h.Server)
		case *holds:
			ls.runDueHolds(h.Server)
		case *coldPull:
			if c := l.Conn(m.Ref); c != nil {
				h.cold.finished(ls, c, held)
			}
		case *controlQueue:
			if c := l.Conn(m.Ref); c != nil {
				c.State.(*connState).controlPaused = true
				h.control.resume(c)
			}
		case popTurn:
			if c := l.Conn(m.Ref); c != nil {
				c.State.(*connState).popsPaused = true
				h.control.resume(c)
			}
		case *closeRequest:
			if c := l.Conn(m.Ref); c != nil {
				c.CloseAfterIteration(held.reason)
			}
		}
	case netio.MailDrained:
		if c := l.Conn(m.Ref); c != nil {
			h.control.resume(c)
			ls.runDeferred(h.Server, c)
		}
	}
}

func (h handler) Closed(c *netio.Conn, _ error) {
	ls := c.Loop().State.(*loopState)
	if state, ok := c.State.(*connState); ok {
		ls.dropHolds(h.Server, state)
		h.control.connClosed(state.control)
	}
}

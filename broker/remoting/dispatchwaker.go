package remoting

import "peregrine/netio"

// dispatchWaker lets a loop's iterations share one wake-up of the dispatcher. An iteration reads
// one connection, so many clients with one send in flight would otherwise cause a thread switch per
// message.
//
// The loop posts the wake-up to its own mailbox, which it drains after the connections that are
// ready now. That costs two system calls, so a loop on which it gains nothing rarely tries.
type dispatchWaker struct {
	sharing int // iterations that wait for the posted wake-up
	direct  int // iterations until the next try
}

// wakeDispatcher makes sure that the dispatcher will see the sends of this iteration.
//
// hot: 0 allocs.
func (ls *loopState) wakeDispatcher(s *Server) {
	w, sends := &ls.waker, ls.appended
	ls.appended = 0
	switch {
	case sends >= sharedWakeSendsMax || !s.gate.Immediate():
	case w.sharing > 0:
		w.sharing++
		return
	case w.direct > 0:
		w.direct--
	case s.net.Post(ls.loop.Index, netio.Mail{Kind: netio.MailRerun, Held: w}):
		w.sharing = 1
		return
	}
	s.engine.WakeDispatcher()
}

// wakeDispatcherNow handles the mail that wakeDispatcher has posted.
func (ls *loopState) wakeDispatcherNow(s *Server) {
	w := &ls.waker
	if w.sharing == 1 {
		w.direct = directWakes
	}
	w.sharing = 0
	s.engine.WakeDispatcher()
}

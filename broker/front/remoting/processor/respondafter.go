package processor

import "peregrine/wire"

// syncWaitersMax bounds the requests that wait for a sync or for replicas without a worker.
const syncWaitersMax = 1024

// respondAfter responds with the result of wait, which blocks until the records of a request may be
// acknowledged. wait must not use r, whose command is only borrowed.
//
// The jobs of a connection run one after another. If the worker waited, each request would need a
// sync of its own, and would delay the heartbeats and offsets behind it. So the worker waits only
// when too many requests are waiting already.
func (s *service) respondAfter(r *Request, wait func() wire.Reply) wire.Reply {
	cfg := s.Config.Get()
	blocks := cfg.SyncFlushed() || cfg.WaitsForAllReplicas() || cfg.SlaveAcks() > 0
	owner := r.Access.Account()
	if !blocks || !s.syncWaiters.Take(owner, 1) {
		return wait()
	}
	later := r.Later()
	go func() {
		defer s.syncWaiters.Add(owner, -1)
		defer s.recoverPending(later)
		later(wait())
	}()
	return Pending
}

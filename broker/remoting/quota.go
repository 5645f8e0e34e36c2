package remoting

import (
	"time"

	"peregrine/broker/fetch"
	"peregrine/broker/quota"
	"peregrine/internal/message"
)

// passesQuota reports whether a pull may read now. Otherwise it is held until it may, or has been
// rejected. An empty response would make a client that does not poll think that it is at the end.
//
// hot: 0 allocs once the free list has grown.
func (c *conn) passesQuota(r *pullRequest) bool {
	if !r.MayFind() {
		return true
	}
	meters := c.server.quotas.Find(quota.Consume, r.Account, r.Topic())
	if !meters.IsLimited() {
		return true
	}
	now := message.SteadyNow()
	wait, err := meters.Await(&r.turn, time.Duration(r.deadline()-now)*time.Millisecond)
	switch {
	case err != nil:
		c.rejectPull(r, err)
	case wait == 0:
		r.Count, r.QuotaBytes = meters.Clamp(r.Count)
		return true
	case !c.makeRoom(r.cost()):
		c.rejectPull(r, errHoldsFull)
	default:
		p := c.newHeldPull(r)
		p.throttled = true
		p.until = now + message.Millis(wait.Milliseconds()) + 1
		c.parked.PushBack(&p.element)
		c.keep(p)
	}
	return false
}

// isOverQuota is for a pull that has queued for a cold reader. Those before it had not been charged
// when it passed the quota.
func (s *Server) isOverQuota(r *pullRequest) bool {
	meters := s.quotas.Find(quota.Consume, r.Account, r.Topic())
	return meters.Delay() > 0 && r.MayFind()
}

// delivered counts the result of a pull.
//
// hot: 0 allocs.
func (s *Server) delivered(r *pullRequest, res *fetch.Result) {
	s.fetch.Delivered(&r.Request, res)
	if res.Messages > 0 && s.quotas.Version() != 0 {
		meters := s.quotas.Find(quota.Consume, r.Account, r.Topic())
		meters.Charge(res.Messages, res.Bytes)
	}
}

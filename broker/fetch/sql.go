package fetch

import (
	"bytes"
	"strings"
	"time"

	"peregrine/broker/filter"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// pendingPull is a pull whose SQL92 expression an event loop may not parse. It has had no effect
// yet, since the expression may be invalid.
type pendingPull struct {
	header wire.PullMessageHeader
	lite   bool
}

func newPendingPull(h *wire.PullMessageHeader, lite bool) *pendingPull {
	// The header points into the connection's buffer. What accept needs is copied, and the rest is
	// dropped so that no slice of that buffer survives.
	p := &pendingPull{*h, lite}
	p.header.ConsumerGroup = bytes.Clone(h.ConsumerGroup)
	p.header.Topic = bytes.Clone(h.Topic)
	p.header.BrokerName = nil
	p.header.Subscription = nil
	p.header.ExpressionType = nil
	if h.SysFlag&wire.PullSysFlagSubscription != 0 {
		p.header.Subscription = bytes.Clone(h.Subscription)
		p.header.ExpressionType = bytes.Clone(h.ExpressionType)
	}
	return p
}

// IsSQL reports whether r has an SQL92 filter.
func (r *Request) IsSQL() bool { return r.filter.IsSQL() }

// Prepare parses the SQL92 expression of r, if it has one, and does what Accept has left undone.
// Its results are those of Accept. It must not run on an event loop.
func (s *Service) Prepare(r *Request) (forbidden int32, err *wire.Error) {
	if p := r.pending; p != nil {
		return s.accept(&p.header, p.lite, store.Blocking, r)
	}
	return 0, r.parseFilter() // Revalidate may have replaced it
}

func (r *Request) parseFilter() *wire.Error {
	err := r.filter.Parse()
	if err != nil && !r.inline {
		// The expression came from a heartbeat. Apache RocketMQ parses it at the heartbeat, so its
		// pull only finds that the filter is missing. Use the same response code.
		return wire.NewError(wire.ResponseFilterDataNotExist, err.Remark)
	}
	return err
}

// Skip reports whether a scan has reached the end of the queue without a match. If so, r now starts
// there and may wait for that long. If nothing arrives, its result is still StatusNoMatchedMessage.
func (r *Request) Skip(res *Result, wait time.Duration) bool {
	if res.Status != StatusNoMatchedMessage || res.Next < res.Max {
		return false
	}
	r.Offset = res.Next
	r.Suspend = wait
	r.skipped = true
	return true
}

// viewSelected reads the message at offset into res.current, and leaves its Record nil if the SQL92
// filter of r rejects it. The body of a rejected message is neither read nor checked.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) viewSelected(r *Request, offset message.QueueOffset, u store.Unit, res *Result) error {
	m := &res.current
	if err := res.views.Message(r.queue, offset, u, m); err != nil {
		return err
	}
	isOnLoop := res.views.Mode == store.NonBlocking
	if !isOnLoop {
		res.work += max(len(m.Record), readWork)
	}
	f := s.filterFor(r, m.View.Properties)
	if f == nil {
		return m.Load()
	}
	if !f.Parsed() { // one retry queue can make a pull parse the filters of many topics
		if isOnLoop {
			return store.ErrWouldBlock
		}
		res.work += f.Bytes() * parseWorkPerByte
	}

	res.work += f.Cost(len(m.View.Properties))
	if isOnLoop && res.work > filter.LoopCostMax {
		return store.ErrWouldBlock
	}
	if f.Parse() != nil || f.MatchProperties(m.View.Properties) {
		return m.Load()
	}
	m.Record = nil
	return nil
}

// filterFor returns the SQL92 filter for a record that r reads, or nil if the record passes anyway.
// As in ExpressionForRetryMessageFilter, a message in a retry topic passes unless its group has a
// valid filter for the topic that it came from.
func (s *Service) filterFor(r *Request, properties []byte) *filter.Matcher {
	if r.member != nil && r.readsOwnRetries() {
		_, matcher := retryFilter(r.member, properties)
		return matcher
	}
	name, isRetry := strings.CutPrefix(r.topic.Name(), wire.RetryPrefix)
	if !isRetry || !s.config.Load().FilterSupportRetry {
		return r.filter
	}
	group := s.clients.LookupGroup([]byte(name))
	if group == nil {
		return nil
	}
	topic, _ := message.GetProperty(properties, message.PropertyRetryTopic)
	if subscription := group.Subscription(topic); subscription != nil && subscription.IsSQL() {
		return &subscription.Matcher
	}
	return nil
}

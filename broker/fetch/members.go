package fetch

import (
	"bytes"
	"errors"

	"peregrine/broker/filter"
	"peregrine/broker/tables/groups"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Pulling members divide the queues among themselves, and each member's pulls have its own filter.
// During a deployment that changes a tag, a member would so pass over messages that only the other
// members select. Before the pull responds, package redelivery copies those messages for them.

// Passage is the part of a queue that a member's pull is about to pass.
type Passage struct {
	Account  account.ID
	Group    *groups.Group
	Queue    *store.Queue
	From, To message.QueueOffset
	Filter   *filter.Matcher // of the pull
	// Member has the member's subscriptions if Queue is a retry queue of the group.
	Member map[string]*filter.Subscription
}

// FilterOf returns the topic from which a message comes and the member's filter for it, or nil.
func (p Passage) FilterOf(v *message.View) (topic string, _ *filter.Matcher) {
	if p.Member == nil {
		return p.Queue.Topic(), p.Filter
	}
	source, matcher := retryFilter(p.Member, v.Properties)
	return string(source), matcher
}

// retryFilter returns the topic from which a retry comes and a member's filter for it, or nil. A
// client filters no retries, so a retry would reach a listener that does not expect its tag.
func retryFilter(member map[string]*filter.Subscription, properties []byte) (source []byte, _ *filter.Matcher) {
	source, _ = message.GetProperty(properties, message.PropertyRetryTopic)
	if s := member[string(source)]; s != nil {
		return source, &s.Matcher
	}
	return source, nil
}

// hot: 0 allocs.
func (r *Request) readsOwnRetries() bool {
	group, isRetry := bytes.CutPrefix(r.topic.NameBytes(), []byte(wire.RetryPrefix))
	return isRetry && bytes.Equal(group, r.group.NameBytes())
}

// selectsEach reports whether the filter looks into each message, also within a batch record.
// Otherwise the client may drop messages itself, which no other member could then get.
//
// hot: 0 allocs.
func (r *Request) selectsEach() bool { return r.filter.IsSQL() || r.member != nil }

// differingMember returns the subscriptions of the member that pulls, or nil unless it could take
// messages from other members. A tool that looks at messages is no member, and moves no offset.
//
// hot: 0 allocs.
func (s *Service) differingMember(r *Request) map[string]*filter.Subscription {
	if r.footprint.noPosition || (r.filter.All() && !r.readsOwnRetries()) {
		return nil
	}
	online := s.clients.LookupGroup(r.group.NameBytes())
	if online == nil || !online.MayDiffer() || online.Broadcasting() {
		return nil
	}
	member, _ := online.InterestOf(r.Conn)
	return member.Subscriptions
}

// ErrNeedsMaster is what Options.HandOver returns on a slave, which cannot store a copy.
var ErrNeedsMaster = errors.New("fetch: only a master can keep a message for another member")

// hasPassedOver reports whether a scan has left out messages that have not been handed over.
//
// hot: 0 allocs.
func (res *Result) hasPassedOver(r *Request) bool {
	hasRead := res.Status == StatusFound || res.Status == StatusNoMatchedMessage
	return r.member != nil && hasRead && int(res.Next-r.Offset) > res.Messages && res.Next > r.handedTo
}

// keepForOthers completes a scan that has passed over messages. It may shorten the result.
func (s *Service) keepForOthers(r *Request, mode store.ReadMode, res *Result) error {
	if mode == store.NonBlocking {
		return store.ErrWouldBlock
	}

	// The views must not be held while the copies wait for their sync, so the queue is read again.
	passage := Passage{Account: r.Account, Group: r.group, Queue: r.queue, From: max(r.Offset, r.handedTo), To: res.Next, Filter: r.filter}
	if r.readsOwnRetries() {
		passage.Member = r.member
	}
	res.Release()
	end, err := s.handOver(passage)
	switch {
	case end > r.Offset:
		r.handedTo = end
		return s.scan(r, mode, res)
	case err == ErrNeedsMaster:
		return s.referToMaster(r, res)
	}
	return err
}

// referToMaster sends the consumer to the master. While that is down, the consumer comes back at
// once, and only an error makes it pause.
func (s *Service) referToMaster(r *Request, res *Result) error {
	if s.pulled.WasAskedAgain(r.group.NameBytes(), r.topic.NameBytes(), r.id, r.Offset) {
		return wire.NewError(wire.ResponseSystemError, "the group's members have different filters, so this queue waits for the master")
	}
	r.AskAgain(res)
	return nil
}

// noteRetryPull tells package redelivery through which queue it can reach a member.
//
// hot: 0 allocs.
func (s *Service) noteRetryPull(r *Request) {
	if !r.readsOwnRetries() {
		return
	}
	if online := s.clients.LookupGroup(r.group.NameBytes()); online != nil && online.MayDiffer() {
		online.NoteRetryPull(r.id, r.Conn)
	}
}

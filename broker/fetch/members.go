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
}

// ErrNeedsMaster is what Options.HandOver returns on a slave, which cannot store a copy.
var ErrNeedsMaster = errors.New("fetch: only a master can keep a message for another member")

// hasPassedOver reports whether a scan has left out messages that have not been handed over.
//
// hot: 0 allocs.
func (res *Result) hasPassedOver(r *Request) bool {
	hasRead := res.Status == StatusFound || res.Status == StatusNoMatchedMessage
	return hasRead && int(res.Next-r.Offset) > res.Messages && res.Next > r.handedTo && !r.filter.All()
}

// keepForOthers completes a scan that has passed over messages. It may shorten the result.
//
// hot: 0 allocs while the members agree.
func (s *Service) keepForOthers(r *Request, mode store.ReadMode, res *Result) error {
	online := s.clients.LookupGroup(r.group.NameBytes())
	if online == nil || !online.IsDivided() || online.Broadcasting() || r.footprint.noPosition {
		return nil
	}
	if _, isMember := online.InterestOf(r.Conn); !isMember {
		return nil // a tool that looks at messages moves no offset
	}
	if mode == store.NonBlocking {
		return store.ErrWouldBlock
	}

	// The views must not be held while the copies wait for their sync, so the queue is read again.
	passage := Passage{Account: r.Account, Group: r.group, Queue: r.queue, From: max(r.Offset, r.handedTo), To: res.Next, Filter: r.filter}
	res.Release()
	end, err := s.handOver(passage)
	switch {
	case end > r.Offset:
		r.handedTo = end
		return s.scan(r, mode, res)
	case err == ErrNeedsMaster:
		r.AskAgain(res)
		return nil
	}
	return err
}

// noteRetryPull tells package redelivery through which queue it can reach a member.
//
// hot: 0 allocs.
func (s *Service) noteRetryPull(r *Request) {
	group, isRetry := bytes.CutPrefix(r.topic.NameBytes(), []byte(wire.RetryPrefix))
	if !isRetry || !bytes.Equal(group, r.group.NameBytes()) {
		return
	}
	if online := s.clients.LookupGroup(group); online != nil && online.IsDivided() {
		online.NoteRetryPull(r.id, r.Conn)
	}
}

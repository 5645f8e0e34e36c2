package produce

import (
	"time"

	"peregrine/broker/quota"
	"peregrine/broker/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// cachedMeters are those of a batch's previous send, which the next one usually shares.
type cachedMeters struct {
	quota.Meters
	version uint64
	user    account.ID
	topic   *topics.Topic
}

// admitQuotas charges the records of a send to its user and its topic.
//
// hot: 0 allocs on success; one atomic load without quotas and policies.
func (b *Batch) admitQuotas(req *Request) (err *wire.Error) {
	send := &b.send
	send.delay = 0
	send.copyDue = 0
	version := b.s.quotas.Version()
	if version == 0 && b.s.disk == nil {
		return nil
	}
	var messages, bytes int
	for i := send.first; i < len(b.messages); i++ {
		messages += max(int(b.messages[i].Count), 1)
		bytes += b.messages[i].Size()
	}

	user := req.Access.Account()
	meters := &b.meters
	if meters.version != version || meters.user != user || meters.topic != send.topic {
		*meters = cachedMeters{b.s.quotas.Find(quota.Produce, user, send.topic.Name()), version, user, send.topic}
	}
	if req.Continues {
		send.delay = meters.Charge(messages, bytes)
	} else {
		send.delay, err = meters.Admit(messages, bytes)
	}
	if err != nil {
		return err
	}
	send.copyDue = b.copyDue()
	return b.s.admitDisk(user, bytes, send.copyDue != 0)
}

// copyDue returns when the broker will append the send's message a second time, or 0.
//
// hot: 0 allocs.
func (b *Batch) copyDue() message.Millis {
	switch props := &b.send.props; {
	case b.send.deadLetter:
		return 0
	case props.half: // most transactions end before their first check
		return b.s.store.Now() + message.Millis(b.s.settings.Load().TransactionTimeOut)
	case props.due > 0:
		return props.due
	default:
		return b.s.dueOfLevel(props.level)
	}
}

func (s *Service) dueOfLevel(level int32) message.Millis {
	if level <= 0 {
		return 0
	}
	levels := s.engine.DelayLevels()
	return levels.DueTime(min(level, levels.Max()), s.store.Now())
}

// hot: 0 allocs on success.
func (s *Service) admitDisk(user account.ID, bytes int, isCopied bool) *wire.Error {
	if isCopied {
		return s.disk.Admit(user, int64(bytes)+s.footprint(bytes))
	}
	return s.disk.Admit(user, int64(bytes))
}

// promiseCopy sets space aside for the delivery of a waiting message. That must have been stored,
// or rejected sends would take the disk from other users at no cost.
//
// hot: 0 allocs.
func (s *Service) promiseCopy(m *store.Message, due message.Millis) {
	if due != 0 {
		s.disk.Promise(s.footprint(m.Size()), due)
	}
}

// footprint returns the disk space for a record, with its unit, its index entries and its part of
// the unused end of a log file. Those add up over half a disk of promised copies.
//
// hot: 0 allocs.
func (s *Service) footprint(recordBytes int) int64 {
	const derivedBytes = 128
	n := int64(recordBytes)
	return n + n*n/max(s.store.SegmentBytes()-n, n) + derivedBytes
}

// Admit charges a record that the broker is about to Send on a user's request, with its delay level
// or 0. It returns how long the client should be slowed, or SYSTEM_BUSY.
func (s *Service) Admit(user account.ID, bytes int, level int32) (time.Duration, *wire.Error) {
	meters := s.quotas.Find(quota.Produce, user, "")
	delay, err := meters.Admit(1, bytes)
	if err != nil {
		return 0, err
	}
	return delay, s.admitDisk(user, bytes, level > 0)
}

// Delay returns how long a client of the user should be slowed after a Recall.
func (s *Service) Delay(user account.ID) time.Duration {
	meters := s.quotas.Find(quota.Produce, user, "")
	return meters.Delay()
}

// Deliverer is the Service for those who deliver delayed, timer and half messages, for whose copies
// promiseCopy has set space aside.
type Deliverer struct{ *Service }

// Append is Service.Append.
func (d Deliverer) Append(batch []store.Message) (message.PhyOffset, error) {
	end, err := d.Service.Append(batch)
	if err == nil {
		d.fulfill(batch...)
	}
	return end, err
}

// Send is Service.Send.
func (d Deliverer) Send(m *store.Message, wait bool) error {
	err := d.Service.Send(m, wait)
	if err == nil {
		d.fulfill(*m)
	}
	return err
}

func (d Deliverer) fulfill(batch ...store.Message) {
	if d.disk == nil {
		return
	}
	var bytes int64
	for i := range batch {
		if m := &batch[i]; m.Err == nil && !topics.HoldsOthers(m.Topic) {
			bytes += d.footprint(m.Size())
		}
	}
	d.disk.Fulfill(bytes)
}

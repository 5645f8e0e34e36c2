package produce

import (
	"time"

	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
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
	return b.s.disk.Admit(user, int64(bytes)+b.s.laterBytes(&b.messages[send.first]))
}

// laterBytes returns the disk space that the broker will need for copies of m, or 0 if the disk is
// not divided.
//
// hot: 0 allocs.
func (s *Service) laterBytes(m *store.Message) int64 {
	if s.disk == nil {
		return 0
	}
	switch string(m.Topic) {
	case message.ScheduleTopic, topics.HalfTopic:
		return s.store.Footprint(m.Size())
	case message.TimerTopic: // it waits in a timer file
		return s.store.Footprint(m.Size()) + int64(m.Size())
	}
	return 0
}

// Admit charges a record that the broker is about to Send on a user's request. It returns how long
// the client should be slowed, or SYSTEM_BUSY.
func (s *Service) Admit(user account.ID, m *store.Message) (time.Duration, *wire.Error) {
	meters := s.quotas.Find(quota.Produce, user, "")
	delay, err := meters.Admit(1, m.Size())
	if err != nil {
		return 0, err
	}
	later := s.laterBytes(m)
	if err := s.disk.Admit(user, int64(m.Size())+later); err != nil {
		return delay, err
	}
	s.disk.Promise(later)
	return delay, nil
}

// AdmitSendBack is Admit for the copy of a message that a consumer has failed, which only a user
// far beyond its quota or its share of the disk is refused. It sets m.Settles.
func (s *Service) AdmitSendBack(user account.ID, m *store.Message) (time.Duration, *wire.Error) {
	meters := s.quotas.Find(quota.Produce, user, "")
	delay, err := meters.AdmitSendBack(m.Size())
	if err != nil {
		return 0, err
	}
	later := s.laterBytes(m)
	if err := s.disk.AdmitCopy(user, int64(m.Size())+later); err != nil {
		return delay, err
	}
	s.disk.Promise(later)
	m.Settles = true
	if s.checkLag() != nil {
		delay = max(delay, overloadPause)
	}
	return delay, nil
}

// Delay returns how long a client of the user should be slowed after a Recall.
func (s *Service) Delay(user account.ID) time.Duration {
	meters := s.quotas.Find(quota.Produce, user, "")
	return meters.Delay()
}

// Deliverer is the Service for those who deliver delayed, timer and half messages, for whose copies
// space has been set aside.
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
			bytes += d.store.Footprint(m.Size())
		}
	}
	d.disk.Promise(-bytes)
}

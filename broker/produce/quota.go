package produce

import (
	"time"

	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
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
	if !b.s.writes.IsActive() {
		return nil
	}
	quotas := b.s.writes.Quotas
	version := quotas.Version()
	user := req.Access.Account()
	meters := &b.meters
	if meters.version != version || meters.user != user || meters.topic != send.topic {
		*meters = cachedMeters{quotas.Find(quota.Produce, user, send.topic.Name()), version, user, send.topic}
	}
	send.delay, err = b.s.writes.AdmitSend(user, &meters.Meters, b.messages[send.first:], req.Continues)
	return err
}

// Delay returns how long a client of the user should be slowed after a send-back or a Recall.
func (s *Service) Delay(user account.ID) (delay time.Duration) {
	if s.writes.IsActive() {
		meters := s.writes.Quotas.Find(quota.Produce, user, "")
		delay = meters.Delay()
	}
	if s.checkLag() != nil {
		delay = max(delay, overloadPause)
	}
	return delay
}

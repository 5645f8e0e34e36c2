package quota

import (
	"cmp"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"time"

	"peregrine/internal/stagetime"
	"peregrine/wire"
)

// Direction selects the rates of a quota.
type Direction uint8

// The directions.
const (
	Produce Direction = iota
	Consume
	state // records that are no messages; see Writes
)

// meter holds the limited rates of one user or topic.
type meter struct {
	subject   string
	isDefault bool       // it has no quota of its own
	rates     [3][]*rate // by Direction
	sentBack  *sendBacks // nil unless it has a rate for Produce
}

// sendBacks is the debt that a user's consumers have run up on its rates for Produce. Its reads
// wait for that as for a rate of their own, which nothing else uses up.
type sendBacks struct {
	rate
	bytes atomic.Int64 // since the debt began
}

func newSendBacks(subject string) *sendBacks {
	debt := new(sendBacks)
	debt.perSecond = math.MaxInt32
	debt.exceeded = wire.Busy(wire.CauseQuota,
		"[QUOTA]"+subject+" sends failed messages back for retries faster than its quota for producing allows; "+
			"slow down, or see peregrine quota")
	return debt
}

// rate is a token bucket in the form of one time, as in the generic cell rate algorithm.
type rate struct {
	name      string
	isBytes   bool
	perSecond int64
	unitCost  float64 // ns for one message or byte
	exceeded  *wire.Error

	usedUntil atomic.Int64 // see the package comment; on the clock of stagetime.Now

	used, delayed, rejected atomic.Int64
}

func newMeter(subject string, own, fallback wire.Quota) *meter {
	m := &meter{subject: subject, isDefault: own.Subject == ""}
	m.addRate(Produce, "produce_messages", cmp.Or(own.ProduceMessages, fallback.ProduceMessages))
	m.addRate(Produce, "produce_bytes", cmp.Or(own.ProduceBytes, fallback.ProduceBytes))
	m.addRate(Consume, "consume_messages", cmp.Or(own.ConsumeMessages, fallback.ConsumeMessages))
	m.addRate(Consume, "consume_bytes", cmp.Or(own.ConsumeBytes, fallback.ConsumeBytes))
	if !strings.HasPrefix(subject, wire.SubjectUser) {
		return m
	}
	if len(m.rates[Produce]) > 0 {
		m.sentBack = newSendBacks(subject)
	}
	m.addRate(state, stateRateName, stateRate(m.rates[Consume]))
	return m
}

const stateRateName = "state_bytes"

// stateRate returns the bytes of state per second that go with some rates for consuming. It is 0
// without any, since no limit would then be enough for every consumer.
func stateRate(consumed []*rate) (perSecond int64) {
	for _, r := range consumed {
		if r.isBytes {
			return max(r.perSecond, stateRateMin)
		}
		perSecond = max(min(r.perSecond, math.MaxInt32)*stateMessageBytes, stateRateMin)
	}
	return perSecond
}

func (m *meter) addRate(d Direction, name string, perSecond int64) {
	if perSecond <= 0 {
		return
	}
	r := &rate{name: name, isBytes: strings.HasSuffix(name, "bytes"), perSecond: perSecond, unitCost: 1e9 / float64(perSecond)}
	r.exceeded = wire.Busy(wire.CauseQuota,
		fmt.Sprintf("[QUOTA]%s %s %s of %d per second; slow down, or see peregrine quota",
			m.subject, wire.RemarkOverQuota, name, perSecond))
	r.usedUntil.Store(stagetime.Now() - int64(burst))
	m.rates[d] = append(m.rates[d], r)
}

func (m *meter) isIdleSince(since int64) bool {
	for _, rates := range m.rates {
		for _, r := range rates {
			if r.usedUntil.Load() > since {
				return false
			}
		}
	}
	return true
}

// hot: 0 allocs.
func (r *rate) charge(now int64, messages, bytes int) {
	n := messages
	if r.isBytes {
		n = bytes
	}
	r.used.Add(int64(n))
	cost := int64(float64(n) * r.unitCost)
	for {
		old := r.usedUntil.Load()
		if r.usedUntil.CompareAndSwap(old, min(max(old, now-int64(burst))+cost, now+int64(debtMax))) {
			return
		}
	}
}

// Meters are the rates that one request counts toward. The zero value limits nothing.
type Meters struct {
	rates    [5]*rate   // of the user and of the topic, and the debt of the user's send-backs
	sentBack *sendBacks // for Produce
	count    int
	intN     func(n int) int
}

func (ms *Meters) add(m *meter, d Direction) {
	if m == nil {
		return
	}
	ms.count += copy(ms.rates[ms.count:], m.rates[d])
	switch {
	case m.sentBack == nil, d == state:
	case d == Produce:
		ms.sentBack = m.sentBack
	case m.sentBack.bytes.Load() > 0 && m.sentBack.usedUntil.Load() > stagetime.Now():
		ms.rates[ms.count] = &m.sentBack.rate
		ms.count++
	}
}

// IsLimited reports whether any rate applies.
func (ms *Meters) IsLimited() bool { return ms.count > 0 }

// tightest returns the rate that is furthest over its quota, and by how long; or nil.
//
// hot: 0 allocs.
func (ms *Meters) tightest(now int64) (found *rate, debt time.Duration) {
	for _, r := range ms.rates[:ms.count] {
		if own := time.Duration(r.usedUntil.Load() - now); own > debt {
			found = r
			debt = own
		}
	}
	return found, debt
}

// Admit charges a request, and returns how long its response must wait. If the earlier ones have
// used more than DelayMax, it charges nothing and returns SYSTEM_BUSY. So a request of any size can
// pass, and those after it wait.
//
// hot: 0 allocs.
func (ms *Meters) Admit(messages, bytes int) (delay time.Duration, err *wire.Error) {
	if ms.count == 0 {
		return 0, nil
	}
	now := stagetime.Now()
	if err := ms.check(now, DelayMax); err != nil {
		return 0, err
	}
	return ms.charge(now, messages, bytes), nil
}

// AdmitSendBack is Admit for the copy of a message that a consumer has failed. A rejection could
// lose the message, so it passes, and the user's next reads wait for the quota. Only a client that
// goes on without reading gets far enough ahead for an error.
func (ms *Meters) AdmitSendBack(bytes int) (delay time.Duration, err *wire.Error) {
	debt := ms.sentBack
	if debt == nil {
		return 0, nil
	}
	now := stagetime.Now()
	if debt.usedUntil.Load() <= now {
		debt.bytes.Store(0)
	}
	if debt.bytes.Load() >= sendBackBytesMax {
		if err := ms.check(now, DelayMax); err != nil {
			return 0, err
		}
	}
	delay = ms.charge(now, 1, bytes)
	if _, ahead := ms.tightest(now); ahead > 0 {
		debt.usedUntil.Store(now + int64(ahead))
		debt.bytes.Add(int64(max(bytes, sendBackBytesMin)))
	}
	return delay, nil
}

// Check returns the error of Admit, for a request whose size only Charge will know.
func (ms *Meters) Check() *wire.Error { return ms.check(stagetime.Now(), DelayMax) }

func (ms *Meters) check(now int64, allowed time.Duration) *wire.Error {
	r, debt := ms.tightest(now)
	if debt <= allowed {
		return nil
	}
	r.rejected.Add(1)
	return r.exceeded
}

// Charge is Admit for what can no longer be refused.
//
// hot: 0 allocs.
func (ms *Meters) Charge(messages, bytes int) (delay time.Duration) {
	if ms.count == 0 || messages == 0 {
		return 0
	}
	return ms.charge(stagetime.Now(), messages, bytes)
}

func (ms *Meters) charge(now int64, messages, bytes int) (delay time.Duration) {
	for _, r := range ms.rates[:ms.count] {
		r.charge(now, messages, bytes)
	}
	r, debt := ms.tightest(now)
	if r != nil {
		r.delayed.Add(1)
	}
	return min(debt, DelayMax)
}

// Delay returns by how long the rates are exceeded, up to DelayMax, and charges nothing.
//
// hot: 0 allocs.
func (ms *Meters) Delay() time.Duration {
	if ms.count == 0 {
		return 0
	}
	_, debt := ms.tightest(stagetime.Now())
	return min(debt, DelayMax)
}

// Waiter is the state of a read that may have to wait for its quota. The zero value has not waited.
type Waiter struct {
	since   int64
	waiting bool
}

// Await returns 0 if a read may go ahead, or else the time after which it should ask again. The
// error, SYSTEM_BUSY, is for one that has waited for DelayMax and has no time left.
//
// hot: 0 allocs.
func (ms *Meters) Await(waiter *Waiter, left time.Duration) (wait time.Duration, err *wire.Error) {
	if ms.count == 0 {
		return 0, nil
	}
	now := stagetime.Now()
	r, debt := ms.tightest(now)
	if r == nil {
		*waiter = Waiter{}
		return 0, nil
	}
	if !waiter.waiting {
		*waiter = Waiter{since: now, waiting: true}
	}
	waited := time.Duration(now - waiter.since)
	left = max(left, DelayMax-waited)
	if left <= 0 {
		r.rejected.Add(1)
		return 0, r.exceeded
	}
	// Add a random delay, because thousands of reads may wait for the same moment, and only one of
	// them will pass. The delay must have the same range for all, or the client that has just been
	// served would win again. It wastes no quota, since unused quota is saved up meanwhile.
	jitter := time.Duration(ms.intN(int(jitterMax)))
	return min(min(debt, DelayMax)+jitter, left), nil
}

// Clamp returns how many of the wanted messages one read may take, and how many bytes unless it
// takes only one: those of a second. bytesMax is 0 if there is no such limit.
//
// hot: 0 allocs.
func (ms *Meters) Clamp(wanted int) (count, bytesMax int) {
	count = wanted
	for _, r := range ms.rates[:ms.count] {
		if limit := int(r.perSecond); r.isBytes {
			bytesMax = min(cmp.Or(bytesMax, limit), limit)
		} else {
			count = min(count, limit)
		}
	}
	return count, bytesMax
}

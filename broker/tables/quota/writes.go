package quota

import (
	"cmp"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/store"
	"peregrine/wire"
)

// Writes meters what is appended to the log. A writer only names the account and the purpose of its
// records. Their price, and the rate and the share of the disk that pay it, are decided here.
//
// It is safe for concurrent use. A nil *Writes admits everything.
type Writes struct {
	Quotas *Table
	Disk   *Disk // nil unless tenants are isolated
	Store  *store.Store
}

// IsActive reports whether there is a quota or a divided disk. Otherwise nothing is counted.
//
// hot: one atomic load.
func (w *Writes) IsActive() bool { return w != nil && (w.Disk != nil || w.Quotas.Version() != 0) }

// price returns the messages in some records, and all the disk space that they will take.
//
// hot: 0 allocs.
func (w *Writes) price(records []store.Message) (messages, bytes int) {
	for i := range records {
		m := &records[i]
		units, index := w.Store.Derived(m)
		messages += int(m.Offsets())
		bytes += m.Size() + int(units+index)
		if later := w.laterBytes(m); later > 0 {
			bytes += int(later + beyondUsual(units+index))
		}
	}
	return messages, bytes
}

// laterBytes returns the disk space for the delivery of m, or 0 unless it begins to wait.
//
// hot: 0 allocs.
func (w *Writes) laterBytes(m *store.Message) int64 {
	if m.Purpose != account.Sent && m.Purpose != account.SentBack {
		return 0
	}
	switch string(m.Topic) {
	case message.ScheduleTopic, message.HalfTopic:
		// One later record: the delivery, or for a transaction that is rolled back the op message.
		return w.Store.Footprint(m.Size())
	case message.TimerTopic:
		// A timer message also has a copy in a timer file for as long as it waits for its delivery.
		return w.Store.Footprint(m.Size()) + int64(m.Size())
	}
	return 0
}

func beyondUsual(derivedBytes int64) int64 { return max(derivedBytes-store.UsualDerivedBytes, 0) }

// AdmitSend charges the records of one send ahead of their append, which they share with other
// sends. It returns how long the response must wait, or SYSTEM_BUSY. meters are those for Produce.
// With continues they reject nothing.
//
// hot: 0 allocs on success.
func (w *Writes) AdmitSend(by account.ID, meters *Meters, records []store.Message, continues bool) (delay time.Duration, err *wire.Error) {
	var size int64
	for i := range records {
		size += int64(records[i].Size())
		// Leave Account unset, so that Admit does not charge the record again at the append.
		records[i].Purpose = account.Sent
	}
	if !meters.IsLimited() && w.Disk.HasRoom(size*priceFactorMax) {
		// No rate applies, and the disk has room even at the highest possible price. This is the
		// usual case with tenants, and it saves reading the properties to compute the price.
		return 0, nil
	}
	messages, bytes := w.price(records)
	if continues {
		delay = meters.Charge(messages, bytes)
	} else {
		delay, err = meters.Admit(messages, bytes)
	}
	if err != nil {
		return 0, err
	}
	return delay, w.Disk.admit(by, forMessages, int64(bytes))
}

// Admit charges each record to its Account, right before their append. It returns SYSTEM_BUSY if
// they must not be appended.
//
// hot: 0 allocs on success.
func (w *Writes) Admit(batch []store.Message) *wire.Error {
	for w.IsActive() && len(batch) > 0 {
		// Charge consecutive records of one account and purpose as a whole. Otherwise a batch that
		// is refused halfway would pay for its first records at every attempt.
		first, n := &batch[0], 1
		for n < len(batch) && batch[n].Account == first.Account && batch[n].Purpose == first.Purpose {
			n++
		}
		if first.Account.IsTenant() {
			_, bytes := w.price(batch[:n])
			err := w.charge(first.Account, first.Purpose, bytes)
			// An urgent record is never refused. It frees space, and the store has its own limit
			// for it.
			if err != nil && !first.Urgent {
				return err
			}
		}
		batch = batch[n:]
	}
	return nil
}

// ChargeChange charges bytes of a state record, which may have the entries of many accounts.
func (w *Writes) ChargeChange(by account.ID, bytes int) {
	if w.IsActive() {
		_ = w.charge(by, account.Changed, bytes) // charge never refuses this purpose
	}
}

// charge has the rule for each purpose.
//
// hot: 0 allocs on success.
func (w *Writes) charge(by account.ID, purpose account.Purpose, bytes int) *wire.Error {
	n := int64(bytes)
	switch purpose {
	case account.Sent:
		meters := w.Quotas.Find(Produce, by, "")
		// Charge without checking, because the writer has called CheckProduce.
		meters.Charge(1, bytes)
		return w.Disk.admit(by, forMessages, n)
	case account.SentBack:
		meters := w.Quotas.Find(Produce, by, "")
		if _, err := meters.AdmitSendBack(bytes); err != nil {
			return err
		}
		return w.Disk.admit(by, forCopies, n)
	case account.Checked:
		// Never refuse, because a rejection would hold up the transaction checks of all users.
		w.chargeRate(Produce, by, bytes)
		w.Disk.charge(by, forMessages, n)
	case account.Popped:
		// No rate is charged, because the rate for consuming has already counted the delivery.
		return w.Disk.admit(by, forMessages, n)
	case account.Renewed:
		w.chargeRate(state, by, bytes)
		return w.Disk.admit(by, forMessages, n)
	case account.Kept:
		return w.Disk.admit(by, forCopies, n)
	case account.Changed:
		// The table has changed already, so it is too late to refuse; see AdmitChange.
		w.chargeRate(state, by, bytes)
		w.Disk.charge(by, forState, n)
	}
	return nil
}

func (w *Writes) chargeRate(d Direction, by account.ID, bytes int) {
	if meters := w.Quotas.Find(d, by, ""); meters.IsLimited() {
		meters.charge(stagetime.Now(), 0, bytes)
	}
}

// Appended sets space aside for what will follow from the stored records: their index entries, and
// the delivery of those that wait. If admission did that, rejected sends would take the disk from
// other users at no cost.
//
// hot: 0 allocs; inlined, and nothing without a Disk.
func (w *Writes) Appended(batch []store.Message) {
	if w != nil && w.Disk != nil {
		w.setAside(batch)
	}
}

func (w *Writes) setAside(batch []store.Message) {
	var indexBytes int64
	for i := range batch {
		m := &batch[i]
		if m.Err != nil {
			continue
		}
		units, index := w.Store.Derived(m)
		indexBytes += index
		if later := w.laterBytes(m); later > 0 {
			w.Disk.promise(later, beyondUsual(units+index))
		} else if m.Purpose == account.Prepaid {
			w.Disk.promise(-w.Store.Footprint(m.Size()), -beyondUsual(units+index))
		}
	}
	if indexBytes > 0 {
		w.Store.ExpectIndex(indexBytes)
	}
}

// CheckProduce returns SYSTEM_BUSY if a user is too far over its quota to send anything.
func (w *Writes) CheckProduce(by account.ID) *wire.Error {
	if !w.IsActive() {
		return nil
	}
	meters := w.Quotas.Find(Produce, by, "")
	return meters.Check()
}

// AdmitChange returns SYSTEM_BUSY if a user may not change a table now. Only earlier changes count
// against it, so a user whose sends are refused can still commit offsets and lock queues.
func (w *Writes) AdmitChange(by account.ID) *wire.Error {
	if !w.IsActive() {
		return nil
	}
	meters := w.Quotas.Find(state, by, "")
	return cmp.Or(meters.check(stagetime.Now(), changeDebtMax), w.Disk.checkState(by))
}

// AdmitRenewal returns SYSTEM_BUSY if a user may not change an invisible time once more.
//
// hot: 0 allocs.
func (w *Writes) AdmitRenewal(by account.ID) *wire.Error {
	if !w.IsActive() {
		return nil
	}
	meters := w.Quotas.Find(state, by, "")
	return meters.check(stagetime.Now(), renewalDebtMax)
}

// LogsProgress reports whether a user gets records for commits that move forward, which can do
// without. While it does, AdmitChange succeeds.
//
// hot: 0 allocs if so.
func (w *Writes) LogsProgress(by account.ID) bool {
	if !w.IsActive() {
		return true
	}
	meters := w.Quotas.Find(state, by, "")
	_, debt := meters.tightest(stagetime.Now())
	return debt <= progressDebtMax && w.Disk.checkState(by) == nil
}

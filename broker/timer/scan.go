package timer

import (
	"bytes"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
)

// deliveryWindow is the part of the log that may hold deliveries which the state file lacks. The
// crash scan reads it, and retention must keep it. It belongs to the delivery goroutine, except for
// retainedFrom.
type deliveryWindow struct {
	logPosition message.PhyOffset // state.LogPosition for the next checkpoint
	deliveredTo message.PhyOffset // all deliveries start before this offset; 0 if none is known
	scanned     bool              // the crash scan has finished
	scanFrom    atomic.Int64      // the start of the window, or noOffset; published for retention
}

// retainedFrom returns the offset from which retention must keep the log.
func (w *deliveryWindow) retainedFrom() message.PhyOffset {
	return message.PhyOffset(w.scanFrom.Load())
}

// retain keeps the log for a crash scan that is yet to run.
func (w *deliveryWindow) retain() { w.scanFrom.Store(int64(w.logPosition)) }

// release lets retention go on. Without it, an idle service would keep the log forever.
func (w *deliveryWindow) release() { w.scanFrom.Store(noOffset) }

// open keeps the log from wrote on, unless an earlier part is kept already.
func (w *deliveryWindow) open(wrote message.PhyOffset) {
	w.scanFrom.CompareAndSwap(noOffset, int64(wrote))
}

// delivered notes a delivery at phy.
func (w *deliveryWindow) delivered(phy message.PhyOffset) { w.deliveredTo = phy + 1 }

// saved shrinks the window after a checkpoint with this LogPosition, and reports whether the
// checkpoint covers all deliveries. It does not if some were made or found while it was written.
func (w *deliveryWindow) saved(position message.PhyOffset) (complete bool) {
	if w.scanned && w.deliveredTo <= position {
		w.release()
		return true
	}
	w.scanFrom.Store(int64(position))
	return false
}

// scan is the crash scan. A crash goes back to the last checkpoint, in which the timers that were
// delivered since are still pending. For each such delivery in the log, scan adds an entry that
// cancels the timer. After a clean shutdown there is nothing to read.
func (s *Service) scan(alarm *time.Timer) {
	end := s.opts.Store.Wrote()
	from := max(s.deliveries.logPosition, s.opts.Store.MinPhy())

	// Without runs, every pending timer is a record that is yet to be copied, and its delivery can
	// only come after it. So a broker that has no timers reads nothing.
	if len(s.pending.runs) == 0 {
		from = max(from, s.follower.firstUnsaved(s.queue()))
	}

	records := s.opts.Store.Records(from)
	confirmed := min(end, s.opts.Store.Confirmed())
	for !s.loops.Stopping() && records.Next(confirmed) {
		v := &records.View
		k, ok := s.deliveryKey(v)
		if !ok {
			continue
		}

		// The entries may outgrow the memtable, so checkpoints are written during the scan.
		for s.pending.full() && !s.loops.Stopping() {
			s.wait(alarm, tickInterval, nil)
		}
		// Such a checkpoint has the entries so far, and a scan after another crash resumes here.
		if !s.loops.Stopping() {
			s.deliveries.logPosition = v.PhyOffset
			s.deliveries.delivered(v.PhyOffset)
			s.add(k, nil)
		}
	}
	// Repeating a few timers is better than delivering none.
	if err := records.Err(); err != nil {
		s.logger.Warn("scan for delivered timer messages failed; some may be delivered twice", "from", from, "end", end, "err", err)
	}

	// After a Stop the scan may be incomplete, and the checkpoint of Close must not pass the rest.
	s.deliveries.scanned = !s.loops.Stopping()
	if s.deliveries.scanned && s.deliveries.deliveredTo == 0 {
		s.deliveries.release() // nothing was found, so no checkpoint may come to do this
	}
}

// deliveryKey returns the key that cancels the timer of which v is the delivery. ok is false for
// any other record. The key aliases buf.text.
func (s *Service) deliveryKey(v *message.View) (k key, ok bool) {
	if !bytes.Contains(v.Properties, nameDequeue) {
		return nil, false // most records end here, without being parsed
	}
	k, ok = appendKey(s.buf.text[:0], v.Properties, v.PreparedTransactionOffset, kindDelivered)
	s.buf.text = k

	// A producer can send the same properties to cancel someone else's timer. But a real delivery
	// is never early, and is in the timer's own topic.
	return k, ok && v.StoreTimestamp >= k.due() && bytes.Equal(v.Topic, k.topic())
}

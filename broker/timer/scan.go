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

// scan is the crash scan. For each delivery that the checkpoint lacks, it adds an entry that
// cancels the timer.
func (s *Service) scan(alarm *time.Timer) {
	end := s.opts.Store.Wrote()
	from := max(s.deliveries.logPosition, s.opts.Store.MinPhy())
	if len(s.pending.runs) == 0 {
		from = max(from, s.follower.firstUnsaved(s.queue()))
	}
	records := s.opts.Store.Records(from)
	confirmed := min(end, s.opts.Store.Confirmed())
	for !s.loops.Stopping() && records.Next(confirmed) {
		v := &records.View
		if !bytes.Contains(v.Properties, nameDequeue) {
			continue
		}
		// A producer can send the same properties, but a delivery is neither early nor elsewhere.
		k, ok := appendKey(s.buf.text[:0], v.Properties, v.PreparedTransactionOffset, kindDelivered)
		s.buf.text = k
		if !ok || v.StoreTimestamp < k.due() || !bytes.Equal(v.Topic, k.topic()) {
			continue
		}
		for s.pending.full() && !s.loops.Stopping() {
			s.wait(alarm, tickInterval, nil)
		}
		if !s.loops.Stopping() {
			s.deliveries.logPosition = v.PhyOffset
			s.deliveries.delivered(v.PhyOffset)
			s.add(k, nil)
		}
	}
	if err := records.Err(); err != nil {
		s.logger.Warn("scan for delivered timer messages failed; some may be delivered twice", "from", from, "end", end, "err", err)
	}
	s.deliveries.scanned = !s.loops.Stopping()
	if s.deliveries.scanned && s.deliveries.deliveredTo == 0 {
		s.deliveries.release()
	}
}

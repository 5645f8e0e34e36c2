package consumequeue

import (
	"peregrine/internal/message"
	"peregrine/store/format"
)

// StoreTimeAt returns the store time and offset of the first readable record at or after from, or
// -1 and Max if there is none. It may wait for the disk.
func (q *Queue) StoreTimeAt(from message.QueueOffset) (message.Millis, message.QueueOffset) {
	var units [64]format.Unit
	var prefix [message.StoreTimePrefixBytes]byte
	end := q.Max()
	for from = max(from, q.Min()); from < end; {
		n, hot := q.Units(units[:], from)
		if !hot {
			var err error
			if n, err = q.ReadUnits(units[:], from); err != nil {
				break
			}
		}
		if n == 0 {
			break
		}
		for i, unit := range units[:n] {
			if unit.IsPreBlank() {
				continue
			}
			if m, err := q.table.log.ReadAt(prefix[:], unit.Phy); err == nil || m > 0 {
				if stored, ok := message.StoreTimeOf(prefix[:m]); ok && format.HasPhyOffset(prefix[:m], unit.Phy) {
					return stored, from + message.QueueOffset(i)
				}
			}
		}
		from += message.QueueOffset(n)
	}
	return -1, end
}

// OffsetAtTime returns the offset of the first message stored at or after t, or Max. With upper it
// returns that of the last message stored at or before t, or Min
// (ConsumeQueueStore.getOffsetInQueueByTime, 5.5.0). It may wait for the disk.
func (q *Queue) OffsetAtTime(t message.Millis, upper bool) message.QueueOffset {
	first := q.Min()
	low, high := first, q.Max()
	for low < high {
		middle := low + (high-low)/2
		stored, at := q.StoreTimeAt(middle)
		if at >= high {
			// The upper half has no readable record.
			high = middle
			continue
		}
		if stored < t || upper && stored == t {
			low = at + 1
		} else {
			high = middle
		}
	}
	if !upper {
		return low
	}
	return max(low-1, first) // low is the first message after t
}

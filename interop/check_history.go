package interop

import (
	"cmp"
	"slices"
	"time"
)

// placement says where a message is, according to a response or to the log.
type placement struct {
	id          uint64 // each is sent once
	queue       int32
	offset, phy int64
	store       int // port of the broker that stored it
}

// acknowledgement is a SEND_OK, with the times of request and response.
type acknowledgement struct {
	placement
	began, ended time.Time
}

// history is what the clients of one topic of a replicated group have been told.
type history struct {
	acked    []acknowledgement
	consumed []placement
}

// check compares the history with the topic's records in the final log, which are in log order.
func (h *history) check(log []placement) (found problems) {
	byID, next := make(map[uint64]placement, len(log)), map[int32]int64{}
	for _, p := range log {
		if first, twice := byID[p.id]; twice {
			found.addf("stored twice: %+v and %+v", first, p)
		}
		if p.offset != next[p.queue] {
			found.addf("queue offset shared or skipped: %+v, want offset %d", p, next[p.queue])
		}
		byID[p.id], next[p.queue] = p, p.offset+1
	}
	for _, a := range h.acked {
		i, _ := slices.BinarySearchFunc(log, a.phy, func(p placement, phy int64) int { return cmp.Compare(p.phy, phy) })
		switch p, kept := byID[a.id]; {
		case kept && p == a.placement:
		case kept:
			found.addf("acknowledged message moved: %+v is now %+v", a.placement, p)
		case i < len(log) && log[i].store != a.store:
			found.addf("acknowledged message lost: %+v, from a deposed master; the log has %+v", a.placement, log[i])
		default:
			found.addf("acknowledged message lost: %+v", a.placement)
		}
	}
	for _, c := range h.consumed {
		if p := byID[c.id]; p != c {
			found.addf("consumed message truncated or changed: %+v is now %+v", c, p)
		}
	}
	// A master that still acknowledges after its successor has done so breaks this order.
	acked := slices.SortedFunc(slices.Values(h.acked), func(a, b acknowledgement) int { return cmp.Compare(b.phy, a.phy) })
	var earliest *acknowledgement // of those further on in the log
	for i, a := range acked {
		if earliest != nil && earliest.ended.Before(a.began) {
			found.addf("out of order: %+v was sent after %+v was acknowledged", a.placement, earliest.placement)
		}
		if earliest == nil || a.ended.Before(earliest.ended) {
			earliest = &acked[i]
		}
	}
	return found
}

// failovers counts how often the broker that stored the records changes.
func failovers(log []placement) (n int) {
	for i := 1; i < len(log); i++ {
		if log[i].store != log[i-1].store {
			n++
		}
	}
	return n
}

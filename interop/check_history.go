package interop

import (
	"cmp"
	"slices"
	"time"
)

// Placement says where a message is, according to a response or to the log.
type Placement struct {
	id     uint64 // each is sent once
	queue  int32
	offset int64 // in the queue
	Phy    int64 // in the commit log, in bytes
	store  int   // port of the broker that stored it
}

// ID returns the number by which a Traffic knows the message, wherever it is stored.
func (p Placement) ID() uint64 { return p.id }

// Acknowledgement is a SEND_OK, with the times of request and response.
type Acknowledgement struct {
	Placement
	began, Ended time.Time
}

// History is what the clients of one topic of a replicated group have been told.
type History struct {
	Acked    []Acknowledgement
	Consumed []Placement
}

// Check compares the history with the topic's records in the final log, which are in log order.
func (h *History) Check(log []Placement) (found Problems) {
	byID, next := make(map[uint64]Placement, len(log)), map[int32]int64{}
	for _, p := range log {
		if first, twice := byID[p.id]; twice {
			found.Addf("stored twice: %+v and %+v", first, p)
		}
		if p.offset != next[p.queue] {
			found.Addf("queue offset shared or skipped: %+v, want offset %d", p, next[p.queue])
		}
		byID[p.id], next[p.queue] = p, p.offset+1
	}
	for _, a := range h.Acked {
		i, _ := slices.BinarySearchFunc(log, a.Phy, func(p Placement, phy int64) int { return cmp.Compare(p.Phy, phy) })
		switch p, kept := byID[a.id]; {
		case kept && p == a.Placement:
		case kept:
			found.Addf("acknowledged message moved: %+v is now %+v", a.Placement, p)
		case i < len(log) && log[i].store != a.store:
			found.Addf("acknowledged message lost: %+v, from a deposed master; the log has %+v", a.Placement, log[i])
		default:
			found.Addf("acknowledged message lost: %+v", a.Placement)
		}
	}
	for _, c := range h.Consumed {
		if p := byID[c.id]; p != c {
			found.Addf("consumed message truncated or changed: %+v is now %+v", c, p)
		}
	}
	// A master that still acknowledges after its successor has done so breaks this order.
	acked := slices.SortedFunc(slices.Values(h.Acked), func(a, b Acknowledgement) int { return cmp.Compare(b.Phy, a.Phy) })
	var earliest *Acknowledgement // of those further on in the log
	for i, a := range acked {
		if earliest != nil && earliest.Ended.Before(a.began) {
			found.Addf("out of order: %+v was sent after %+v was acknowledged", a.Placement, earliest.Placement)
		}
		if earliest == nil || a.Ended.Before(earliest.Ended) {
			earliest = &acked[i]
		}
	}
	return found
}

// CountFailovers counts how often the broker that stored the records changes.
func CountFailovers(log []Placement) (n int) {
	for i := 1; i < len(log); i++ {
		if log[i].store != log[i-1].store {
			n++
		}
	}
	return n
}

package fetch

import (
	"peregrine/internal/message"
	"peregrine/store"
)

// residency remembers which chunks of the log were recently found in the page cache. The records of
// one queue are far apart, so each would need its own mincore call, but the queues of a lagging
// consumer share their chunks.
type residency struct {
	until  message.Millis            // steady time at which chunks is cleared
	chunks [residentChunksMax]uint32 // direct-mapped; the low bits of a chunk's number plus 1, or 0
}

// covers reports whether all parts are in the page cache.
//
// hot: 0 allocs.
func (r *residency) covers(s *store.Store, parts []part) bool {
	// The kernel does not tell us of an eviction, so what is remembered must expire.
	if now := message.SteadyNow(); now >= r.until {
		r.until = now + residentTrustMillis
		clear(r.chunks[:])
	}
	log := s.CommitLog()
	for _, p := range parts {
		for from := p.from &^ (residentChunkBytes - 1); from < p.end(); from += residentChunkBytes {
			to := from + residentChunkBytes
			id := uint32(from/residentChunkBytes) + 1
			slot := &r.chunks[id%residentChunksMax]
			switch {
			case *slot == id:
			case log.IsResident(from, to):
				*slot = id
			case !log.IsResident(max(from, p.from), min(to, p.end())):
				// A chunk that is resident only in part is not remembered, but may hold the record.
				return false
			}
		}
	}
	return true
}

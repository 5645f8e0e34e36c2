package fetch

import (
	"hash/crc32"
	"sync"

	"peregrine/internal/message"
)

// seekSlots bounds the memory of a connection that asks about very many topics. Topics that share a
// slot count as one topic.
const seekSlots = 1024

// Seeks remembers when a connection has last asked for the end of a queue, or for the offset at a
// time. That is kept for each topic, because the clients of a process share one connection. The
// zero value is ready for use.
type Seeks struct {
	mu     sync.Mutex
	bySlot map[uint32]message.PhyOffset
}

// Note records such a request. wrote is the end of the log.
func (s *Seeks) Note(topic []byte, wrote message.PhyOffset) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bySlot == nil {
		s.bySlot = map[uint32]message.PhyOffset{}
	}
	s.bySlot[crc32.ChecksumIEEE(topic)%seekSlots] = wrote
}

// last returns the end of the log at the last request for a topic, or 0. s may be nil.
//
// hot: 0 allocs.
func (s *Seeks) last(topic []byte) message.PhyOffset {
	if s == nil {
		return 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.bySlot[crc32.ChecksumIEEE(topic)%seekSlots]
}

package generator

// stream numbers the messages that a connection sends to each queue. Delayed messages are numbered
// separately because they arrive later.
type stream struct {
	number uint32
	kinds  [2]streamKind // immediate, delayed
}

type streamKind struct {
	sent    []uint64              // by queue: the next number
	unacked []map[uint64]struct{} // by queue: numbers that may or may not be stored
}

func newStream(number uint32, queues int) *stream {
	s := &stream{number: number}
	for i := range s.kinds {
		s.kinds[i] = streamKind{sent: make([]uint64, queues), unacked: make([]map[uint64]struct{}, queues)}
	}
	return s
}

func (s *stream) kind(delayed bool) *streamKind {
	if delayed {
		return &s.kinds[1]
	}
	return &s.kinds[0]
}

// markUnacked records that the messages of r may not have been stored. It returns false if too many
// are tracked.
func (s *stream) markUnacked(r *request, batch int) bool {
	k := s.kind(r.delayed)
	if k.unacked[r.queue] == nil {
		k.unacked[r.queue] = map[uint64]struct{}{}
	}
	if len(k.unacked[r.queue])+batch > unackedMax {
		return false
	}
	for i := range uint64(batch) {
		k.unacked[r.queue][r.sequence+i] = struct{}{}
	}
	return true
}

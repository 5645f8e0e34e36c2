package measure

// holesMax limits the missing numbers tracked per stream and queue. Further gaps count as lost.
const holesMax = 1 << 20

// Sequence tracks the numbers that a group has received from one stream and queue. The zero value
// expects 0 next.
type Sequence struct {
	Wanted Selection // the numbers that must arrive; no others may

	Next  uint64              // highest number seen, plus 1
	Holes map[uint64]struct{} // below next, not seen yet

	Duplicates uint64
	Reordered  uint64 // arrived after a higher number
	Unwanted   uint64 // arrived, although the filter excludes them
	Untracked  uint64 // gaps no longer tracked, counted as lost
}

// Observe records the arrival of n and reports whether it is new.
func (s *Sequence) Observe(n uint64) (first bool) {
	switch {
	case !s.Wanted.has(n):
		s.Unwanted++
		return false
	case n == s.Next: // hot: in-order delivery
		s.Next++
		return true
	case n > s.Next:
		if s.Holes == nil {
			s.Holes = map[uint64]struct{}{}
		}
		for ; s.Next < n; s.Next++ {
			if len(s.Holes) == holesMax {
				s.Untracked += s.Wanted.Count(s.Next, n)
				s.Next = n
				break
			}
			if s.Wanted.has(s.Next) {
				s.Holes[s.Next] = struct{}{}
			}
		}
		s.Next = n + 1
		return true
	}
	if _, open := s.Holes[n]; !open {
		s.Duplicates++
		return false
	}
	delete(s.Holes, n)
	s.Reordered++
	return true
}

// Lost counts the numbers below sent that have not arrived. It excludes those in unacked, which may
// never have been stored.
func (s *Sequence) Lost(sent uint64, unacked map[uint64]struct{}) (n uint64) {
	missing := func(number uint64) {
		if _, ok := unacked[number]; !ok && s.Wanted.has(number) {
			n++
		}
	}
	for number := range s.Holes {
		missing(number)
	}
	if len(unacked) == 0 && sent > s.Next {
		return n + s.Untracked + s.Wanted.Count(s.Next, sent)
	}
	for number := s.Next; number < sent; number++ {
		missing(number)
	}
	return n + s.Untracked
}

// Selection says which of the numbers 0, 1, 2 … belong to messages that match the filter. The list
// repeats after its end. The nil selection has all numbers.
type Selection []bool

func (s Selection) has(n uint64) bool { return s == nil || s[n%uint64(len(s))] }

// Count returns how many of the numbers in [from, to) the selection has.
func (s Selection) Count(from, to uint64) (n uint64) {
	if s == nil {
		return to - from
	}
	for ; from < to; from++ {
		if s.has(from) {
			n++
		}
	}
	return n
}

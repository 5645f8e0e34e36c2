package h2

// The lists that a stream can be in, as indexes of Stream.links.
const (
	listReady    = iota // it has output and a window of its own
	listParked          // it is owed Handler.Drained as soon as the connection has room
	listStarving        // it needs a grant
	listCount
)

type link struct{ previous, next *Stream }

// lists holds the first stream of each list. The lists are circular, and all operations take
// constant time, so that no frame costs more when there are many streams.
type lists [listCount]*Stream

// push appends s unless it is in the list.
func (l *lists) push(list int, s *Stream) {
	first := l[list]
	switch {
	case s.links[list].next != nil:
	case first == nil:
		l[list] = s
		s.links[list] = link{s, s}
	default:
		last := first.links[list].previous
		s.links[list] = link{last, first}
		last.links[list].next = s
		first.links[list].previous = s
	}
}

// remove removes s if it is in the list.
func (l *lists) remove(list int, s *Stream) {
	at := s.links[list]
	if at.next == nil {
		return
	}
	at.previous.links[list].next = at.next
	at.next.links[list].previous = at.previous
	s.links[list] = link{}
	if at.next == s {
		l[list] = nil
	} else if l[list] == s {
		l[list] = at.next
	}
}

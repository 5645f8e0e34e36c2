package store

import (
	"errors"
	"math"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/storetest"
)

func TestCursor(t *testing.T) {
	set := storetest.Settings(t.TempDir())
	s := openTest(t, sysio.OS{}, set)
	q := s.Queue("T", 0)
	for range 450 { // three queue files
		send(t, s, q, "x")
	}
	mustDispatch(t, s, 0)
	want, buf := unitsOf(t, q), make([]Unit, 64)
	scan := func(from, end message.QueueOffset, mode ReadMode, wantStop message.QueueOffset, wantErr error) {
		c, next := q.Cursor(from, end, buf, mode), from
		for c.Expect(3); c.Next(); next++ {
			if c.Offset() != next || *c.Unit() != want[next] {
				t.Fatalf("got %v at %d, want %v at %d", *c.Unit(), c.Offset(), want[next], next)
			}
		}
		if c.Next() || next != wantStop || c.Offset() != wantStop || !errors.Is(c.Err(), wantErr) {
			t.Errorf("[%d, %d) in mode %d stopped at %d with %v, want %d with %v", from, end, mode, c.Offset(), c.Err(), wantStop, wantErr)
		}
	}
	scan(7, 7, NonBlocking, 7, nil)
	scan(5, 1000, NonBlocking, 450, nil)
	if n := testing.AllocsPerRun(10, func() { scan(5, 300, NonBlocking, 300, nil) }); n != 0 {
		t.Errorf("%v allocations per scan", n)
	}
	closeTest(t, s, true)

	s = openTest(t, sysio.OS{}, set) // the ring is empty now
	defer closeTest(t, s, true)
	q = s.Queue("T", 0)
	scan(5, 300, NonBlocking, 5, ErrWouldBlock)
	scan(5, 1000, Blocking, 450, nil)
	scan(-1, math.MaxInt64, Blocking, -1, ErrOutOfRange)
	if u, err := q.UnitAt(449); u != want[449] || err != nil {
		t.Errorf("UnitAt(449) = %v, %v", u, err)
	}
	if _, err := q.UnitAt(450); !errors.Is(err, ErrOutOfRange) {
		t.Errorf("UnitAt(450): %v", err)
	}
}

package consumequeue

import (
	"fmt"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// The log of a new slave begins after the rejected send, so its queue has no gap. A file has 200
// units.
func TestRenumberingMovesTheStartOfAQueue(t *testing.T) {
	for _, c := range []struct{ first, count, shift int }{
		{450, 5000, 3}, {401, 10, 1}, {401, 10, 2}, {400, 10, 200}, {400, 10, 399}, {3, 10, 3},
	} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			q := openTable(t, faultfs.New(), storetest.Settings("/s")).Queue("T", 0)
			first, end := message.QueueOffset(c.first-c.shift), message.QueueOffset(c.first+c.count-c.shift)
			if err := q.AppendUnits(message.QueueOffset(c.first), numbered(0, c.count)); err != nil {
				t.Fatal(err)
			}
			if err := q.AppendUnits(end, numbered(c.count, 2)); err != nil {
				t.Fatal(err)
			}
			testutil.Equal(t, "Min", q.Min(), first)
			testutil.Equal(t, "units", fmt.Sprint(storedUnits(t, q)), fmt.Sprint(numbered(0, c.count+2)))

			// A pull on an event loop would deliver a moved record with the offset that it claims.
			buf := make([]format.Unit, 1)
			moved, own := q.Cursor(end-1, end, buf, NonBlocking), q.Cursor(end, end+1, buf, NonBlocking)
			testutil.Equal(t, "a moved unit is read without blocking", moved.Next(), false)
			testutil.Equal(t, "a new unit is read without blocking", own.Next(), true)
		})
	}
}

// Once the file that names the queue is gone, a start no longer rebuilds the queue. So every moved
// unit must be durable by then, or a power cut would leave some files with the old offsets.
func TestRenumberedUnitsSurviveAPowerCut(t *testing.T) {
	const count = 450 // three files
	fsys := faultfs.New()
	table := openTable(t, fsys, storetest.Settings("/s"))
	q := table.Queue("T", 0)
	units := numbered(0, count)
	testutil.Equal(t, "append before the gap", q.AppendUnits(0, units[:1]), nil)
	testutil.Equal(t, "append after the gap", q.AppendUnits(2, units[1:]), nil)
	testutil.Equal(t, "flush", table.Flush(0), nil)
	testutil.Equal(t, "append at a taken offset", q.AppendUnits(count, numbered(count, 1)), nil)

	after := fsys.PowerCut(nil)
	var stored []byte
	for start := int64(0); start < count*format.UnitBytes; start += storetest.QueueFileBytes {
		file, err := sysio.ReadFile(after, q.filePath(start))
		testutil.Equal(t, "error of reading a file", err, nil)
		stored = append(stored, file...)
	}
	for offset, want := range units {
		if got := format.DecodeUnit(stored[offset*format.UnitBytes:]); got != want {
			t.Fatalf("unit %d after the power cut: got %+v, want %+v", offset, got, want)
		}
	}
}

package consumequeue

import (
	"fmt"
	"testing"

	"peregrine/internal/message"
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

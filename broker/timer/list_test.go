package timer

import (
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

func TestListHasWhatWillBeDelivered(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		key := ""
		expect := func(count int, want string, more bool) {
			t.Helper()
			b.sleep(time.Second)
			list, err := b.List(t.Context(), count, key, func([]byte) bool { return true })
			testutil.Must(t, err)
			var ids []string
			for _, m := range list.Messages {
				ids = append(ids, m.ID)
			}
			if got := strings.Join(ids, " "); got != want || list.More != more {
				t.Errorf("%q, more %v; want %q, %v", got, list.More, want, more)
			}
		}
		expect(9, "", false)
		b.send("T", "c", 3*time.Minute, 1)
		b.send("T", "a", time.Minute, 1)
		recalled := b.send("T", "recalled", 2*time.Minute, 1)
		b.sleep(2 * checkpointInterval) // these are in a run, and the rest in the memtable
		b.send("T", "b", 2*time.Minute, 1)
		b.put(recalled.Recall(b.now()))
		expect(9, "a b c", false)
		expect(2, "a b", true)
		for _, key = range []string{"b", "c"} {
			expect(9, key, false)
		}
		key = "recalled"
		expect(9, "", false)
		key = ""
		b.sleep(time.Minute)
		expect(9, "b c", false)
		b.sleep(3 * time.Minute)
		b.expect("a b c")
	})
}

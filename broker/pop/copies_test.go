package pop

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"
)

// expireLog deletes all that the log has now, as retention does when space is short.
func (f *fixture) expireLog() {
	f.t.Helper()
	end := f.Store.Wrote()
	filler := strings.Repeat("x", 600_000)
	f.putTo("Filler", 0, filler, filler)
	f.must(f.Persist())
	f.Store.SetShortOfSpace(true)
	for i := 0; f.Store.MinPhy() < end; i++ {
		if i == 100 {
			f.t.Fatal("the popped messages keep their file")
		}
		f.sleep(10 * time.Second)
	}
}

func TestPoppedMessagesOutliveTheirFile(t *testing.T) {
	for name, order := range map[string]func(*Request){"ordered": ordered, "unordered": func(*Request) {}} {
		t.Run(name, func(t *testing.T) {
			run(t, func(f *fixture) {
				f.put(0, "a", "b", "c")
				handles := f.pop("a b c", order, func(r *Request) { r.Invisible = 30 * 24 * time.Hour })
				f.expireLog()
				f.expireLog()
				_, err := f.Store.CleanExpiredQueues(f.Topics.IsSystem)
				f.must(err)
				f = f.reopen(f.Disk.PowerCut(rand.New(rand.NewPCG(1, 2)))) // from the log
				f = f.reopen(f.Disk.Kill())                                // from the snapshot

				f.pop("", order)
				f.ack(handles[0])
				f.change(handles[1], 0, false)
				f.change(handles[2], 0, false)
				f.sleep(time.Second)
				f.pop("b' c'", order)
			}, "fileReservedTime=0")
		})
	}
}

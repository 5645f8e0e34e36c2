package pop

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

func byUser(name string) func(*Request) { return func(r *Request) { r.Account = account.User(name) } }

func TestUnsentResultsLeaveRoomForAnotherUser(t *testing.T) {
	run(t, func(f *fixture) {
		f.results.memory.SetCeiling(1 << 20)
		f.put(0, strings.Repeat("x", 50_000))
		finds := func(user string, i int) bool {
			res := new(Result)
			f.t.Cleanup(res.Release)
			f.ok(f.Pop(f.t.Context(), request(byUser(user), group(fmt.Sprint(user, i))), res))
			return res.Found
		}
		for i := 0; finds("greedy", i); i++ {
			if i == 100 {
				f.t.Fatal("greedy has met no limit")
			}
		}
		f.equal("modest gets its message", finds("modest", 0), true)
	})
}

type watchedAppender struct {
	Appender
	before func(by account.ID)
}

func (a watchedAppender) Append(batch []store.Message) (message.PhyOffset, error) {
	a.before(batch[0].Account)
	return a.Appender.Append(batch)
}

func TestSlowRetriesLeaveACopierForAnotherUser(t *testing.T) {
	run(t, func(f *fixture) {
		start, resume := time.Now(), make(chan struct{})
		defer synctest.Wait()
		defer close(resume)
		f.o.Appender = watchedAppender{f.o.Appender, func(by account.ID) {
			if by == account.User("greedy") && time.Since(start) > 5*time.Second {
				<-resume
			}
		}}
		f.put(0, "a")
		for i := range 2 * copiersMax {
			f.pop("a", byUser("greedy"), group(fmt.Sprint("greedy", i)))
		}
		f.sleep(time.Second)
		f.pop("a", byUser("modest"))
		before := f.Service.Stats().InFlight
		time.Sleep(11 * time.Second)
		f.equal("messages that were retried", before-f.Service.Stats().InFlight, int64(1))
	})
}

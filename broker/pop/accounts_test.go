package pop

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

func byUser(name string) func(*Request) { return func(r *Request) { r.Account = account.User(name) } }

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

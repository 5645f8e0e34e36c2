package longpoll_test

import (
	"testing"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/longpoll"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// Such a message wakes no pull, so only Park itself can notice it.
func TestParkSeesAMessageThatArrivesJustBeforeItsInsertion(t *testing.T) {
	p := brokertest.Open(t, faultfs.New())
	q := p.Store.Queue("T", 0)
	table := longpoll.New()
	unlock := table.LockStripe(q)
	parked := make(chan bool, 1)
	go func() { parked <- table.Park(&longpoll.Held{Queue: q}) }()
	testutil.Eventually(t, "Park to wait for its stripe", func() bool { return testutil.WaitsForALock("(*Table).Park") })

	batch := []store.Message{{Queue: q.Sequence(), Record: message.Record{Topic: []byte("T")}}}
	p.Store.Append(batch)
	if err := batch[0].Err; err != nil {
		t.Fatal(err)
	}
	p.WaitDispatched(t)
	unlock()
	if <-parked {
		t.Errorf("the pull waits for offset 0, although the queue ends at %d", q.Max())
	}
}

type neverMatches struct{ asked int }

func (f *neverMatches) Match(message.TagsCode) bool {
	f.asked++
	return false
}

func TestOneAccountGetsLittleOfDispatch(t *testing.T) {
	for _, pulls := range []int{1000, 20_000} {
		q := brokertest.Open(t, faultfs.New()).Store.Queue("T", 0)
		table := longpoll.New()
		filter := new(neverMatches)
		for range pulls {
			table.Park(&longpoll.Held{Queue: q, Account: account.User("greedy"), Filter: filter, Wake: func(*longpoll.Held) {}})
		}
		isWoken := false
		modest := account.User("modest")
		selective := &longpoll.Held{Queue: q, Account: modest, Filter: new(neverMatches)}
		table.Park(selective)
		table.Park(&longpoll.Held{Queue: q, Account: modest, Wake: func(*longpoll.Held) { isWoken = true }})

		table.Arrived(q, 0, make([]store.Unit, 500))
		if !isWoken || !table.Remove(selective) || filter.asked > 11_000 {
			t.Errorf("%d pulls: woken %v after %d matches", pulls, isWoken, filter.asked)
		}
		testutil.Eventually(t, "the pulls whose filter was not applied", func() bool { return table.Held() == int64(filter.asked/500) })
	}
}

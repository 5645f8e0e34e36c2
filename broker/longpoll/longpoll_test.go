package longpoll_test

import (
	"runtime"
	"strings"
	"testing"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/longpoll"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// parkWaitsForALock reports whether a goroutine is within Park, and has got as far as a mutex.
func parkWaitsForALock() bool {
	dump := make([]byte, 1<<20)
	dump = dump[:runtime.Stack(dump, true)]
	for stack := range strings.SplitSeq(string(dump), "\n\n") {
		if strings.Contains(stack, "(*Table).Park") && strings.Contains(stack, "(*Mutex).Lock") {
			return true
		}
	}
	return false
}

// Such a message wakes no pull, so only Park itself can notice it.
func TestParkSeesAMessageThatArrivesJustBeforeItsInsertion(t *testing.T) {
	p := brokertest.Open(t, faultfs.New())
	q := p.Store.Queue("T", 0)
	table := longpoll.New()
	unlock := table.LockStripe(q)
	parked := make(chan bool, 1)
	go func() { parked <- table.Park(&longpoll.Held{Queue: q}) }()
	testutil.Eventually(t, "Park to wait for its stripe", parkWaitsForALock)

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

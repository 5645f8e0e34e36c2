package broker_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// freeze blocks the event loops, so that requests stay in their sockets until thaw.
func freeze(b *Broker) (thaw func()) {
	thawed := make(chan struct{})
	var frozen sync.WaitGroup
	for _, l := range b.Parts().Front.Loops() {
		frozen.Add(1)
		if !l.Post(frontend.TaskFunc(func() { frozen.Done(); <-thawed })) {
			frozen.Done()
		}
	}
	frozen.Wait()
	return func() { close(thawed) }
}

// awaitLoops returns when each event loop has finished the iteration that it is in.
func awaitLoops(b *Broker) {
	for range 2 { // the first task may run within that iteration
		freeze(b)()
	}
}

// viaFrozenNode runs a test with a client of a frozen master, of a frozen slave, and of a slave
// whose master is frozen. clock is InVirtualTime or inRealTime.
func viaFrozenNode(t *testing.T, clock func(*testing.T, func(*testing.T)), run func(t *testing.T, entry, frozen, master *Broker)) {
	t.Parallel()
	for _, name := range []string{"master", "slave", "master behind a slave"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			clock(t, func(t *testing.T) {
				master, slave := Start(t, AsGRPCReplica()).Pair()
				entry, frozen := master, master
				if strings.Contains(name, "slave") {
					entry = slave
				}
				if name == "slave" {
					frozen = slave
				}
				run(t, entry, frozen, master)
			})
		})
	}
}

// inRealTime is for a client that leaves, because the broker asks the kernel about its socket.
func inRealTime(t *testing.T, run func(*testing.T)) { run(t) }

func TestAChangeOfAToolThatHasExitedIsRefused(t *testing.T) {
	viaFrozenNode(t, inRealTime, func(t *testing.T, entry, frozen, master *Broker) {
		tool := Dial(t, entry.Addr, wire.EncodingJSON)
		tool.CreateTopic("Other", 1)
		links := master.Stats().Gateway.Inbound
		before := entry.Stats().Gateway
		forwards := entry != frozen
		thaw := freeze(frozen)
		_, _ = tool.WriteRequest(DeletionOfT, WaitMax)
		if forwards {
			testutil.Eventually(t, "the slave to forward it", func() bool { return entry.Stats().Gateway.Forwarded > before.Forwarded })
			awaitLoops(entry)
		}
		tool.Close()
		if forwards {
			testutil.Eventually(t, "the slave to close its link", func() bool { return entry.Stats().Gateway.Links < before.Links })
			awaitLoops(entry)
		}
		thaw()
		testutil.Eventually(t, "the end of the connection", func() bool {
			isGone := entry == master && master.Stats().Network.Closed["peer_closed"] > 0 || master.Stats().Gateway.Inbound < links
			return isGone && master.Parts().Front.IsIdle()
		})
		if master.Parts().Topics.Find("T") == nil {
			t.Error("the deletion has taken effect")
		}
	})
}

func TestAChangeIsRefusedAfterALongStall(t *testing.T) {
	viaFrozenNode(t, InVirtualTime, func(t *testing.T, entry, frozen, master *Broker) {
		tool := Dial(t, entry.Addr, wire.EncodingJSON)
		tool.CreateTopic("Other", 1)
		thaw := freeze(frozen)
		_, _ = tool.WriteRequest(DeletionOfT, WaitMax)
		time.Sleep(4 * time.Second)
		thaw()
		if cmd := tool.Receive(); cmd.Code == 0 {
			t.Error("the deletion has succeeded")
		}
		testutil.Eventually(t, "a new change", func() bool {
			return tool.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Other"}, nil).Code == 0
		})
		if master.Parts().Topics.Find("T") == nil {
			t.Error("the deletion has taken effect")
		}
	})
}

func TestAChangeThatHasWaitedForAWorkerIsRefused(t *testing.T) {
	t.Parallel()
	deleteBehindABusyWorker(t, func(tool *Client) { tool.Close() })
	InVirtualTime(t, func(t *testing.T) {
		deleteBehindABusyWorker(t, func(*Client) { time.Sleep(5100 * time.Millisecond) })
	})
}

// deleteBehindABusyWorker requires that the deletion fails after what has happened meanwhile.
func deleteBehindABusyWorker(t *testing.T, meanwhile func(tool *Client)) {
	t.Helper()
	b := Start(t, With("peregrine.eventLoops=1"))
	tool := Dial(t, b.Addr, wire.EncodingJSON)
	tool.CreateTopic("T", 1)
	release := make(chan struct{})
	l := b.Parts().Front.Loops()[0]
	l.Post(frontend.TaskFunc(func() {
		for c := range l.Conns {
			c.Submit(new(frontend.Request), blockingJob{release})
		}
	}))
	testutil.Eventually(t, "the busy worker", func() bool { return b.Stats().Network.InFlight == 1 })
	_, _ = tool.WriteRequest(DeletionOfT, WaitMax)
	testutil.Eventually(t, "the deletion", func() bool { return b.Stats().Network.InFlight == 2 })
	meanwhile(tool)
	close(release)
	testutil.Eventually(t, "the end of the jobs", func() bool { return b.Stats().Network.InFlight == 0 })
	if b.Parts().Topics.Find("T") == nil {
		t.Error("the deletion has taken effect")
	}
}

func TestAGRPCSendIsRefusedAfterItsDeadline(t *testing.T) {
	viaFrozenNode(t, InVirtualTime, func(t *testing.T, entry, frozen, master *Broker) {
		producer := entry.DialGRPC("producer")
		producer.Send(NewMessage("T", "first"))
		thaw := freeze(frozen)
		ctx, cancel := context.WithTimeout(producer.Ctx, 300*time.Millisecond)
		defer cancel()
		_, _ = producer.SendMessage(ctx, SendOf(NewMessage("T", "late")))
		time.Sleep(time.Second)
		thaw()
		testutil.Eventually(t, "the next send", func() bool {
			response, _ := producer.SendMessage(producer.Ctx, SendOf(NewMessage("T", "next")))
			return response.GetStatus().GetCode() == pb.Code_OK
		})
		if got := master.Admin.Drain("T", 0, 0, 2); got[1] != "next" {
			t.Errorf("stored: %q", got)
		}
	})
}

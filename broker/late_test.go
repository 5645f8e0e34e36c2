package broker

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/front/frontend"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// freeze blocks the event loops, so that requests stay in their sockets until thaw.
func (b *testBroker) freeze() (thaw func()) {
	thawed := make(chan struct{})
	var frozen sync.WaitGroup
	for _, l := range b.front.Loops() {
		frozen.Add(1)
		if !l.Post(frontend.TaskFunc(func() { frozen.Done(); <-thawed })) {
			frozen.Done()
		}
	}
	frozen.Wait()
	return func() { close(thawed) }
}

var deletionOfT = client.Request{Code: wire.RequestDeleteTopicInBroker, Header: wire.TopicRequestHeader{Topic: "T"}}

// viaFrozenNode runs a test with a client of a frozen master, of a frozen slave, and of a slave
// whose master is frozen.
func viaFrozenNode(t *testing.T, run func(t *testing.T, entry, frozen, master *testBroker)) {
	t.Parallel()
	for _, name := range []string{"master", "slave", "master behind a slave"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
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
	}
}

func TestAChangeOfAToolThatHasExitedIsRefused(t *testing.T) {
	viaFrozenNode(t, func(t *testing.T, entry, frozen, master *testBroker) {
		tool := dial(t, entry.addr, wire.EncodingJSON)
		tool.createTopic("Other", 1)
		links := master.Stats().Gateway.Inbound
		thaw := frozen.freeze()
		_, _ = tool.WriteRequest(deletionOfT, waitMax)
		time.Sleep(100 * time.Millisecond) // for a slave to forward it
		tool.Close()
		time.Sleep(100 * time.Millisecond)
		thaw()
		testutil.Eventually(t, "the end of the connection", func() bool {
			isGone := entry == master && master.Stats().Network.Closed["peer_closed"] > 0 || master.Stats().Gateway.Inbound < links
			return isGone && master.front.IsIdle()
		})
		if master.topics.Find("T") == nil {
			t.Error("the deletion has taken effect")
		}
	})
}

func TestAChangeIsRefusedAfterALongStall(t *testing.T) {
	viaFrozenNode(t, func(t *testing.T, entry, frozen, master *testBroker) {
		tool := dial(t, entry.addr, wire.EncodingJSON)
		tool.createTopic("Other", 1)
		thaw := frozen.freeze()
		_, _ = tool.WriteRequest(deletionOfT, waitMax)
		time.Sleep(4 * time.Second)
		thaw()
		if cmd := tool.receive(); cmd.Code == 0 {
			t.Error("the deletion has succeeded")
		}
		testutil.Eventually(t, "a new change", func() bool {
			return tool.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Other"}, nil).Code == 0
		})
		if master.topics.Find("T") == nil {
			t.Error("the deletion has taken effect")
		}
	})
}

// The deadline is exact, whatever has delayed the request, and its connection stays open.
func TestAChangeIsRefusedAfterItsDeadline(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica()).Pair()
	tool := dial(t, slave.addr, wire.EncodingJSON)
	deleteBy := func(deadline string) (now wire.ClockTime) {
		cmd := tool.call(deletionOfT.Code, struct {
			Topic    string `wire:"topic"`
			Deadline string `wire:"deadline"`
		}{"T", deadline}, nil)
		text, _ := cmd.GetExt("clock")
		now, ok := wire.ParseClockTime(string(text))
		if !ok || master.topics.Find("T") == nil {
			t.Fatalf("the deadline %s got code %d %s", deadline, cmd.Code, cmd.Remark)
		}
		return now
	}
	now := deleteBy(wire.DeadlineUnknown)
	time.Sleep(20 * time.Millisecond)
	deleteBy(wire.ClockTime{ID: now.ID, Millis: now.Millis + 10}.String())
	deleteBy(wire.ClockTime{ID: "another", Millis: now.Millis + 1e9}.String())

	command := client.New(dial(t, slave.addr, wire.EncodingJSON).Conn, client.Options{})
	defer command.Close()
	if cmd, err := command.DoInTime(t.Context(), deletionOfT); err != nil || cmd.Code != 0 || master.topics.Find("T") != nil {
		t.Errorf("a deletion in time: %+v, %v", cmd, err)
	}
}

func TestAChangeThatHasWaitedForAWorkerIsRefused(t *testing.T) {
	t.Parallel()
	for _, leaves := range []bool{true, false} {
		b := Start(t, With("peregrine.eventLoops=1"))
		tool := dial(t, b.addr, wire.EncodingJSON)
		tool.createTopic("T", 1)
		release := make(chan struct{})
		l := b.front.Loops()[0]
		l.Post(frontend.TaskFunc(func() {
			for c := range l.Conns {
				c.Submit(new(frontend.Request), blockingJob{release})
			}
		}))
		testutil.Eventually(t, "the busy worker", func() bool { return b.Stats().Network.InFlight == 1 })
		_, _ = tool.WriteRequest(deletionOfT, waitMax)
		testutil.Eventually(t, "the deletion", func() bool { return b.Stats().Network.InFlight == 2 })
		if leaves {
			tool.Close()
		} else {
			time.Sleep(5100 * time.Millisecond)
		}
		close(release)
		testutil.Eventually(t, "the end of the jobs", func() bool { return b.Stats().Network.InFlight == 0 })
		if b.topics.Find("T") == nil {
			t.Errorf("the deletion has taken effect; its tool had left: %v", leaves)
		}
	}
}

func TestAGRPCSendIsRefusedAfterItsDeadline(t *testing.T) {
	viaFrozenNode(t, func(t *testing.T, entry, frozen, master *testBroker) {
		producer := entry.dialGRPC("producer")
		producer.send(newMessage("T", "first"))
		thaw := frozen.freeze()
		ctx, cancel := context.WithTimeout(producer.ctx, 300*time.Millisecond)
		defer cancel()
		_, _ = producer.SendMessage(ctx, sendOf(newMessage("T", "late")))
		time.Sleep(time.Second)
		thaw()
		testutil.Eventually(t, "the next send", func() bool {
			response, _ := producer.SendMessage(producer.ctx, sendOf(newMessage("T", "next")))
			return response.GetStatus().GetCode() == pb.Code_OK
		})
		if got := master.admin.drain("T", 0, 0, 2); got[1] != "next" {
			t.Errorf("stored: %q", got)
		}
	})
}

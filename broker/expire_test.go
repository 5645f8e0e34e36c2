package broker_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

func TestClockStepsHideNoUnexpiredMessage(t *testing.T) {
	t.Parallel()
	type sent struct {
		topic   string
		minutes int64
	}
	for name, row := range map[string]struct {
		sent  []sent
		looks []int64 // when the reserve time of an hour is applied
		first message.QueueOffset
	}{
		"behind between new ones": {[]sent{{"T", -180}, {"T", 0}, {"T", -120}, {"T", 0}}, []int64{0}, 1},
		"behind at the start":     {[]sent{{"T", -180}, {"U", 0}, {"T", -120}, {"T", 0}}, []int64{0}, 1},
		"an old step":             {[]sent{{"T", -180}, {"T", -300}, {"T", -90}, {"T", 0}}, []int64{0}, 3},
		"expires later":           {[]sent{{"T", -180}, {"T", 0}, {"T", -120}, {"T", 30}}, []int64{0, 61}, 3},
		"ahead and corrected":     {[]sent{{"T", -180}, {"T", 0}}, []int64{600, 0}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			s := OpenPastStore(t, faultfs.New())
			defer s.Shutdown()
			for _, m := range row.sent {
				s.Put(m.minutes, m.topic, "x", "")
			}
			s.SetReserveTime("T", time.Hour)
			for _, minutes := range row.looks {
				s.Minutes.Store(minutes)
				s.ExpireTopics()
			}
			if first := s.Queue("T", 0).First(); first != row.first {
				t.Errorf("the queue starts at %d, want %d", first, row.first)
			}
		})
	}
}

func TestReserveTimeHoldsForEveryReader(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	s := OpenPastStore(t, disk)
	light := ToLight("%LMQ%a") + "KEYS\x01k\x02INNER_MULTI_QUEUE_OFFSET\x01"
	old := s.Put(-180, "T", "old", light+"0\x02")
	s.Put(0, "T", "new", light+"1\x02")
	s.Shutdown()

	b := Start(t, OnDisk(disk), WithLightQueues())
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	b.Settle()
	held := c.ExpectPop(PopHeader("holds", "T", 0), "new old")
	c.CreateWith("T", "+reserve.time=1")

	expectOnlyNew := func(group string) {
		t.Helper()
		b.Settle()
		awaitIndex(b)
		expectRecords(c, PullHeader("T", 0, 0, "*"), "21 to 1:")
		expectRecords(c, PullHeader("%LMQ%a", 0, 0, "*"), "0 to 2: 1+1")
		for _, topic := range []string{"T", "%LMQ%a"} {
			h := PopHeader(group, topic, 0)
			c.ExpectPop(h, "new")
		}
		if _, found := queryKey(c, "T", "k", false); !slices.Equal(found, []string{"new"}) {
			t.Errorf("found by key: %s", strings.Join(found, " "))
		}
		c.ExpectReply(wire.ResponseSystemError, wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: int64(old)}, "")
		if at := offsetIn(c.Call(wire.RequestSearchOffsetByTimestamp, searchHeader("T", 0, "LOWER"), nil)); at != 1 {
			t.Errorf("a search by time finds offset %d", at)
		}
	}
	b.Store.ExpireTopics()
	expectOnlyNew("first")

	// The expired message is given back first, so its retry would arrive no later than the other.
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(held[1].Ack, 0), "")
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(held[0].Ack, 0), "")
	c.ExpectPop(PopHeader("holds", "T", 10_000), "new'")

	b.Shutdown()
	b = Start(t, OnDisk(disk), WithLightQueues())
	c = Dial(t, b.Addr, wire.EncodingJSON)
	expectOnlyNew("second")

	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	c.CreateTopic("T", 1)
	if _, found := queryKey(c, "T", "k", false); len(found) > 0 {
		t.Errorf("found in a deleted topic: %q", found)
	}
}

package broker

import (
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/engine"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/wire"
)

// pastStore is a store whose clock can be set, in minutes from the present.
type pastStore struct {
	*store.Store
	t       *testing.T
	engine  *engine.Engine
	minutes atomic.Int64
}

func openPastStore(t *testing.T, disk *faultfs.FS) *pastStore {
	t.Helper()
	cfg, _, err := config.Load([]string{"storePathRootDir=/data", "brokerIP1=127.0.0.1", "mappedFileSizeCommitLog=16777216",
		"mappedFileSizeConsumeQueue=60000", "maxHashSlotNum=1000", "maxIndexNum=20000"}, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	s := &pastStore{t: t}
	present := time.Now().UnixMilli()
	clock := func() message.Millis { return message.Millis(present + s.minutes.Load()*60_000) }
	if s.Store, err = store.Open(store.Options{FS: disk, Config: cfg, Now: clock}); err == nil {
		s.engine, err = engine.New(s.Store, cfg, engine.Options{})
	}
	if err == nil {
		err = s.engine.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func (s *pastStore) put(minutes int64, topic, body, properties string) message.PhyOffset {
	s.t.Helper()
	s.minutes.Store(minutes)
	host := message.Host{IPLen: 4}
	batch := []store.Message{{Queue: s.Queue(topic, 0).Sequence(), Record: message.Record{Topic: []byte(topic), Body: []byte(body),
		BodyCRC: message.BodyCRC([]byte(body)), Properties: []byte(properties), BornHost: host, StoreHost: host}}}
	end := s.Append(batch)
	s.engine.Gate().Appended(end)
	s.engine.WakeDispatcher()
	if err := s.engine.WaitDispatched(end, time.Now().Add(20*time.Second)); err != nil || batch[0].Err != nil {
		s.t.Fatal(err, batch[0].Err)
	}
	return batch[0].PhyOffset
}

func (s *pastStore) close() {
	if err := s.engine.Stop(time.Now().Add(20 * time.Second)); err != nil {
		s.t.Error(err)
	}
	if err := s.Close(true); err != nil {
		s.t.Error(err)
	}
}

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
			s := openPastStore(t, faultfs.New())
			defer s.close()
			for _, m := range row.sent {
				s.put(m.minutes, m.topic, "x", "")
			}
			s.SetReserveTime("T", time.Hour)
			for _, minutes := range row.looks {
				s.minutes.Store(minutes)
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
	s := openPastStore(t, disk)
	light := toLight("%LMQ%a") + "KEYS\x01k\x02INNER_MULTI_QUEUE_OFFSET\x01"
	old := s.put(-180, "T", "old", light+"0\x02")
	s.put(0, "T", "new", light+"1\x02")
	s.close()

	b := Start(t, OnDisk(disk), WithLightQueues())
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 1)
	b.settle()
	held := c.expectPop(popHeader("holds", "T", 0), "new old")
	c.createWith("T", "+reserve.time=1")

	expectOnlyNew := func(group string) {
		t.Helper()
		b.settle()
		b.awaitIndex()
		c.expectRecords(pullHeader("T", 0, 0, "*"), "21 to 1:")
		c.expectRecords(pullHeader("%LMQ%a", 0, 0, "*"), "0 to 2: 1+1")
		for _, topic := range []string{"T", "%LMQ%a"} {
			h := popHeader(group, topic, 0)
			c.expectPop(h, "new")
		}
		if _, found := c.query("T", "k", false); !slices.Equal(found, []string{"new"}) {
			t.Errorf("found by key: %s", strings.Join(found, " "))
		}
		c.expectReply(wire.ResponseSystemError, wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: int64(old)}, "")
		if at := offsetIn(c.call(wire.RequestSearchOffsetByTimestamp, searchHeader("T", 0, "LOWER"), nil)); at != 1 {
			t.Errorf("a search by time finds offset %d", at)
		}
	}
	b.store.ExpireTopics()
	expectOnlyNew("first")

	// The expired message is given back first, so its retry would arrive no later than the other.
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(held[1].ack, 0), "")
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(held[0].ack, 0), "")
	c.expectPop(popHeader("holds", "T", 10_000), "new'")

	b.stop()
	b = Start(t, OnDisk(disk), WithLightQueues())
	c = dial(t, b.addr, wire.EncodingJSON)
	expectOnlyNew("second")

	c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	c.createTopic("T", 1)
	if _, found := c.query("T", "k", false); len(found) > 0 {
		t.Errorf("found in a deleted topic: %q", found)
	}
}

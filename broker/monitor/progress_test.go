package monitor

import (
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/progress"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
)

func TestAgesAfterTheDeadlineComeOnlyFromTheCache(t *testing.T) {
	parts := brokertest.Open(t, faultfs.New())
	q := parts.Store.Queue("T", 0)
	record := store.Message{Queue: q.Sequence(), Record: message.Record{Topic: []byte("T"), StoreHost: brokertest.Host}}
	parts.Engine.Gate().Appended(parts.Store.Append([]store.Message{record, record}))
	parts.WaitDispatched(t)
	at := func(offset message.QueueOffset) *Progress {
		return &Progress{Queues: []progress.InQueue{{Committed: offset, Delivered: 2, End: 2, Queue: q}}}
	}
	stored, _ := q.StoreTimeAt(0)
	times := storeTimes{deadline: time.Now().Add(time.Hour)}
	times.setAges(at(0), stored)

	times.deadline = time.Time{}
	if p := at(0); !times.setAges(p, stored+7) || p.LagAge != 7 || p.ReadyAge != 0 {
		t.Errorf("a cached offset: %+v", p)
	}
	if p := at(1); times.setAges(p, stored) || p.HasAges {
		t.Errorf("a new offset: %+v", p)
	}
	if p := at(2); !times.setAges(p, stored) || p.LagAge != 0 {
		t.Errorf("no lag: %+v", p)
	}
}

func TestScheduledRetriesFallOnlyByThoseThatAreGone(t *testing.T) {
	last := scheduled{count: 100, sentBack: 100}
	for later, want := range map[scheduled]int64{{sentBack: 100}: 100, {sentBack: 150, due: 40}: 100, {sentBack: 100, due: 40}: 60} {
		if got := last.leftAt(later); got != want {
			t.Errorf("at %+v: got %d, want %d", later, got, want)
		}
	}
}

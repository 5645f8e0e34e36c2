package recovery

import (
	"errors"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// Narrowing the window keeps every reference below its new end.
func TestUnorderedRefsWindow(t *testing.T) {
	var w unorderedRefs
	w.to = 1 << 40
	for i := range 2 * unorderedRefsMax {
		w.list = append(w.list, unorderedRef{phy: message.PhyOffset((i * 7919) % (2 * unorderedRefsMax) / 3)})
	}
	before := map[message.PhyOffset]int{}
	for _, n := range w.list {
		before[n.phy]++
	}
	w.shorten()
	if len(w.list) > unorderedRefsMax || len(w.list) < unorderedRefsMax-3 {
		t.Fatalf("%d references kept", len(w.list))
	}
	for _, n := range w.list {
		if n.phy >= w.to {
			t.Fatalf("kept a reference to %d, past the window end %d", n.phy, w.to)
		}
		before[n.phy]--
	}
	for phy, left := range before {
		if phy < w.to && left != 0 {
			t.Errorf("%d references to %d were dropped", left, phy)
		}
	}
	for i := range w.list {
		w.list[i].phy = 5
	}
	w.list = append(w.list, w.list...)
	for len(w.list) <= unorderedRefsMax {
		w.list = append(w.list, unorderedRef{phy: 5})
	}
	if w.shorten(); w.to != 6 || len(w.list) != unorderedRefsMax {
		t.Errorf("references to one offset: %d kept, window end %d", len(w.list), w.to)
	}
}

// A unit that spans two sectors is trusted only if its ext unit matches the record.
func TestUnitsInTwoSectorsKeepTheirExtAddresses(t *testing.T) {
	for end := range 60 {
		r, q, units := withExtUnits(t, end+1)
		for i, u := range units {
			if ok, err := r.isDurable(q, message.QueueOffset(i), u, -1); !ok || err != nil {
				t.Errorf("unit %d of %d: %v, %v", i, end+1, ok, err)
			}
			if !spansSectors(message.QueueOffset(i), r.set.QueueFileBytes) {
				continue
			}
			u.Tags-- // simulate a torn address
			if i > 0 {
				u.Tags = units[i-1].Tags
			}
			ext, ok := q.ExtAt(format.ExtPosition(u.Tags))
			var v message.View
			if _, err := r.log.ReadRecord(nil, u.Phy, &v); err != nil {
				t.Fatal(err)
			}
			if isDurable, err := r.isDurable(q, message.QueueOffset(i), u, -1); err != nil ||
				ok && isDurable != (ext.Stored == v.StoreTimestamp) {
				t.Errorf("unit %d with another's address: %v, %v", i, isDurable, err)
			}
		}
	}
}

// withExtUnits returns a recovery that considers its n records durable, their queue, and the units
// as stored.
func withExtUnits(t *testing.T, n int) (*recovery, *consumequeue.Queue, []format.Unit) {
	t.Helper()
	env := storetest.QuietEnv(faultfs.New(), storetest.Settings("/s", func(s *base.Settings) { s.ExtWrite = true }))
	dir, err := datadir.Open(env)
	if err != nil {
		t.Fatal(err)
	}
	ticks := message.Millis(0)
	log := commitlog.New(env, func() message.Millis { ticks++; return 1000 + ticks/3 }) // some neighbours share a store time
	log.Start()
	defer log.Stop()
	q := consumequeue.NewTable(env, dir, log).Queue("T", 0)
	for range n {
		batch := []commitlog.Message{{Queue: q.Sequence(), Record: storetest.NewRecord("T", 0, "m")}}
		log.Append(batch)
		m := &batch[0]
		u := format.Unit{Phy: m.PhyOffset, Size: int32(m.Size()), Tags: message.TagsCode(message.JavaHash([]byte("TagA")))}
		if err := errors.Join(m.Err, q.AppendUnits(m.QueueOffset, []format.Unit{u}), q.WritePending()); err != nil {
			t.Fatal(err)
		}
	}
	units := make([]format.Unit, n)
	if _, err := q.ReadRaw(units, 0, q.Max()); err != nil || !units[0].Tags.IsExtAddress() {
		t.Fatalf("first unit %v: %v", units[0], err)
	}
	return &recovery{fsys: env.FS, set: env.Settings, log: log, segments: log.Segments(), durableTo: log.Wrote()}, q, units
}

// A power cut can leave more index items past the end of the log than one window holds.
func TestSearchGoesOnAfterAWindowWithoutAMatch(t *testing.T) {
	r := &recovery{lay: &datadir.Layout{}}
	r.limit = 1000
	r.unordered.to = 100
	next, err := r.nextByUnorderedRef(0, r.limit)
	if next != -1 || err != nil {
		t.Fatalf("found %d, %v", next, err)
	}
	if w := r.unordered; w.from != 99 || w.to != r.limit {
		t.Errorf("the last window is (%d, %d), want (99, %d)", w.from, w.to, r.limit)
	}
}

package light

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"testing"

	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/kv"
	"peregrine/store/kv/pebbledb"
)

const storeDir = "/store"

// openDB returns a database that has what fill writes. The caller closes it.
func openDB(t *testing.T, disk *faultfs.FS, fill func(kv.Batch)) kv.DB {
	t.Helper()
	options := kv.Options{FS: disk, Dir: Dir(storeDir), Logger: slog.New(slog.DiscardHandler)}
	db, err := kv.Open(pebbledb.Open, options, func(db kv.DB) error {
		return db.Write(func(b kv.Batch) error { fill(b); return nil })
	})
	testutil.Must(t, err)
	return db
}

// phyOf returns the log offset of the record that putUnits gives to a queue offset.
func phyOf(offset message.QueueOffset) message.PhyOffset { return message.PhyOffset(100 * offset) }

func putUnits(b kv.Batch, name string, from, to message.QueueOffset) {
	for offset := from; offset < to; offset++ {
		value := make([]byte, format.UnitBytes)
		format.EncodeUnit(value, format.Unit{Phy: phyOf(offset), Size: 100})
		b.Set(unitKey(name, offset), value)
	}
}

func offsetsOf(t *testing.T, db kv.DB, name string) (offsets []message.QueueOffset) {
	t.Helper()
	testutil.Must(t, eachUnit(db, name, 0, math.MaxInt64, func(offset message.QueueOffset, _ format.Unit) bool {
		offsets = append(offsets, offset)
		return true
	}))
	return offsets
}

func TestQueuesAreReadBackAfterAClose(t *testing.T) {
	disk := faultfs.New()
	saved := position{applied: mark{phy: 300, end: 400, sum: 7}, deletion: mark{phy: 10, end: 20, sum: 8}}
	db := openDB(t, disk, func(b kv.Batch) {
		head{min: 1, max: 3, first: 100, last: 200}.put(b, "%LMQ%a")
		putUnits(b, "%LMQ%a", 1, 3)
		// This name continues the first name, whose units must stay apart.
		head{min: 3, max: 4, first: 300, last: 300}.put(b, "%LMQ%ab")
		putUnits(b, "%LMQ%ab", 3, 4)
		head{min: 9, max: 9}.put(b, "%LMQ%expired")
		head{}.put(b, "%LMQ%unused")
		saved.put(b)
	})
	testutil.Must(t, errors.Join(db.Flush(), db.Close()))

	s, err := OpenSnapshot(disk, storeDir, pebbledb.Open)
	testutil.Must(t, err)
	defer s.Close()
	var heads []string
	testutil.Must(t, eachHead(s, "", func(name []byte, h head) bool {
		heads = append(heads, fmt.Sprintf("%s %v", name, h))
		return true
	}))
	testutil.Equal(t, "heads", heads, []string{"%LMQ%a {1 3 100 200}", "%LMQ%ab {3 4 300 300}", "%LMQ%expired {9 9 0 0}"})
	testutil.Equal(t, "offsets of the first queue", offsetsOf(t, s, "%LMQ%a"), []message.QueueOffset{1, 2})
	testutil.Equal(t, "position", fmt.Sprint(s.position), fmt.Sprint(saved))
}

// The queue is long enough for the binary search, and has a hole in which probes land.
func TestSplitAgreesWithALinearSearch(t *testing.T) {
	const name, first, last = "%LMQ%a", 5, 5 * singleUnitsMax
	db := openDB(t, faultfs.New(), func(b kv.Batch) {
		putUnits(b, name, first, 2*singleUnitsMax)
		putUnits(b, name, 3*singleUnitsMax, last+1)
	})
	defer db.Close()
	offsets := offsetsOf(t, db, name)
	whole := head{min: first, max: last + 1, first: phyOf(first), last: phyOf(last)}
	for at := range whole.max + 1 {
		wantEnd := whole.min
		wantRest := head{min: whole.max, max: whole.max, last: whole.last}
		older, _ := slices.BinarySearch(offsets, at)
		if older > 0 {
			wantEnd = offsets[older-1] + 1
		}
		if older < len(offsets) {
			wantRest.min = offsets[older]
			wantRest.first = phyOf(offsets[older])
		}
		end, rest, err := split(db, name, whole, phyOf(at))
		testutil.Must(t, err)
		if end != wantEnd || rest != wantRest {
			t.Fatalf("split at %d: got %d and %+v, want %d and %+v", phyOf(at), end, rest, wantEnd, wantRest)
		}
	}
}

func TestWhichQueuesStayInMemory(t *testing.T) {
	for _, c := range []struct {
		name  string
		queue queue
		stays bool
	}{
		{"unused", queue{}, false},
		{"all messages have expired", queue{head: head{min: 4, max: 4}}, true},
		{"an append is in progress", queue{pins: 1}, true},
		{"a record is not applied yet", queue{next: 1, assigning: true}, true},
		{"a delayed message is to come", queue{awaited: true}, true},
	} {
		memory := budget.NewLedgers(budget.Process()).Open(budget.LightQueues)
		queues := newTable(memory, nil)
		key := idOf("%LMQ%a")
		q := queues.get(key)
		*q = c.queue
		queues.dropIfUnused(key, q)
		testutil.Equal(t, c.name+": stays", queues.find(key) != nil, c.stays)
		testutil.Equal(t, c.name+": memory", memory.Used(), int64(queues.len())*queueBytes)
	}
}

// oneValue is a database in which every scan finds the same value.
type oneValue struct {
	kv.DB
	value []byte
}

func (db oneValue) Scan(from, _ []byte, visit func(key, value []byte) bool) error {
	visit(from, db.value)
	return nil
}

// lastValue is a batch that remembers the value that was set last.
type lastValue struct {
	kv.Batch
	value []byte
}

func (b *lastValue) Set(_, value []byte) { b.value = value }

// A value of another length must be reported as kv.ErrCorrupt, which makes a start rebuild the
// database.
func FuzzStoredValue(f *testing.F) {
	const text = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGH"
	for _, length := range []int{0, headBytes - 1, headBytes, 2 * markBytes, 2*markBytes + 1} {
		f.Add([]byte(text[:length]))
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		db := oneValue{value: value}
		var written lastValue

		p, found, err := readPosition(db)
		testutil.Equal(t, "corrupt as a position", errors.Is(err, kv.ErrCorrupt), len(value) != 2*markBytes)
		if found {
			p.put(&written)
			testutil.Equal(t, "the position, written again", written.value, value)
		}

		err = eachHead(db, "", func(_ []byte, h head) bool {
			if h.max != 0 {
				h.put(&written, "")
				testutil.Equal(t, "the head, written again", written.value, value)
			}
			return true
		})
		testutil.Equal(t, "corrupt as a head", errors.Is(err, kv.ErrCorrupt), len(value) != headBytes)
	})
}

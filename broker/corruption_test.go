package broker_test

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// Recovery after a clean shutdown reads no records, so pulls are the first to find corruption. They
// skip and log only the affected record or unit. A full scan repairs a
// corrupt unit and records a corrupt range.
func TestCorruptionAfterCleanShutdown(t *testing.T) {
	t.Parallel()
	const count, hit = 100, 50
	const unitBytes = 20
	flip := func(at int64) func(record, unit []byte) {
		return func(record, _ []byte) { record[at] ^= 0x40 }
	}
	unit := func(u store.Unit) func(record, unit []byte) {
		return func(_, b []byte) {
			binary.BigEndian.PutUint64(b, uint64(u.Phy))
			binary.BigEndian.PutUint32(b[8:], uint32(u.Size))
			binary.BigEndian.PutUint64(b[12:], uint64(u.Tags))
		}
	}
	for name, corruption := range map[string]struct {
		do    func(record, unit []byte)
		entry bool // the queue unit is corrupt, not the record
	}{
		"zeroed header":             {do: func(record, _ []byte) { clear(record[:48]) }},
		"all zeros":                 {do: func(record, _ []byte) { clear(record) }},
		"total size":                {do: flip(3)},
		"total size huge":           {do: flip(1)},
		"magic":                     {do: flip(5)},
		"position":                  {do: flip(34)},
		"body":                      {do: func(record, _ []byte) { record[len(record)/2] ^= 1 }},
		"queue offset":              {do: flip(23)},
		"queue":                     {do: flip(15)},
		"zeroed unit":               {do: unit(store.Unit{}), entry: true},
		"unit past the log":         {do: unit(store.Unit{Phy: 1 << 40, Size: 200}), entry: true},
		"unit with negative offset": {do: unit(store.Unit{Phy: -5, Size: 200}), entry: true},
		"unit with negative size":   {do: unit(store.Unit{Phy: 300, Size: -1}), entry: true},
		"unit with huge size":       {do: func(_, unit []byte) { unit[9] ^= 0x04 }, entry: true},
		"unit one byte short":       {do: func(_, unit []byte) { unit[11]-- }, entry: true},
		"unit of the first record":  {do: func(_, unit []byte) { clear(unit[:8]) }, entry: true},
	} {
		t.Run(name, func(t *testing.T) {
			fsys := faultfs.New()
			settings := []string{AsyncFlush, SmallFiles, "mappedFileSizeConsumeQueue=" + strconv.Itoa(unitBytes*1000)}
			b := Start(t, OnDiskAt(fsys, "/s"), With(settings...))
			c := Dial(t, b.Addr, wire.EncodingBinary)
			var want []string
			for i := range count {
				body := "message " + strconv.Itoa(i) + strings.Repeat("x", 1000+i)
				c.MustSend(SendHeader("Hit", 0, ""), []byte(body))
				c.MustSend(SendHeader("Other", 0, ""), []byte(body))
				want = append(want, body)
			}
			c.Drain("Hit", 0, 0, count)
			var one [1]store.Unit
			q := b.Store.Queue("Hit", 0)
			if n, err := q.ReadUnits(one[:], hit); n != 1 || err != nil {
				t.Fatal(n, err)
			}
			b.Shutdown()

			edit(t, fsys, "/s/commitlog/00000000000000000000", int64(one[0].Phy), int(one[0].Size), func(record []byte) {
				edit(t, fsys, "/s/consumequeue/Hit/0/00000000000000000000", hit*unitBytes, unitBytes, func(unit []byte) {
					corruption.do(record, unit)
				})
			})
			less := slices.Delete(slices.Clone(want), hit, hit+1)
			b = Start(t, OnDiskAt(fsys, "/s"), With(settings...))
			if from := b.Store.Recovery().From; from != b.Store.Recovery().End {
				t.Fatalf("recovery scanned from %d", from)
			}
			c = Dial(t, b.Addr, wire.EncodingBinary)
			for range 2 {
				expectBodies(c, "Hit", less)
			}
			expectBodies(c, "Other", want)
			if b.Stats().SkippedUnits == 0 {
				t.Error("no skipped unit is counted")
			}
			if got := b.Stats().Corrupt; got != 1 {
				t.Errorf("%d corrupt ranges, want 1", got)
			}
			testutil.Contains(t, "the log", b.Log.String(), "topic=Hit", "offset=50", "/s/consumequeue/Hit/0/0")
			if !corruption.entry {
				testutil.Contains(t, "the log", b.Log.String(), "/s/commitlog/0")
			}
			testutil.Equal(t, "warnings about the unit", b.Log.Count("skipping corrupt ConsumeQueue entry"), 1)
			b.Shutdown()

			removeTree(t, fsys, "/s/peregrine.state")
			b = Start(t, OnDiskAt(fsys, "/s"), With(settings...))
			c = Dial(t, b.Addr, wire.EncodingBinary)
			if from := b.Store.Recovery().From; from != 0 {
				t.Errorf("the next recovery scanned only from %d", from)
			}
			if corruption.entry {
				expectBodies(c, "Hit", want)
			} else {
				expectBodies(c, "Hit", less)
			}
			expectBodies(c, "Other", want)
			b.Shutdown()
		})
	}
}

// edit changes n bytes of a file in place.
func edit(t *testing.T, fsys sysio.FS, path string, at int64, n int, change func([]byte)) {
	t.Helper()
	f, err := fsys.OpenFile(filepath.FromSlash(path), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	b := make([]byte, n)
	if _, err = f.ReadAt(b, at); err == nil {
		change(b)
		_, err = f.WriteAt(b, at)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// expectBodies pulls all of queue 0 and compares the bodies.
func expectBodies(c *Client, topic string, bodies []string) {
	c.T.Helper()
	var got []string
	for from := int64(0); ; {
		cmd := c.Pull(PullHeader(topic, 0, from, "*"))
		switch wire.ResponseCode(cmd.Code) {
		case wire.ResponseSuccess:
			for _, v := range Records(c.T, cmd.Body) {
				got = append(got, string(v.Body))
				if int64(v.QueueOffset) < from {
					c.T.Fatalf("%s: offset %d after %d", topic, v.QueueOffset, from)
				}
			}
		case wire.ResponsePullRetryImmediately:
		case wire.ResponsePullNotFound:
			if !slices.Equal(got, bodies) {
				c.T.Errorf("%s: %d messages, want %d", topic, len(got), len(bodies))
			}
			return
		default:
			c.T.Fatalf("pull: code %d %s", cmd.Code, cmd.Remark)
		}
		next, _ := cmd.GetExt("nextBeginOffset")
		at, err := strconv.ParseInt(string(next), 10, 64)
		if err != nil || at <= from {
			c.T.Fatalf("%s: pull at %d has next offset %q", topic, from, next)
		}
		from = at
	}
}

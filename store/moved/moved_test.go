package moved

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

var queues = []*Name{{Topic: "A"}, {Topic: "A", ID: 1}, {Topic: "A", IsLight: true}, {Topic: "B"}}

type failer interface{ Fatalf(string, ...any) }

func must(t failer, err error) {
	if err != nil {
		t.Fatalf("%v", err)
	}
}

func open(t failer, disk sysio.FS) *Store {
	return openWith(t, disk, func(text string) { t.Fatalf("a loss is listed: %s", text) })
}

func openWith(t failer, disk sysio.FS, reportLoss func(text string)) *Store {
	must(t, errors.Join(disk.MkdirAll("/s", sysio.DirMode), disk.SyncDir("/")))
	s, err := Open(Options{FS: disk, Root: "/s", Logger: slog.New(slog.DiscardHandler),
		ReportLoss: func(_ bool, _ func(string, ...any), text string, _ ...any) { reportLoss(text) },
		TopicStart: func(string) message.PhyOffset { return 0 }})
	must(t, err)
	return s
}

// recordAt returns a record whose body is its log offset.
func recordAt(phy message.PhyOffset) []byte {
	body := fmt.Append(nil, phy)
	host := message.Host{IPLen: 4}
	r := message.Record{Topic: []byte("T"), PhyOffset: phy, Body: body, BodyCRC: message.BodyCRC(body), BornHost: host, StoreHost: host}
	b := make([]byte, r.Size())
	r.EncodeTo(b)
	return b
}

func fromLog(dst []byte, next []Entry, v *message.View) ([]byte, error) {
	b := append(dst, recordAt(next[0].Unit.Phy)...)
	return b, message.ParseView(b[len(dst):], v)
}

func entryAt(queue *Name, offset message.QueueOffset, phy message.PhyOffset) Entry {
	return Entry{Queue: queue, Offset: offset, Unit: format.Unit{Phy: phy, Size: int32(len(recordAt(phy)))}}
}

// model has the log offset of each moved message.
type model map[Name]map[message.QueueOffset]message.PhyOffset

func (m model) check(t failer, s *Store, end message.QueueOffset) {
	for name, want := range m {
		offsets := slices.Sorted(maps.Keys(want))
		for from := range end {
			found, err := s.Find(name, from, 3)
			must(t, err)
			i, isMoved := slices.BinarySearch(offsets, from)
			if (len(found) == 0) != (i == len(offsets)) || (len(found) > 0 && found[0].Offset != offsets[i]) {
				t.Fatalf("%v from %d: found %+v among %v", name, from, found, offsets)
			}
			var v message.View
			if _, err := s.ReadRecord(nil, name, from, &v); !isMoved {
				if !errors.Is(err, base.ErrOutOfRange) {
					t.Fatalf("%v has the missing offset %d: %v", name, from, err)
				}
				continue
			} else if err != nil || v.PhyOffset != want[from] {
				t.Fatalf("%v at %d has the record %d, want %d: %v", name, from, v.PhyOffset, want[from], err)
			}
			if _, err := s.Message(want[from], &v); err != nil || v.PhyOffset != want[from] {
				t.Fatalf("log offset %d has the record %d: %v", want[from], v.PhyOffset, err)
			}
		}
	}
}

func TestStoreFollowsItsModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		disk := faultfs.New()
		s, m := open(t, disk), model{}
		for _, q := range queues {
			m[*q] = map[message.QueueOffset]message.PhyOffset{}
		}
		// Each record has the same offset in all queues, and is moved for some of them.
		var end message.QueueOffset
		phyOf := func(offset message.QueueOffset) message.PhyOffset { return 1000 * message.PhyOffset(offset) }
		t.Repeat(map[string]func(*rapid.T){
			"add": func(t *rapid.T) {
				var entries []Entry
				start := phyOf(end)
				for range rapid.IntRange(1, 4).Draw(t, "records") {
					for _, q := range queues {
						if rapid.IntRange(0, 2).Draw(t, "chance") == 0 {
							entries = append(entries, entryAt(q, end, phyOf(end)))
							m[*q][end] = phyOf(end)
						}
					}
					end++
				}
				if len(entries) > 0 {
					must(t, s.Add(t.Context(), start, entries, fromLog))
				}
			},
			"rewrite": func(t *rapid.T) {
				files := s.Files()
				if len(files) == 0 {
					return
				}
				files = files[rapid.IntRange(0, len(files)-1).Draw(t, "first"):]
				files = files[:rapid.IntRange(1, len(files)).Draw(t, "files")]
				var kept []Entry
				for _, f := range files {
					entries, err := s.Entries(f)
					must(t, err)
					for _, e := range entries {
						if rapid.IntRange(0, 3).Draw(t, "chance") > 0 {
							kept = append(kept, e)
						} else {
							delete(m[*e.Queue], e.Offset)
						}
					}
				}
				must(t, s.Rewrite(t.Context(), files, kept))
				must(t, s.Reindex())
			},
			"delete a queue": func(t *rapid.T) {
				q := rapid.SampledFrom(queues).Draw(t, "queue")
				must(t, s.Forget(map[Name]message.PhyOffset{*q: phyOf(end)}))
				clear(m[*q])
			},
			"power cut": func(t *rapid.T) {
				disk = disk.PowerCut(nil)
				s = open(t, disk)
			},
			"": func(t *rapid.T) { m.check(t, s, end) },
		})
	})
}

// A new replica has a file that its master has joined, and still has a part of it in its log.
func TestLaterFileTakesOverFromAFileThatReachesIntoTheLog(t *testing.T) {
	s, q := open(t, faultfs.New()), queues[0]
	must(t, s.Add(t.Context(), 0, []Entry{entryAt(q, 0, 100), entryAt(q, 3, 1300)}, fromLog))
	must(t, s.Add(t.Context(), 1000, []Entry{entryAt(q, 2, 1200), entryAt(q, 3, 1300)}, fromLog))
	model{*q: {0: 100, 2: 1200, 3: 1300}}.check(t, s, 5)
}

func FuzzFile(f *testing.F) {
	disk := faultfs.New()
	s := open(f, disk)
	must(f, s.Add(f.Context(), 0, []Entry{entryAt(queues[0], 0, 0), entryAt(queues[0], 1, 200), entryAt(queues[2], 7, 200)}, fromLog))
	path := s.Files()[0].Path
	intact, err := sysio.ReadFile(disk, path)
	must(f, err)
	for at := 0; at < len(intact); at += 7 {
		damaged := slices.Clone(intact)
		damaged[at] ^= 0x10
		f.Add(damaged)
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		disk := disk.Kill()
		must(t, sysio.ReplaceWith(disk, path, sysio.FileMode, content))
		served, losses := 0, 0
		s := openWith(t, disk, func(string) { losses++ })
		for offset, phy := range []message.PhyOffset{0, 200} {
			var v message.View
			if record, err := s.ReadRecord(nil, *queues[0], message.QueueOffset(offset), &v); err == nil {
				served++
				if !slices.Equal(record, recordAt(phy)) {
					t.Errorf("offset %d has the record %q", offset, record)
				}
			}
			_, _ = s.Message(phy, &v)
		}
		if served < 2 && losses == 0 && len(content) == len(intact) {
			t.Errorf("%d of 2 records are served, and no loss is listed", served)
		}
	})
}

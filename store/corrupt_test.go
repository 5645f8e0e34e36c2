package store

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

func corruptVariants(t *testing.T) []storetest.Variant {
	t.Helper()
	return storetest.Variants(t, filepath.Join("testdata", "corrupt.json"))
}

// memoryRoot is where inMemory puts a directory.
const memoryRoot = "/store"

// inMemory copies a real directory into an in-memory file system.
func inMemory(t *testing.T, root string) *faultfs.FS {
	t.Helper()
	fsys := faultfs.New()
	for path, content := range dirContents(t, root) {
		to := filepath.Join(memoryRoot, strings.TrimPrefix(path, root))
		if err := fsys.MkdirAll(filepath.Dir(to), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := base.WriteSynced(fsys, to, content); err != nil {
			t.Fatal(err)
		}
	}
	return fsys
}

// everyFile is snapshot for an in-memory file system. It skips RocksDB's files.
func everyFile(t *testing.T, fsys *faultfs.FS, dir string, all map[string]string) map[string]string {
	t.Helper()
	entries, err := fsys.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		path := filepath.Join(dir, e.Name)
		switch {
		case e.Name == "rocksdbstore":
		case e.Dir:
			everyFile(t, fsys, path, all)
		default:
			content, err := sysio.ReadFile(fsys, path)
			if err != nil {
				t.Fatal(err)
			}
			all[path] = string(content)
		}
	}
	return all
}

// messageKey identifies a message by queue and offset.
type messageKey struct {
	topic  string
	id     message.QueueID
	offset message.QueueOffset
}

// messages lists the expected messages with their positions.
func (e expectation) messages() map[messageKey]message.PhyOffset {
	all := map[messageKey]message.PhyOffset{}
	for topic, queues := range e.Queues {
		for id, q := range queues {
			n, _ := strconv.Atoi(id)
			for _, m := range q.Messages {
				all[messageKey{topic, message.QueueID(n), message.QueueOffset(m[0])}] = message.PhyOffset(m[1])
			}
		}
	}
	return all
}

// checkServed compares got with want. It empties got.
func checkServed(t *testing.T, round int, got, want map[messageKey]message.PhyOffset) {
	t.Helper()
	for at, phy := range want {
		if got[at] != phy {
			t.Errorf("round %d: %v points to %d, want %d", round, at, got[at], phy)
		}
		delete(got, at)
	}
	for at, phy := range got {
		t.Errorf("round %d: %v serves %d", round, at, phy)
	}
}

// served returns all visible messages and checks each against its record.
func served(t *testing.T, s *Store) map[messageKey]message.PhyOffset {
	t.Helper()
	all := map[messageKey]message.PhyOffset{}
	s.Queues(func(q *Queue) bool {
		if q.Min() == q.Max() {
			return true
		}
		for i, u := range unitsOf(t, q) {
			if u.IsPreBlank() {
				continue
			}
			offset := q.Min() + message.QueueOffset(i)
			buf := make([]byte, u.Size)
			var v message.View
			if _, err := s.ReadAt(buf, u.Phy); err != nil {
				t.Fatal(err)
			}
			var problem string
			switch err := message.ParseView(buf, &v); {
			case err != nil:
				problem = "cannot be parsed: " + err.Error()
			case !v.CheckCRC():
				problem = "has a wrong checksum"
			case v.QueueOffset != offset && !isDeliveredAt(q, offset, u):
				problem = fmt.Sprint("has the queue offset ", v.QueueOffset)
			case v.PhyOffset != u.Phy:
				problem = fmt.Sprint("has the physical offset ", v.PhyOffset)
			case format.TornProperties(v.Properties):
				problem = "has torn properties"
			}
			if problem != "" {
				t.Errorf("%s-%d at %d serves the record at %d, which %s", q.Topic(), q.ID(), offset, u.Phy, problem)
			}
			all[messageKey{q.Topic(), q.ID(), offset}] = u.Phy
		}
		return true
	})
	return all
}

// isDeliveredAt reports whether a consumer gets the record of u with this queue offset in its
// header. A shifted record (format.IsShifted) has that offset only in the delivered copy.
func isDeliveredAt(q *Queue, offset message.QueueOffset, u Unit) bool {
	var read, delivered message.View
	record, err := q.ReadRecord(nil, offset, u, &read)
	return err == nil && message.ParseView(record, &delivered) == nil && delivered.QueueOffset == offset
}

// corruptionOutcome gives the expected end of the log and the lost records for each variant.
var corruptionOutcome = map[string]struct {
	end      message.PhyOffset
	lost     func(phy message.PhyOffset) bool
	cut      bool   // a torn tail is truncated
	wantText string // expected in the log output
}{
	"torn-tail":               {end: 491666, lost: from(491666), cut: true, wantText: "partly written"},
	"torn-properties":         {end: 491666, lost: from(491666), cut: true, wantText: "partly written"},
	"torn-header":             {end: 491666, lost: from(491666), cut: true, wantText: "partly written"},
	"short-file":              {end: 491666, lost: from(491666), cut: true, wantText: "treating it as partly written"},
	"flipped-last-file":       {end: 491911, lost: only(472817), wantText: "skipping corrupt log range"},
	"flipped-first-file":      {end: 491911, lost: only(13083), wantText: "skipping corrupt log range"},
	"zeroed-cq-tail":          {end: 491911},
	"cq-all-behind":           {end: 491911},
	"cq-ahead-of-log":         {end: 476145, lost: from(476145), wantText: "queues point past the end of the log"},
	"cq-ahead-file-lost":      {end: 458752, lost: from(458752), wantText: "queues point past the end of the log"},
	"missing-newest-index":    {end: 491911},
	"missing-all-index":       {end: 491911},
	"garbage-after-last":      {end: 491911, cut: true, wantText: "partly written"},
	"stale-record-after-last": {end: 491911, cut: true, wantText: "partly written"},
	"missing-cq-queue":        {end: 491911},
	"missing-all-cq":          {end: 491911},
	"missing-checkpoint":      {end: 491911},
	"intact":                  {end: 491911},
}

func from(first message.PhyOffset) func(message.PhyOffset) bool {
	return func(phy message.PhyOffset) bool { return phy >= first }
}

func only(one message.PhyOffset) func(message.PhyOffset) bool {
	return func(phy message.PhyOffset) bool { return phy == one }
}

// Every variant serves all readable messages at their offsets and continues its queues: at the
// first start, after a clean shutdown and after a crash.
func TestCorruptDirectoriesServeWhatIsReadable(t *testing.T) {
	whole := readExpectation(t, "clean-5.5.0").messages()
	intact := inMemory(t, unpack(t, "clean-5.5.0", t.TempDir()))
	for _, v := range corruptVariants(t) {
		t.Run(v.Name, func(t *testing.T) {
			want, known := corruptionOutcome[strings.TrimSuffix(v.Name, "-abort")]
			if !known {
				t.Fatal("no outcome for it")
			}
			fsys, set := v.Make(t, intact, memoryRoot), storetest.Settings(memoryRoot)
			for round := range 4 {
				var lines testutil.Log
				s := openLogged(t, fsys, set, &lines)
				r := s.Recovery()
				mustDispatch(t, s, r.RedispatchFrom)
				got := served(t, s)
				lost := 0
				for at, phy := range whole {
					if want.lost != nil && want.lost(phy) {
						lost++
						if p, ok := got[at]; ok {
							t.Errorf("round %d: %v serves the record at %d", round, at, p)
						}
					} else if got[at] != phy {
						t.Errorf("round %d: %v points to %d, want %d", round, at, got[at], phy)
					}
				}
				if len(got) != len(whole)-lost {
					t.Errorf("round %d: %d messages, want %d", round, len(got), len(whole)-lost)
				}
				if s.Wrote() != want.end {
					t.Errorf("round %d: the log ends at %d, want %d", round, s.Wrote(), want.end)
				}
				if round == 0 && (r.TruncatedBytes > 0) != want.cut {
					t.Errorf("%d bytes cut", r.TruncatedBytes)
				}
				if round == 0 && !strings.Contains(lines.String(), want.wantText) {
					t.Errorf("no line says %q:\n%s", want.wantText, lines.String())
				}
				if round == 1 && r.CorruptCount > 0 && !strings.Contains(lines.String(), "previously found corrupt") {
					t.Errorf("a later start does not log the corruption:\n%s", lines.String())
				}
				if round == 1 && r.Checked != 0 {
					t.Errorf("%d records scanned after a clean shutdown", r.Checked)
				}
				if v.Apache.Starts && v.Apache.Served > len(got)+1 {
					t.Errorf("Apache serves %d, this %d", v.Apache.Served, len(got))
				}
				if round == 1 {
					s.abandon()
				} else {
					closeTest(t, s, true)
				}
			}
			checkNextOffsets(t, fsys, set, whole, want.lost)
		})
	}
}

// checkNextOffsets checks that every queue continues after its last message, even a corrupt one.
func checkNextOffsets(
	t *testing.T, fsys sysio.FS, set base.Settings, whole map[messageKey]message.PhyOffset, lost func(message.PhyOffset) bool,
) {
	t.Helper()
	next := map[*Queue]message.QueueOffset{}
	s := openTest(t, fsys, set)
	defer s.Close(true)
	for at, phy := range whole {
		q := s.Queue(at.topic, at.id)
		if phy < s.Wrote() || lost == nil || !lost(phy) {
			next[q] = max(next[q], at.offset+1)
		}
	}
	for q, want := range next {
		if m := send(t, s, q, "next"); m.QueueOffset != want || m.PhyOffset+message.PhyOffset(m.Size()) > s.Wrote() {
			t.Errorf("%s-%d: the next message got offset %d, want %d", q.Topic(), q.ID(), m.QueueOffset, want)
		}
	}
}

// The archives in testdata/corrupt equal the generated variants, and every valid record that Apache
// RocketMQ served from them is served.
func TestCorruptApacheDirectories(t *testing.T) {
	t.Parallel()
	dir := filepath.Join("testdata", "corrupt")
	intact := inMemory(t, unpack(t, "clean-5.5.0", t.TempDir()))
	for _, v := range corruptVariants(t) {
		t.Run(v.Name, func(t *testing.T) {
			fsys := inMemory(t, testutil.Unpack(t, filepath.Join(dir, v.Name+".tar.gz"), t.TempDir()))
			got := everyFile(t, v.Make(t, intact, memoryRoot), memoryRoot, map[string]string{})
			for path, content := range everyFile(t, fsys, memoryRoot, map[string]string{}) {
				if got[path] != content {
					t.Errorf("%s differs", path)
				}
			}
			s := openTest(t, fsys, storetest.Settings(memoryRoot))
			defer s.Close(true)
			mustDispatch(t, s, s.Recovery().RedispatchFrom)
			all := slices.Collect(func(yield func(message.PhyOffset) bool) {
				for _, phy := range served(t, s) {
					if !yield(phy) {
						return
					}
				}
			})
			for _, phy := range apacheServed(t, filepath.Join(dir, v.Name+".expected.json")) {
				corrupt := corruptionOutcome[strings.TrimSuffix(v.Name, "-abort")].lost
				if !slices.Contains(all, phy) && (corrupt == nil || !corrupt(phy)) {
					t.Errorf("Apache serves the record at %d", phy)
				}
			}
		})
	}
}

func apacheServed(t *testing.T, path string) (all []message.PhyOffset) {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var e struct {
		Queues map[string]map[string]struct{ Messages [][]any }
	}
	if err := json.Unmarshal(text, &e); err != nil {
		t.Fatal(err)
	}
	for _, queues := range e.Queues {
		for _, q := range queues {
			for _, m := range q.Messages {
				all = append(all, message.PhyOffset(m[1].(float64)))
			}
		}
	}
	return all
}

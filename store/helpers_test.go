package store

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

func quietLogger() *slog.Logger { return slog.New(slog.DiscardHandler) }

func openTest(t testing.TB, fsys sysio.FS, set base.Settings) *Store {
	t.Helper()
	s, err := open(fsys, set, quietLogger(), nowMillis, nil)
	if err != nil {
		t.Fatal(err)
	}
	s.DispatchedTo(s.Confirmed)
	return s
}

// openLogged is openTest with log output.
func openLogged(t testing.TB, fsys sysio.FS, set base.Settings, lines io.Writer) *Store {
	t.Helper()
	s, err := open(fsys, set, slog.New(slog.NewTextHandler(lines, nil)), nowMillis, nil)
	if err != nil {
		t.Fatal(err)
	}
	s.DispatchedTo(s.Confirmed)
	return s
}

func closeTest(t testing.TB, s *Store, clean bool) {
	t.Helper()
	if err := s.Close(clean); err != nil {
		t.Fatal(err)
	}
}

// abandon simulates kill -9: it stops the goroutines and closes the files without syncing or
// removing anything.
func (s *Store) abandon() {
	s.closeOnce.Do(func() {
		s.loops.Cancel()
		s.log.Stop()
		s.loops.Stop()
		s.release()
	})
}

// newMessage is one message for q.
func newMessage(q *Queue, body string) Message {
	return Message{Queue: q.Sequence(), Record: storetest.NewRecord(q.Topic(), q.ID(), body)}
}

// send appends one message and returns it.
func send(t testing.TB, s *Store, q *Queue, body string) Message {
	t.Helper()
	batch := []Message{newMessage(q, body)}
	s.Append(batch)
	if batch[0].Err != nil {
		t.Fatalf("append: %v", batch[0].Err)
	}
	return batch[0]
}

// dispatchFrom is a minimal dispatcher for [from, Confirmed). It skips unparsable ranges and
// corrupt headers that recovery reported, and resumes at the next file after other unparsable data.
func dispatchFrom(s *Store, from message.PhyOffset) error {
	buf := make([]byte, s.SegmentBytes())
	segment := message.PhyOffset(s.SegmentBytes())
	corrupt, headers := map[message.PhyOffset]int64{}, map[message.PhyOffset]bool{}
	for _, d := range s.Recovery().Corrupt {
		corrupt[d.Phy], headers[d.Phy] = d.Bytes, d.Kind.InHeader()
	}
	for pos := from; pos < s.Confirmed(); {
		if n := corrupt[pos]; n > 0 && (!s.queues.IsCorrupt(pos) || headers[pos]) {
			pos += message.PhyOffset(n)
			continue
		}
		n, err := readRecordAt(s, buf, pos)
		if err != nil {
			return err
		}
		var v message.View
		err = message.ParseView(buf[:n], &v)
		if errors.Is(err, message.ErrBlank) || (err != nil && (pos/segment+1)*segment < s.Confirmed()) {
			pos = (pos/segment + 1) * segment
			continue
		}
		if err != nil {
			return fmt.Errorf("at %d: %w", pos, err)
		}
		if format.EntersQueue(v.SysFlag) {
			u := Unit{Phy: pos, Size: v.Size, Tags: v.TagsCode()}
			if format.IsDelayed(&v) {
				u.Tags = message.TagsCode(v.StoreTimestamp + 1000)
			}
			if err := writeUnits(s.Queue(string(v.Topic), v.QueueID), v.QueueOffset, u); err != nil {
				return err
			}
		}
		pos += message.PhyOffset(v.Size)
	}
	return nil
}

// writeUnits appends units and writes them at once, for tests that inspect or damage the files.
func writeUnits(q *Queue, first message.QueueOffset, units ...Unit) error {
	return errors.Join(q.AppendUnits(first, units), q.WritePending())
}

// readRecordAt is ReadAt that stops early if a short read covers the record.
func readRecordAt(s *Store, buf []byte, pos message.PhyOffset) (int, error) {
	if n, err := s.ReadAt(buf[:min(len(buf), 2048)], pos); err == nil && message.ParseView(buf[:n], new(message.View)) == nil {
		return n, nil
	}
	return s.ReadAt(buf, pos)
}

func mustDispatch(t testing.TB, s *Store, from message.PhyOffset) {
	t.Helper()
	if err := dispatchFrom(s, from); err != nil {
		t.Fatal(err)
	}
}

// unitsOf reads all visible units of a queue from its files.
func unitsOf(t testing.TB, q *Queue) []Unit {
	t.Helper()
	units := make([]Unit, q.Max()-q.Min())
	for done := 0; done < len(units); {
		n, err := q.ReadUnits(units[done:], q.Min()+message.QueueOffset(done))
		if err != nil {
			t.Fatal(err)
		}
		done += n
	}
	return units
}

// bodyAt reads the record at phy and returns its body.
func bodyAt(t testing.TB, s *Store, u Unit) string {
	t.Helper()
	buf := make([]byte, u.Size)
	if n, err := s.ReadAt(buf, u.Phy); err != nil || n != len(buf) {
		t.Fatalf("read %d at %d: %d, %v", len(buf), u.Phy, n, err)
	}
	var v message.View
	if err := message.ParseView(buf, &v); err != nil {
		t.Fatalf("record at %d: %v", u.Phy, err)
	}
	if v.PhyOffset != u.Phy || !v.CheckCRC() {
		t.Fatalf("record at %d says it is at %d, CRC right: %v", u.Phy, v.PhyOffset, v.CheckCRC())
	}
	return string(v.Body)
}

// unpack puts a packed data directory below dir and returns its root.
func unpack(t testing.TB, name, dir string) string {
	t.Helper()
	return testutil.Unpack(t, filepath.Join("testdata", name+".tar.gz"), dir)
}

// dirContents is every file below root with its content.
func dirContents(t testing.TB, root string) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir(root, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		files[path] = string(content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// dirOf returns the directory of q below parent, which is consumequeue or consumequeue_ext.
func dirOf(parent string, q *Queue) string {
	return filepath.Join(parent, q.Topic(), fmt.Sprint(q.ID()))
}

// syncedEnd returns the end of the durable units of q.
func syncedEnd(q *Queue) message.QueueOffset {
	saved, _ := q.Snapshot(true)
	return saved.Max
}

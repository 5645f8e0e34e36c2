package light

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/kv"
)

// Snapshot reads the light queues of a store directory, on which a broker may be running. It has
// what that has flushed.
type Snapshot struct {
	kv.DB
	fsys sysio.FS
	position
}

// OpenSnapshot returns nil, nil if the directory has no light queues. Close the result after use.
func OpenSnapshot(fsys sysio.FS, root string, engine kv.Engine) (_ *Snapshot, err error) {
	if exists, err := kv.Exists(fsys, Dir(root)); !exists {
		return nil, err
	}
	s := &Snapshot{fsys: fsys}
	s.DB, err = kv.Open(engine, kv.Options{FS: fsys, Dir: Dir(root), Logger: slog.New(slog.DiscardHandler), ReadOnly: true},
		func(db kv.DB) (err error) {
			s.position, _, err = readPosition(db)
			return err
		})
	if err != nil {
		return nil, err
	}
	return s, nil
}

// Discard makes the next Open rebuild the light queues of a store directory from the log.
func Discard(fsys sysio.FS, root string) error {
	return errors.Join(base.WriteSynced(fsys, filepath.Join(Dir(root), kv.CorruptName), ""), fsys.SyncDir(Dir(root)))
}

// Discarded reports whether the next Open will rebuild them.
func Discarded(fsys sysio.FS, root string) bool {
	marked, _ := kv.Exists(fsys, filepath.Join(Dir(root), kv.CorruptName))
	return marked
}

// Applied returns the log offset up to which the snapshot has the units.
func (s *Snapshot) Applied() message.PhyOffset { return s.applied.end }

// Queues calls visit for each queue from the name from on, until it returns false.
func (s *Snapshot) Queues(from string, visit func(name string, first, end message.QueueOffset) bool) error {
	return eachHead(s, from, func(name []byte, h head) bool { return visit(string(name), h.min, h.max) })
}

// Units calls visit for the units of a queue from an offset on, until it returns false.
func (s *Snapshot) Units(name string, from message.QueueOffset, visit func(message.QueueOffset, format.Unit) bool) error {
	return eachUnit(s, name, from, math.MaxInt64, visit)
}

// checker compares the records with the units.
type checker struct {
	*Snapshot
	heads   map[string]head
	absent  map[string]message.PhyOffset // records that must be followed by a deletion of their queue
	matched int64                        // units that lead to their record
	wrong   int64
	example string // the first difference
}

// Verify compares the queues with the log, and describes how they differ or returns "". After a
// power loss they may be ahead of the log, which Open corrects and Verify does not report.
func (s *Snapshot) Verify(log format.Segments) (problem string, _ error) {
	sc := &format.Scanner{FS: s.fsys, Locate: log.At}
	defer sc.Close()

	// The database covers no record that is still in the log.
	if len(log) == 0 || s.applied.end <= log[0].Start {
		return "", nil
	}

	// The log lacks the last applied record, so the next start rolls the queues back.
	if b, err := sc.Peek(s.applied.phy, sampleBytes); len(b) < sampleBytes || markOf(b, 0).sum != s.applied.sum {
		return "", sysio.IgnoreMissing(err) // the retention of a running broker may have deleted the file
	}

	c := &checker{Snapshot: s, heads: map[string]head{}, absent: map[string]message.PhyOffset{}}
	if err := eachHead(s, "", func(name []byte, h head) bool { c.heads[string(name)] = h; return true }); err != nil {
		return "", err
	}

	whole := true // every record was read
	for at := log[0].Start; at < s.applied.end; {
		status, err := sc.Read(at)
		if err == nil && status == format.RecordValid {
			err = c.check(&sc.View)
		}
		switch {
		case err != nil:
			return "", sysio.IgnoreMissing(err) // the retention of a running broker may have deleted the file
		case status == format.NoFile:
			// With a file missing, the units cannot be accounted for.
			return "", nil
		case status == format.RecordValid || status == format.RecordCorrupt:
			at = sc.At + message.PhyOffset(sc.View.Size)
			whole = whole && status == format.RecordValid && !sc.View.IsFiller()
		default:
			at = sc.Segment().End
			whole = whole && status == format.RecordBlank
		}
	}

	// Look for missing and stray units only if every record was read. An unreadable record may be
	// the deletion that explains a missing unit, or the record to which a stray unit belongs.
	if whole {
		if err := c.checkRest(log[0].Start); err != nil {
			return "", err
		}
	}
	if c.wrong == 0 {
		return "", nil
	}
	return fmt.Sprintf("%d entries of light message queues do not agree with the log; for example, %s", c.wrong, c.example), nil
}

func (c *checker) report(n int64, text string, args ...any) {
	c.wrong += n
	if c.example == "" {
		c.example = fmt.Sprintf(text, args...)
	}
}

func (c *checker) check(v *message.View) (err error) {
	deletion := string(v.Topic) == message.LightDeletionTopic
	seen := map[string]bool{}
	for name, offset := range v.LightOffsets() {
		// Follow the rules of Service.collect, which adds only one unit if a record repeats a name.
		if seen[string(name)] || (!deletion && !enters(v)) {
			continue
		}
		seen[string(name)] = true
		if deletion || offset == 0 {
			// The queue ends or restarts here, which explains why its earlier records have no
			// units.
			delete(c.absent, string(name))
		}
		switch h := c.heads[string(name)]; {
		case deletion:
		case h.empty() || v.PhyOffset < h.first:
			// The queue has no unit for this record. That is right if a deletion follows.
			// Do not note a record whose offset is below the queue's first offset. It has expired,
			// and a running broker has trimmed its unit, since the log files were listed.
			if h.max == 0 || offset >= h.min {
				c.absent[string(name)] = v.PhyOffset
			}
		default:
			var u format.Unit
			err = errors.Join(err, eachUnit(c, string(name), offset, offset+1, func(_ message.QueueOffset, found format.Unit) bool {
				u = found
				return false
			}))
			if u == (format.Unit{Phy: v.PhyOffset, Size: v.Size, Tags: v.TagsCode()}) && offset >= h.min && offset < h.max {
				c.matched++
			} else {
				c.report(1, "offset %d of %q does not lead to the record at %d", offset, name, v.PhyOffset)
			}
		}
	}
	return err
}

// checkRest reports records whose queue is missing, and units that no record has claimed.
func (c *checker) checkRest(minPhy message.PhyOffset) error {
	skipped, err := hasSkipped(c)
	if err != nil {
		return err
	}
	for name, phy := range c.absent {
		if skipped && !message.IsLiteQueue(name) {
			// The database has skipped a part of the log, which can have records of queues other
			// than lite topics. The first start with enableLmq reads those records.
			continue
		}
		// Report nothing if the newest deletion is ahead of the applied position. The record right
		// after that position may then have deleted this queue.
		if c.deletion.end <= c.applied.end {
			c.report(1, "%q lacks the record at %d", name, phy)
		}
	}

	// Units below minPhy are not counted, because trimming follows retention with a delay.
	stray := -c.matched
	err = scan(c, []byte{unitPrefix}, []byte{unitPrefix + 1}, format.UnitBytes, func(_, value []byte) bool {
		if format.DecodeUnit(value).Phy >= minPhy {
			stray++
		}
		return true
	})

	// A unit that check has reported as wrong is also unmatched, and so counts as stray. Do not
	// report it twice.
	if stray > 0 && c.wrong == 0 {
		c.report(stray, "an entry of a light message queue points to a record that does not name that queue")
	}
	return err
}

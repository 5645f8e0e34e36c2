package pop

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"

	"peregrine/broker/migrate/apachepop"
	"peregrine/broker/state/statelog"
	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// snapshotName is the file in Options.Dir.
const snapshotName = "popState.bin"

// snapshotVersion is the first byte of the file.
const snapshotVersion = 2

// snapshotFile is popState.bin, and what is known about its content.
type snapshotFile struct {
	fs   sysio.FS
	path string

	// mu guards the fields below. It is held from taking a snapshot until that is written, so that
	// an older one never replaces a newer one. It comes before the subscriptions' locks.
	mu     sync.Mutex
	exists bool
	// isCorrupt makes the next write keep the file under another name, like a table's file.
	isCorrupt bool
	// imported says how much of Apache RocketMQ's POP state had been taken over when the file was
	// written.
	imported     apachepop.Marks
	apacheTimers bool // see apachepop.Source.HasTimers
	// trust is written into the next snapshot of a master, and tells the next start which saved
	// offsets to believe.
	trust     trust
	recovered bool // the state in memory is complete, and may replace the file
}

// CheckFormat fails if a newer release has written the snapshot in dir. Taking that file for
// corrupt would lose what the newer release can still read.
func CheckFormat(fsys sysio.FS, dir string) error {
	path := filepath.Join(dir, snapshotName)
	// Any other problem with the file is reported when the broker loads it.
	var version [1]byte
	if _, err := sysio.ReadFileAt(fsys, path, version[:], 0); err != nil || version[0] <= snapshotVersion {
		return nil
	}
	// Only the checksum of the whole file tells a higher version from a corrupt first byte.
	data, _ := sysio.ReadFile(fsys, path)
	if _, err := parseSnapshot(data); errors.Is(err, dataformat.ErrNewer) {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}

// read returns the snapshot. A missing or corrupt one is empty, and no reason not to start: the
// state is rebuilt from the POP log, or else Recover reports what is lost. It requires mu.
func (file *snapshotFile) read(logger *slog.Logger) (*snapshot, error) {
	file.imported = apachepop.Marks{}
	data, err := sysio.ReadFile(file.fs, file.path)
	if errors.Is(err, fs.ErrNotExist) {
		return &snapshot{}, nil
	} else if err != nil {
		return nil, err
	}
	file.exists = true

	f, err := parseSnapshot(data)
	if errors.Is(err, dataformat.ErrNewer) {
		return nil, fmt.Errorf("%s: %w", file.path, err)
	}
	if err != nil {
		file.isCorrupt = true
		logger.Warn("state file is corrupt", "file", file.path,
			"consequence", "acknowledged POP messages may be delivered again", "err", err)
		return &snapshot{}, nil
	}
	file.imported = f.imported
	return f, nil
}

// write replaces the file. It requires mu.
func (file *snapshotFile) write(f *snapshot) error {
	if file.isCorrupt {
		if err := sysio.IgnoreMissing(file.fs.Rename(file.path, file.path+".damaged")); err != nil {
			return err
		}
		file.isCorrupt = false
	}
	if err := sysio.AtomicWriteFile(file.fs, file.path, f.encode(), false); err != nil {
		return err
	}
	file.exists = true
	file.imported = f.imported
	return nil
}

// trust says whether Recover believes a saved offset that differs from the subscription's. The
// values are stored.
type trust uint8

const (
	// trustHigher is the normal case. The offsets are saved periodically, so a lower one is only
	// out of date. A higher one is progress that was made without this package.
	trustHigher trust = iota
	// trustAll is written by Close, right after the offsets. Any difference then means that
	// something else, such as Apache RocketMQ, has moved the offset since.
	trustAll
	// trustNone is written while the unacknowledged messages of Apache RocketMQ are taken over,
	// which lowers the committed offsets. The file of offsets may still hold Apache's, which are
	// past those messages.
	trustNone
)

// snapshot is the state of all subscriptions, each as of its own position in the POP log.
type snapshot struct {
	trust trust
	// position is the offset in the POP log at which a replay begins. No part has an earlier
	// position.
	position message.QueueOffset
	wrote    message.PhyOffset // the end of the CommitLog when it was begun
	imported apachepop.Marks
	parts    []snapshotPart
}

// snapshotPart is a record that builds a part of a subscription.
type snapshotPart struct {
	position message.QueueOffset
	record   []byte
}

// encode returns version, trust, position, wrote, the counted marks, the parts and a CRC-32.
func (f *snapshot) encode() []byte {
	b := binary.AppendVarint([]byte{snapshotVersion, byte(f.trust)}, int64(f.position))
	b = binary.AppendVarint(b, int64(f.wrote))
	b = binary.AppendVarint(b, int64(len(f.imported)))
	for _, name := range slices.Sorted(maps.Keys(f.imported)) {
		b = binary.AppendVarint(appendText(b, name), int64(f.imported[name]))
	}
	for _, p := range f.parts {
		b = appendText(binary.AppendVarint(b, int64(p.position)), p.record)
	}
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
}

// parseSnapshot validates the whole file. The result aliases data.
func parseSnapshot(data []byte) (*snapshot, error) {
	end := len(data) - crc32.Size
	if end < 0 || crc32.ChecksumIEEE(data[:end]) != binary.BigEndian.Uint32(data[end:]) {
		return nil, errors.New("wrong checksum")
	}

	r := reader{rest: data[:end]}
	version := r.byte()
	if version > snapshotVersion {
		return nil, dataformat.Unknown("the file", int(version), snapshotVersion)
	}
	r.require(version == snapshotVersion)
	f := &snapshot{trust: trust(r.byte()), position: message.QueueOffset(r.number()), imported: apachepop.Marks{}}
	f.wrote = message.PhyOffset(r.number())
	r.require(f.trust <= trustNone && f.position >= 0)
	for n := r.number(); n > 0 && r.err == nil; n-- {
		name := string(r.bytes())
		f.imported[name] = message.QueueOffset(r.number())
	}

	// All parts are checked now, so that Recover never applies half of a file.
	var entries []entry
	for len(r.rest) > 0 {
		p := snapshotPart{message.QueueOffset(r.number()), r.bytes()}
		var err error
		_, entries, err = parseRecord(p.record, entries)
		r.require(err == nil)
		f.parts = append(f.parts, p)
	}
	return f, r.err
}

// logEnd returns the queue offset of the next record in the POP log.
func (s *Service) logEnd() message.QueueOffset {
	if q := s.o.Store.LookupQueue(logTopic, 0); q != nil {
		// Not Max: a record is applied as soon as it is appended, before it is dispatched.
		return q.Next()
	}
	return 0
}

// image returns entries that build the subscription. Applying only a prefix of them skips no
// unacknowledged message.
func (sub *subscription) image(yield func(entry) bool) {
	for q := range sub.eachQueue {
		// Start at the first unacknowledged message, and let each delivery move the position on.
		if !yield(q.entry(opSeek, q.first())) {
			return
		}
		for d := range q.each {
			if !yield(d.entry(d.lease)) {
				return
			}
		}

		for d := range q.each {
			if d.recipient != 0 && !yield(d.confirmation(d.recipient)) {
				return
			}
			if d.copyEnd != 0 && !yield(d.copyEntry(d.copyEnd)) {
				return
			}
		}

		// Only now is it safe to pass the acknowledged messages after the last delivery.
		if q.live > 0 && !yield(q.entry(opSkip, q.next)) {
			return
		}
		if q.attempt != "" && !yield(q.attemptEntry(q.attempt)) {
			return
		}
	}
}

// eachImagePart passes the entries that build the subscription's whole state to f, as many at a
// time as fit into one record, until f fails.
func (sub *subscription) eachImagePart(f func([]entry) error) error {
	total := 0
	for range sub.image {
		total++
	}
	w := sub.s.scratches.Get().(*scratch)
	defer sub.s.scratches.Put(w)
	if total <= entriesPerRecord {
		w.entries = slices.AppendSeq(w.entries[:0], sub.image)
		return f(w.entries)
	}

	count := (total-1)/(entriesPerRecord-1) + 1
	index := 0
	w.entries = w.entries[:0]
	for e := range sub.image {
		if len(w.entries) == entriesPerRecord {
			if err := f(w.entries); err != nil {
				return err
			}
			w.entries = w.entries[:0]
			index++
		}
		if len(w.entries) == 0 {
			w.entries = append(w.entries, partHeader(e, index, count))
		}
		w.entries = append(w.entries, e)
	}
	return f(w.entries)
}

// partHeader returns the entry that begins each record if a subscription's whole state takes
// several records. It carries the record's index and the number of records. It is an opSkip to
// offset 0 in the queue of the next entry, which has no effect in any release.
func partHeader(next entry, index, count int) entry {
	return entry{op: opSkip, retry: next.retry, id: next.id, lease: lease{repeats: int32(index), invisible: message.Millis(count)}}
}

// partOf returns the numbers in the partHeader of a record, or zeros if it has none.
func partOf(entries []entry) (index, count int) {
	if len(entries) == 0 || entries[0].op != opSkip {
		return 0, 0
	}
	return int(entries[0].repeats), int(entries[0].invisible)
}

// snapshot returns the current state.
func (s *Service) snapshot(wrote message.PhyOffset) *snapshot {
	f := &snapshot{trust: s.file.trust, wrote: wrote, position: s.logEnd(), imported: s.apache().Marks()}
	s.each(func(sub *subscription) {
		if sub.provisional {
			// The group has only sent notifications. If their positions were saved, they would
			// decide where the group starts after a restart, in place of its first pop.
			return
		}

		// Its entries are logged under its lock, so the image has exactly those before position.
		f.add(sub, s.logEnd())
	})
	return f
}

// add appends the whole state of a subscription to the snapshot. That state reflects the records of
// the POP log before position.
func (f *snapshot) add(sub *subscription, position message.QueueOffset) {
	_ = sub.eachImagePart(func(entries []entry) error {
		f.parts = append(f.parts, snapshotPart{position, appendRecord(nil, sub.subKey, entries)})
		return nil
	})

	// Carry the note that the log lacks acks into the snapshot, since acks after the snapshot may
	// be missing too; see noteUnlogged. The snapshot that Close writes (trustAll) needs no note,
	// because no ack follows it.
	if sub.missesAcks && f.trust != trustAll {
		f.parts = append(f.parts, snapshotPart{position, appendRecord(nil, sub.subKey, []entry{acksMissing})})
	}
}

// save writes the snapshot once the log is durable up to the state in it. It requires file.mu.
func (s *Service) save(t trust) error {
	s.file.trust = t
	s.follower.Changed()
	return s.follower.Save()
}

// capture implements statelog.Capture. The caller of the save holds file.mu.
func (s *Service) capture(position message.PhyOffset, hasChanged bool) (write func() error) {
	var f *snapshot
	switch {
	case !hasChanged:
	case s.follower.Leads():
		f = s.snapshot(position)
	default:
		f = s.replay.snapshot(position)
	}
	if f == nil {
		return nil
	}
	return func() error { return s.file.write(f) }
}

// Persist writes a snapshot if the state has changed, and forgets subscriptions that are long
// unused. Call it periodically.
func (s *Service) Persist() error {
	s.file.mu.Lock()
	defer s.file.mu.Unlock()

	if s.closed.Load() {
		return nil // the file is final
	}
	if s.follower.Leads() && !s.file.recovered {
		return nil // Recover has failed midway
	}
	s.orphans.forgetIfLate(s.o.Store.Now())
	s.forgetUnused(s.o.Store.Now())
	return s.follower.Save()
}

// forgetUnused frees the memory of groups that have stopped popping.
func (s *Service) forgetUnused(now message.Millis) {
	var idle []*subscription
	s.each(func(sub *subscription) {
		if sub.unused(now) {
			idle = append(idle, sub)
		}
	})
	if len(idle) == 0 {
		return
	}

	// Once an idle subscription is dropped, only its committed offsets say where the group
	// continues. So the offsets must be in the log before the drop is.
	if rejection := s.o.Log.Flush(statelog.Offsets); rejection != nil {
		return
	}
	for _, sub := range idle {
		sub.visit(func(sub *subscription) {
			if sub.unused(now) { // a pop may have come meanwhile
				sub.drop()
			}
		})
	}
}

// unused reports whether the group has long stopped popping, and its offsets say all that the
// subscription does.
func (sub *subscription) unused(now message.Millis) bool {
	if now-sub.lastPop <= forgetAfter {
		return false
	}
	for q := range sub.eachQueue {
		// A full offset table rejects a commit, and the position is then known only here.
		if q.live > 0 || (q.committed != q.next && !sub.provisional) {
			return false
		}
	}
	return !sub.active(now)
}

// Close stops the retries and saves the offsets and the snapshot. Requests must have ended, and the
// engine must still run.
func (s *Service) Close() error {
	s.Shutdown()
	s.follower.Stop()
	s.file.mu.Lock()
	defer s.file.mu.Unlock()
	if s.closed.Swap(true) {
		return nil
	}

	// Taking each lock also waits for a round of retries that is running.
	s.each(func(sub *subscription) { sub.alarm.stop() })

	// Without Recover there is no state to save, and a broker that has never served a pop gets no
	// file.
	isUnused := !s.file.exists && !s.follower.HasChanged() && maps.Equal(s.file.imported, s.apache().Marks())
	if !s.file.recovered || isUnused {
		return nil
	}

	// trustAll promises that the saved offsets match the snapshot, so they are written first.
	if err := s.o.Offsets.Persist(); err != nil {
		return err
	}
	return s.save(trustAll)
}

package moved

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"slices"

	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// A file should stay near these limits. They bound the memory for writing it, and the free disk
// space that rewriting it needs.
const (
	FileBytesMax   = 64 << 20
	FileEntriesMax = 128 << 10
)

// Source appends the record of the first of some entries to dst, and decodes it into v. It will be
// asked for the other entries next, so it can read ahead. An entry whose error is ErrNoRecord or
// ErrOutOfRange is left out.
type Source func(dst []byte, next []Entry, v *message.View) ([]byte, error)

// BeginMove precedes the look at the queues from which an Add follows, and end follows the last
// Add. Forget must know of that time.
func (s *Store) BeginMove() (end func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isMoving = true
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.isMoving = false
		_ = s.pruneDeleted(func(name Name) bool { return s.HasTopic(name.Topic) }) // a list that stays does no harm
	}
}

// Add durably writes a file with records that are at or after a log offset, which must follow all
// files. It reorders entries.
func (s *Store) Add(ctx context.Context, start message.PhyOffset, entries []Entry, source Source) error {
	if err := dataformat.Raise(s.o.FS, s.o.Root, dataformat.MovedRecords); err != nil {
		return err
	}
	if err := base.MakeDir(s.o.FS, s.dir); err != nil {
		return err
	}
	runs, err := s.replace(ctx, start, entries, source)
	s.index(runs)
	return err
}

// Rewrite durably replaces consecutive files by one file with some of their Entries, or by none.
// Reindex must follow.
func (s *Store) Rewrite(ctx context.Context, files []*File, kept []Entry) error {
	if len(kept) == 0 {
		return s.remove(files)
	}
	var from reader
	closeFile := func() {
		if from.file != nil {
			_ = from.file.Close()
		}
	}
	defer closeFile()
	_, err := s.replace(ctx, files[0].Start, kept, func(dst []byte, next []Entry, v *message.View) (_ []byte, err error) {
		if f := s.files[s.fileAt(next[0].Unit.Phy)]; f != from.f {
			closeFile()
			from = reader{s: s, f: f}
			from.file, err = s.o.FS.OpenFile(f.Path, os.O_RDONLY, 0)
			if err != nil {
				return dst, err
			}
		}
		return from.record(dst, &next[0], v)
	})
	if err != nil {
		return err
	}
	return s.remove(files[1:])
}

// DropFrom deletes the files that begin at or after the start of the log, which still has their
// records. It reports whether there were any, and then Reindex must follow.
func (s *Store) DropFrom(logStart message.PhyOffset) (bool, error) {
	files := slices.Clone(s.files[s.fileAt(logStart-1)+1:])
	return len(files) > 0, s.remove(files)
}

func (s *Store) remove(files []*File) error {
	if len(files) == 0 {
		return nil
	}
	for _, f := range files {
		s.filesMu.Lock()
		err := sysio.IgnoreMissing(s.o.FS.Remove(f.Path))
		if err == nil {
			s.files = slices.DeleteFunc(s.files, func(other *File) bool { return other == f })
		}
		s.filesMu.Unlock()
		if err != nil {
			return err
		}
	}
	return s.o.FS.SyncDir(s.dir)
}

// replace writes the file at start. It returns the file's runs if the file is in place, even if the
// sync of the directory has failed.
func (s *Store) replace(ctx context.Context, start message.PhyOffset, entries []Entry, source Source) (runs []Run, err error) {
	f := &File{Start: start, Path: format.DataPath(s.dir, int64(start))}
	temp := f.Path + sysio.TempSuffix
	err = base.ChangeFile(s.o.FS, temp, os.O_RDWR|os.O_CREATE|os.O_TRUNC, sysio.File.Sync, func(file sysio.File) (err error) {
		out := bufio.NewWriterSize(io.NewOffsetWriter(file, 0), sysio.WriteBackBytes)
		if entries, err = writeRecords(ctx, out, &f.footer, entries, source); err != nil {
			return err
		}
		runs = writeIndex(out, &f.footer, entries)
		return out.Flush()
	})
	if err == nil {
		err = s.putInPlace(temp, f)
	}
	if err != nil {
		_ = s.o.FS.Remove(temp) // it may be what has filled the disk
		return nil, err
	}
	return runs, s.o.FS.SyncDir(s.dir)
}

func (s *Store) putInPlace(temp string, f *File) error {
	s.filesMu.Lock()
	defer s.filesMu.Unlock()
	if err := s.o.FS.Rename(temp, f.Path); err != nil {
		return err
	}
	if i := s.fileAt(f.Start); i >= 0 && s.files[i].Start == f.Start {
		s.files[i] = f
	} else {
		s.files = slices.Insert(s.files, i+1, f)
	}
	return nil
}

// writeRecords writes the records of entries, and returns the entries that have a record.
func writeRecords(ctx context.Context, out *bufio.Writer, f *footer, entries []Entry, source Source) ([]Entry, error) {
	keys := map[*Name]uint64{}
	for i := range entries {
		e := &entries[i]
		if _, known := keys[e.Queue]; !known {
			keys[e.Queue] = e.Queue.key()
		}
		e.key = keys[e.Queue]
	}
	// The offsets are in descending order, so that a batch record precedes its inner units.
	slices.SortFunc(entries, func(a, b Entry) int {
		return cmp.Or(cmp.Compare(a.Unit.Phy, b.Unit.Phy), cmp.Compare(a.key, b.key), cmp.Compare(b.Offset, a.Offset))
	})

	var record []byte
	var v message.View
	var last Entry // the last entry with a record
	kept := entries[:0]
	for i, e := range entries {
		if e.Unit.IsInner() {
			if last.key == e.key && last.Unit.Phy == e.Unit.Phy {
				e.Stored = last.Stored
				kept = append(kept, e)
			}
			continue
		}
		// Read the record again for each of its queues. Only that read shows whether the record
		// belongs to the unit, which may be corrupt.
		var err error
		record, err = source(record[:0], entries[i:], &v)
		if errors.Is(err, base.ErrNoRecord) || errors.Is(err, base.ErrOutOfRange) {
			continue
		}
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, err
		}
		e.Stored = v.StoreTimestamp
		e.sum = checksum(record)
		e.position = last.position
		if isWritten := len(kept) > 0 && last.Unit.Phy == e.Unit.Phy && last.sum == e.sum; !isWritten {
			e.position = uint32(f.recordBytes)
			f.recordBytes += int64(len(record))
			if _, err := out.Write(record); err != nil {
				return nil, err
			}
		}
		last = e
		kept = append(kept, e)
	}
	return kept, nil
}

// writeIndex writes all that follows the records. An error stays in out.
func writeIndex(out *bufio.Writer, f *footer, entries []Entry) (runs []Run) {
	slices.SortFunc(entries, func(a, b Entry) int { return cmp.Or(cmp.Compare(a.key, b.key), cmp.Compare(a.Offset, b.Offset)) })
	var order []uint32
	for i := range entries {
		e := &entries[i]
		_, _ = out.Write(e.appendTo(out.AvailableBuffer()))
		if !e.Unit.IsInner() {
			order = append(order, uint32(i))
		}
		f.newest = max(f.newest, e.Stored)
	}

	slices.SortFunc(order, func(a, b uint32) int { return cmp.Compare(entries[a].position, entries[b].position) })
	order = slices.CompactFunc(order, func(a, b uint32) bool { return entries[a].position == entries[b].position })
	for _, number := range order {
		_, _ = out.Write(be.AppendUint32(out.AvailableBuffer(), number))
	}

	runs = runsOf(entries)
	var tail []byte
	for i := range runs {
		tail = runs[i].appendTo(tail)
	}
	f.entries = int64(len(entries))
	f.records = int64(len(order))
	f.runBytes = int64(len(tail))
	f.runSum = checksum(tail)
	_, _ = out.Write(f.appendTo(tail))
	return runs
}

// runsOf describes entries that are in the order of a file.
func runsOf(entries []Entry) (runs []Run) {
	for i := range entries {
		e := &entries[i]
		if i == 0 || e.key != entries[i-1].key {
			runs = append(runs, Run{Name: *e.Queue, First: e.Offset, FirstPhy: e.Unit.Phy})
		}
		r := &runs[len(runs)-1]
		r.End = e.Offset + 1
		r.LastPhy = e.Unit.Phy
		r.Entries++
		r.Bytes += e.Bytes()
	}
	return runs
}

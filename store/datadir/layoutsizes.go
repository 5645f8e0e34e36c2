package datadir

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// wrongLengthError explains a log file of the wrong length. If all files share that length the
// configuration is wrong; otherwise the file is corrupt.
func wrongLengthError(set base.Settings, files []DataFile, f DataFile) error {
	what := fmt.Sprintf("file has %d bytes, expected %d (mappedFileSizeCommitLog)", f.Size, set.SegmentBytes)
	if made := commonSize(files); made > 0 && made != set.SegmentBytes {
		return base.Refuse(f.Path, "%s; the directory was created with mappedFileSizeCommitLog=%d; configure that value", what, made)
	}
	if f.Size > set.SegmentBytes {
		return base.Refuse(f.Path, "%s; restore it from a backup or remove the excess (truncate -s %d %s)",
			what, set.SegmentBytes, filepath.Base(f.Path))
	}
	return &base.RefusedError{Path: f.Path, Repairable: true,
		Reason: what + ": the file is truncated and later files hold data; restore it from a backup, " +
			"run peregrine dump --repair --fill --yes to fill the lost range, or move it and all older files away"}
}

// commonSize returns the size that all non-empty files share and their names agree with, or 0.
func commonSize(files []DataFile) (size int64) {
	for _, f := range files {
		if f.Size == 0 {
			continue
		}
		size = cmp.Or(size, f.Size)
		if f.Size != size || f.Start%size != 0 {
			return 0
		}
	}
	return size
}

// checkShortOnlyFile decides whether a log's single, short file was truncated, which is accepted,
// or created with a smaller configured size, which is not. It consults the state file and then the
// way the file ends.
func checkShortOnlyFile(fsys sysio.FS, set base.Settings, f DataFile) error {
	made := fmt.Sprintf("file has %d bytes, expected %d (mappedFileSizeCommitLog)", f.Size, set.SegmentBytes)
	config := base.Refuse(f.Path, "%s; the directory was created with mappedFileSizeCommitLog=%d; configure that value", made, f.Size)
	if st, err := ReadState(fsys, set.Root); err == nil && st != nil {
		switch st.SegmentBytes {
		case set.SegmentBytes:
			return nil
		case f.Size:
			return config
		}
	}
	ending, err := endOfFile(fsys, set, f)
	switch {
	case err != nil:
		return err
	case ending == endTruncated:
		return nil
	case ending == endMarked:
		return config
	}
	return base.Refuse(f.Path,
		"%s. If the directory was created with mappedFileSizeCommitLog=%d, configure that value. If the file was truncated, restore it "+
			"from a backup, or extend it (truncate -s %d %s) to serve it up to its last complete record", made, f.Size,
		set.SegmentBytes, filepath.Base(f.Path))
}

// fileEnd is the evidence that the end of a log file gives about its intended length.
type fileEnd uint8

const (
	endOpen      fileEnd = iota // free space: inconclusive
	endMarked                   // a matching end-of-file mark: the file is complete
	endTruncated                // a partial record, or no space for the mark
)

// endOfFile scans a short log file and classifies its end.
func endOfFile(fsys sysio.FS, set base.Settings, f DataFile) (fileEnd, error) {
	sc := &format.Scanner{FS: fsys, Locate: format.Segments{f.Segment(set.SegmentBytes)}.At}
	defer sc.Close()
	pos := message.PhyOffset(f.Start)
	for {
		left := f.Start + f.Size - int64(pos)
		if left < message.BlankBytes {
			return endTruncated, nil
		}
		v, err := sc.Read(pos)
		if err != nil {
			return endOpen, fmt.Errorf("store: %w", err)
		}
		if sc.At != pos {
			pos = sc.At
			continue
		}
		if v == format.RecordValid || v == format.RecordCorrupt {
			pos += message.PhyOffset(sc.View.Size)
			continue
		}
		b, err := sc.Peek(pos, message.BlankBytes)
		if err != nil {
			return endOpen, fmt.Errorf("store: %w", err)
		}
		switch err := message.ParseView(b, &sc.View); {
		case errors.Is(err, message.ErrBlank) && int64(sc.View.Size) == left:
			return endMarked, nil
		case errors.Is(err, message.ErrTornTail) && (left < format.PhyFieldEnd || format.HasPhyOffset(b, pos)):
			return endTruncated, nil
		}
		return endOpen, nil
	}
}

// checkQueueSizes validates the lengths and names of all queue files. Another configured size is
// refused because it would shift queue offsets. Recovery rebuilds any other file of the wrong
// length.
func (lay *Layout) checkQueueSizes(fsys sysio.FS, set base.Settings) error {
	want, files := set.QueueFileBytes, filesOf(lay.Queues)
	if f, n := otherSize(files, want); n > 0 && f.Size%format.UnitBytes == 0 {
		configured := n > 1
		if st, _ := ReadState(fsys, set.Root); st != nil && st.QueueFileBytes > 0 {
			configured = st.QueueFileBytes != want
		}
		if configured {
			return base.Refuse(f.Path, "file has %d bytes, expected %d (mappedFileSizeConsumeQueue); "+
				"the directory was created with mappedFileSizeConsumeQueue=%d; configure that value, "+
				"or delete the file to rebuild it from the log", f.Size, want, f.Size)
		}
	}
	for _, f := range files {
		switch {
		case f.Start%want != 0:
			return base.Refuse(f.Path,
				"file name is not a multiple of mappedFileSizeConsumeQueue=%d; configure the value it was created with, "+
					"or move the file away to rebuild the queue from the log", want)
		case f.Size == 0:
			lay.Warn("%s is empty; rebuilding its ConsumeQueue entries from the log", f.Path)
		}
	}
	lay.Damaged = append(lay.Damaged, lay.wrongLengths(files, want)...)
	return nil
}

// wrongLengths returns the files that do not have want bytes, and warns about them. An empty file
// is a normal result of a crash.
func (lay *Layout) wrongLengths(files []DataFile, want int64) (wrong []DataFile) {
	for _, f := range files {
		if f.Size != want && (f.Size > 0 || !lay.Crashed) {
			lay.Warn("%s has %d bytes of %d; rebuilding it from the log", f.Path, f.Size, want)
			wrong = append(wrong, f)
		}
	}
	return wrong
}

func filesOf(dirs []QueueDir) (files []DataFile) {
	for _, d := range dirs {
		files = append(files, d.Files...)
	}
	return files
}

// otherSize returns the first non-empty file and their number if they all share one size other than
// the configured one.
func otherSize(files []DataFile, configured int64) (first DataFile, n int) {
	for _, f := range files {
		switch {
		case f.Size == 0:
			continue
		case f.Size == configured, n > 0 && f.Size != first.Size:
			return DataFile{}, 0
		case n == 0:
			first = f
		}
		n++
	}
	return first, n
}

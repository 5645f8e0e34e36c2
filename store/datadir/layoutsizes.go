package datadir

import (
	"errors"
	"fmt"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// wrongLengthError refuses a file of the log that is too long, or too short in front of others that hold something: where all files have the
// same other length it is the configuration that is wrong, else the file is damaged.
func wrongLengthError(set base.Settings, files []DataFile, f DataFile) error {
	what := fmt.Sprintf("the file has %d bytes, expected are %d (mappedFileSizeCommitLog)", f.Size, set.SegmentBytes)
	if made := commonSize(files); made > 0 && made != set.SegmentBytes {
		return base.Refuse(f.Path, "%s; the directory was made with mappedFileSizeCommitLog=%d: configure that", what, made)
	}
	if f.Size > set.SegmentBytes {
		return base.Refuse(f.Path, "%s; bring it back from a copy, or cut what it has too many (truncate -s %d %s)", what, set.SegmentBytes, filepath.Base(f.Path))
	}
	return &base.RefusedError{Path: f.Path, Repairable: true, Reason: what + ": it was cut short, and files behind it hold something; bring it back from a copy, " +
		"or have peregrine dump --repair --fill --yes give it its length and fill what it lost, or move it and all older ones away"}
}

// commonSize returns the size that a log's files were made with if all of them have that length and a name that fits it, else 0.
func commonSize(files []DataFile) (size int64) {
	for _, f := range files {
		if f.Size == 0 {
			continue
		}
		if size == 0 {
			size = f.Size
		}
		if f.Size != size || f.Start%size != 0 {
			return 0
		}
	}
	return size
}

// checkShortOnlyFile refuses a log of one file that is shorter than configured, unless that file was cut short: then it is served up to its last
// whole record, as a short last file of several is. The state file tells, or the end of the file: only in one that was cut short is
// there no room for an end-of-file mark, or a record begins that ends outside.
func checkShortOnlyFile(fsys sysio.FS, set base.Settings, f DataFile) error {
	made := fmt.Sprintf("the file has %d bytes, expected are %d (mappedFileSizeCommitLog)", f.Size, set.SegmentBytes)
	config := base.Refuse(f.Path, "%s; the directory was made with mappedFileSizeCommitLog=%d: configure that", made, f.Size)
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
	return base.Refuse(f.Path, "%s. If the directory was made with mappedFileSizeCommitLog=%d, configure that. If the file was cut short, bring it back "+
		"from a copy, or give it its length (truncate -s %d %s) to have it served up to its last whole record", made, f.Size, set.SegmentBytes, filepath.Base(f.Path))
}

// fileEnd is what the end of a file of the log says about its length.
type fileEnd uint8

const (
	endOpen      fileEnd = iota // nothing: free space
	endMarked                   // it is the whole file: an end-of-file mark says so
	endTruncated                // the file was longer
)

// endOfFile walks over the records of a file that is shorter than configured.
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

// checkQueueSizes looks at the lengths and names of all files of queues. Where all of them have the same other length, it is the
// configuration that is wrong. A queue's short last file is mended (copied half, say); another one of a wrong length is damaged: the queue
// has to be made again from the log.
func (lay *Layout) checkQueueSizes(set base.Settings) error {
	want := set.QueueFileBytes
	var wrong, misnamed *DataFile
	short := false
	for i := range lay.Queues {
		files := lay.Queues[i].Files
		for k := range files {
			switch f := &files[k]; {
			case f.Start%want != 0:
				misnamed = first(misnamed, f)
			case f.Size == want:
			case f.Size == 0:
				lay.warn("%s is empty: what it held is made again from the log", f.Path)
			case f.Size < want && k == len(files)-1:
				short = true
				lay.warn("%s has %d bytes of %d: the rest is taken as empty", f.Path, f.Size, want)
			default:
				wrong = first(wrong, f)
			}
		}
	}
	if wrong == nil && misnamed == nil && !short {
		return nil
	}
	f, other := otherSize(lay.Queues, want)
	switch {
	case other && f.Size%format.UnitBytes == 0:
		return base.Refuse(f.Path, "the file has %d bytes, expected are %d (mappedFileSizeConsumeQueue); no file of a queue has as many: "+
			"the directory was made with mappedFileSizeConsumeQueue=%d: configure that; if it was not, delete the file, its entries are made again from the log",
			f.Size, want, f.Size)
	case misnamed != nil:
		return base.Refuse(misnamed.Path, "the file's name is no multiple of mappedFileSizeConsumeQueue=%d: configure what the directory was made with, "+
			"or move the file away: the queue is made again from the log", want)
	case wrong != nil:
		return &base.RefusedError{Path: wrong.Path, Repairable: true, Reason: fmt.Sprintf("the file has %d bytes, expected are %d (mappedFileSizeConsumeQueue): "+
			"it is damaged; peregrine dump --repair --yes makes the queue again from the log and keeps the file, or restore it from a copy", wrong.Size, want)}
	}
	return nil
}

func first(one, other *DataFile) *DataFile {
	if one != nil {
		return one
	}
	return other
}

// otherSize tells whether all files were made with another size than the configured one, and gives the first: no file has that
// size, and all that have any length have the same shorter one. Single files of a wrong length were cut off.
func otherSize(dirs []QueueDir, configured int64) (first DataFile, other bool) {
	for _, d := range dirs {
		for _, f := range d.Files {
			switch {
			case f.Size == 0:
			case f.Size == configured, first.Size != 0 && f.Size != first.Size:
				return DataFile{}, false
			case first.Size == 0:
				first = f
			}
		}
	}
	return first, first.Size != 0
}

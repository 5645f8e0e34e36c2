package snapshot

import (
	"context"
	"io"
	"path"
	"path/filepath"

	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/store/format"
)

// A broker keeps some earlier snapshots, its base snapshots; see package broker/state/snapshots.
// They are streams for a backup, but without the moved messages. Retention goes on moving messages
// after a base snapshot, and a restore needs all that have left the log by the time of the backup.

// MovedStart returns the log offset after which a file of moved messages is named. isMoved is false
// for all other files.
func MovedStart(name string) (_ message.PhyOffset, isMoved bool) {
	start, isNumbered := format.ParseFileName(path.Base(name))
	return message.PhyOffset(start), isNumbered && path.Dir(name) == format.MovedDirName
}

// CompleteBase writes the stream for a backup that a base snapshot gives together with the present
// files of the messages that were moved from before logStart.
func (s Source) CompleteBase(ctx context.Context, w io.Writer, base io.Reader, logStart message.PhyOffset) error {
	var out *Writer
	v := copyTo(ForBackup, &out)
	addFile, addData := v.file, v.data
	isWithheld := false
	v.header = func(h Header) (err error) {
		// The moved files and the later log may need a higher version than the store had then.
		h.Version, err = dataformat.Read(s.FS, s.Root)
		out = NewWriter(w, h)
		return err
	}
	v.file = func(e Entry) error {
		isWithheld = s.withholds(e.Path)
		if isWithheld {
			return nil
		}
		return addFile(e)
	}
	v.data = func(offset int64, content []byte) error {
		if isWithheld {
			return nil
		}
		return addData(offset, content)
	}
	m, err := decode(base, v)
	if err != nil {
		return err
	}
	err = s.visitDirs(ctx, ForBackup, Dirs{Paths: []string{filepath.Join(s.Root, format.MovedDirName)}}, func(f *File) error {
		if start, isMoved := MovedStart(f.Path); !isMoved || start >= logStart {
			return nil
		}
		return out.File(f)
	})
	if err != nil {
		return err
	}
	return out.endAs(m)
}

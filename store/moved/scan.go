package moved

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Scanned is a record that Scan has read, or a corrupt part of a file.
type Scanned struct {
	File string // relative to the store's directory
	At   int64  // the byte in File at which the record begins
	// Entry and Record are set unless the part is corrupt. They are valid until the next call.
	Entry  *Entry
	Record *message.View
}

// Scan reads the moved records of a store for as long as yield returns true. It goes file by file,
// and within a file queue by queue. It changes nothing, so a broker may be running. Records of
// deleted queues are included.
func Scan(fsys sysio.FS, root string, yield func(Scanned) bool) error {
	names, err := base.ReadDirIfExists(fsys, filepath.Join(root, format.MovedDirName))
	if err != nil {
		return err
	}
	for _, e := range names {
		if _, ok := format.ParseFileName(e.Name); !ok {
			continue
		}
		name := filepath.Join(format.MovedDirName, e.Name)
		err := scanFile(fsys, root, name, yield)
		if errors.Is(err, errStopped) || (errors.Is(err, errCorrupt) && !yield(Scanned{File: name})) {
			return nil
		}
		// A running broker may have deleted the file just now.
		if !errors.Is(err, errCorrupt) && sysio.IgnoreMissing(err) != nil {
			return err
		}
	}
	return nil
}

var errStopped = errors.New("the caller has ended the scan")

// scanFile returns errCorrupt if the index of the file is corrupt, even in part.
func scanFile(fsys sysio.FS, root, name string, yield func(Scanned) bool) error {
	file, err := fsys.OpenFile(filepath.Join(root, name), os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	sizes, err := readFooter(file)
	if err != nil {
		return err
	}
	runs, err := readRuns(file, sizes)
	if err != nil {
		return err
	}
	queues := map[uint64]*Name{}
	for i := range runs {
		queues[runs[i].key()] = &runs[i].Name
	}

	silent := Options{Logger: slog.New(slog.DiscardHandler), ReportLoss: func(bool, func(string, ...any), string, ...any) {}}
	r := reader{s: &Store{o: silent}, f: &File{footer: sizes}, file: file}
	entries, err := r.entries(nil, 0, sizes.entries)
	if err != nil {
		return err
	}
	var record []byte
	var v message.View
	for _, e := range entries {
		e.Queue = queues[e.key]
		if e.Unit.IsInner() || e.Queue == nil {
			continue
		}
		found := Scanned{File: name, At: int64(e.position)}
		record, err = r.record(record[:0], &e, &v)
		if err == nil {
			found.Entry = &e
			found.Record = &v
		} else if !errors.Is(err, base.ErrNoRecord) {
			return err
		}
		if !yield(found) {
			return errStopped
		}
	}
	if int64(len(entries)) < sizes.entries {
		return errCorrupt
	}
	return nil
}

// BytesIn returns the size of the files of moved records in a store, which need not be open.
func BytesIn(fsys sysio.FS, root string) (bytes int64, _ error) {
	dir := filepath.Join(root, format.MovedDirName)
	names, err := base.ReadDirIfExists(fsys, dir)
	for _, e := range names {
		if _, ok := format.ParseFileName(e.Name); ok {
			info, _ := fsys.Stat(filepath.Join(dir, e.Name)) // a running broker may have deleted it
			bytes += info.Size
		}
	}
	return bytes, err
}

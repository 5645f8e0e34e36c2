package commitlog

import (
	"os"

	"peregrine/internal/message"
)

// sideView brings pages ahead of the log to the device through a descriptor and a mapping of its own: a sync through the log's own descriptor
// could take a failure away from CommitLog.Sync. The kernel reports one of this descriptor to the log's, too, whose next sync is its last: a file that cannot
// be written some MiB ahead is no place for the log. One goroutine uses it; the zero value but for log is ready.
type sideView struct {
	log  *CommitLog
	view *mappedView // of file
	file *mappedFile
}

// mayWrite tells whether pages of f may be written ahead of the log: a file that gets its blocks in steps lies on a disk that is nearly full, and
// no more is written there than has to be.
func mayWrite(f *mappedFile) bool { return f.allocated.Load() == f.size }

// sync writes what is dirty in n bytes of f at at.
func (s *sideView) sync(f *mappedFile, at, n int64) error {
	if s.file != f {
		s.close()
		file, err := s.log.fsys.OpenFile(f.path, os.O_RDWR, 0)
		if err != nil {
			return err
		}
		m, err := file.Map(f.size)
		if err != nil {
			file.Close()
			return err
		}
		s.view, s.file = &mappedView{file: file, mapping: m}, f
	}
	err := s.view.mapping.SyncRange(at, n)
	if err != nil || f.start+message.PhyOffset(at+n) == f.end() {
		s.close()
	}
	return err
}

// close lets go of the file.
func (s *sideView) close() {
	if s.view != nil {
		_ = s.view.close()
		s.view, s.file = nil, nil
	}
}

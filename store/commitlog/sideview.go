package commitlog

import (
	"os"

	"peregrine/internal/message"
)

// sideView syncs prewritten pages through its own descriptor and mapping. The kernel reports a
// write-back error once per descriptor, so sharing the log's could hide an error from
// CommitLog.Sync. Conversely, a failed prewrite also fails the log's next sync, which is intended:
// the log is about to reach those blocks.
type sideView struct {
	log  *CommitLog
	view *mappedView // of file
	file *mappedFile
}

// sync writes the dirty pages among n bytes of f at offset at.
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
		s.view = &mappedView{file: file, mapping: m}
		s.file = f
	}
	err := s.view.mapping.SyncRange(at, n)
	if err != nil || f.start+message.PhyOffset(at+n) == f.end() {
		s.close()
	}
	return err
}

func (s *sideView) close() {
	if s.view != nil {
		_ = s.view.close()
		s.view = nil
		s.file = nil
	}
}

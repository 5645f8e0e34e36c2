package datadir

import (
	"fmt"
	"path/filepath"
	"strconv"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// inspectExt lists consumequeue_ext. Positions mean nothing with another file size than the one they were made with: the
// directory is refused if more is to be written, else tags codes of such queues are not known and nothing is filtered.
func (lay *Layout) inspectExt(fsys sysio.FS, set base.Settings) error {
	topics, err := base.ReadDirIfExists(fsys, set.ExtDir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	if topics == nil {
		return nil
	}
	lay.Ext = []QueueDir{}
	for _, t := range topics {
		path := filepath.Join(set.ExtDir, t.Name)
		if !t.Dir {
			if isTopicName(t.Name) {
				return base.Refuse(path, "%s", notTopicDir)
			}
			continue
		}
		ids, err := fsys.ReadDir(path)
		if err != nil {
			return fmt.Errorf("store: %w", err)
		}
		for _, e := range ids {
			id, err := strconv.ParseInt(e.Name, 10, 32)
			if !e.Dir && err == nil {
				return base.Refuse(filepath.Join(path, e.Name), "%s", notQueueDir)
			}
			if err != nil {
				continue
			}
			files, err := lay.dataFiles(fsys, filepath.Join(path, e.Name))
			if err != nil {
				return err
			}
			if err := lay.inspectExtFiles(files, set); err != nil {
				return err
			}
			lay.Ext = append(lay.Ext, QueueDir{Topic: t.Name, ID: message.QueueID(id), Files: files})
		}
	}
	// Where nothing is written, the first file of a queue can be read whatever its length.
	if f, other := otherSize(lay.Ext, set.ExtFileBytes); other && set.ExtWrite {
		return base.Refuse(f.Path, "the file has %d bytes, expected are %d (mappedFileSizeConsumeQueueExt); no ext file has as many: "+
			"the directory was made with mappedFileSizeConsumeQueueExt=%d; if it was not, delete the folder %s, then messages of its queues are not filtered by tag",
			f.Size, set.ExtFileBytes, f.Size, format.ExtDirName)
	}
	return nil
}

func (lay *Layout) inspectExtFiles(files []DataFile, set base.Settings) error {
	for i, f := range files {
		// A power cut keeps names and takes lengths; a copy may break off in its last file.
		torn := f.Size == 0 || i == len(files)-1 && f.Size < set.ExtFileBytes
		if f.Start%set.ExtFileBytes == 0 && (torn || f.Size == set.ExtFileBytes) {
			continue
		}
		if set.ExtWrite {
			return base.Refuse(f.Path, "the file has %d bytes, expected are %d (mappedFileSizeConsumeQueueExt)", f.Size, set.ExtFileBytes)
		}
		if !lay.ExtWrongSize {
			lay.warn("%s has %d bytes, expected are %d (mappedFileSizeConsumeQueueExt): tags are not filtered by the broker where a queue needs these files",
				f.Path, f.Size, set.ExtFileBytes)
		}
		lay.ExtWrongSize = true
	}
	return nil
}

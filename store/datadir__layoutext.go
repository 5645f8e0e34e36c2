package store

import (
	"fmt"
	"path/filepath"
	"strconv"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// inspectExt lists consumequeue_ext. Positions mean nothing with another file size than the one they were made with: the
// directory is refused if more is to be written, else tags codes of such queues are not known and nothing is filtered.
func (lay *layout) inspectExt(fsys sysio.FS, set settings) error {
	topics, err := readDirIfThere(fsys, set.extDir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	if topics == nil {
		return nil
	}
	lay.ext = []queueDir{}
	for _, t := range topics {
		path := filepath.Join(set.extDir, t.Name)
		if !t.Dir {
			if isTopicName(t.Name) {
				return refuse(path, "%s", noTopicFolder)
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
				return refuse(filepath.Join(path, e.Name), "%s", noQueueFolder)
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
			lay.ext = append(lay.ext, queueDir{topic: t.Name, id: message.QueueID(id), files: files})
		}
	}
	// Where nothing is written, the first file of a queue can be read whatever its length.
	if f, other := otherSize(lay.ext, set.extFileBytes); other && set.extWrite {
		return refuse(f.path, "the file has %d bytes, expected are %d (mappedFileSizeConsumeQueueExt); no ext file has as many: "+
			"the directory was made with mappedFileSizeConsumeQueueExt=%d; if it was not, delete the folder %s, then messages of its queues are not filtered by tag",
			f.size, set.extFileBytes, f.size, extDirName)
	}
	return nil
}

func (lay *layout) inspectExtFiles(files []dataFile, set settings) error {
	for i, f := range files {
		// A power cut keeps names and takes lengths; a copy may break off in its last file.
		torn := f.size == 0 || i == len(files)-1 && f.size < set.extFileBytes
		if f.start%set.extFileBytes == 0 && (torn || f.size == set.extFileBytes) {
			continue
		}
		if set.extWrite {
			return refuse(f.path, "the file has %d bytes, expected are %d (mappedFileSizeConsumeQueueExt)", f.size, set.extFileBytes)
		}
		if !lay.extForeign {
			lay.warn("%s has %d bytes, expected are %d (mappedFileSizeConsumeQueueExt): tags are not filtered by the broker where a queue needs these files",
				f.path, f.size, set.extFileBytes)
		}
		lay.extForeign = true
	}
	return nil
}

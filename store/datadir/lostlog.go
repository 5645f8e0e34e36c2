package datadir

import (
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// checkLogPresent refuses a directory whose queues or index name records although its log holds none: the log is not mounted, or was moved.
// To go on would cut everything that names a record, and give all offsets out again (the original destroys its queues then). Records in
// front of the log's first file were deleted when they were old enough; those do not count.
//
// Files with nothing in them can be all that a power cut left, if nothing was ever synced. Then recovery cuts the queues and says so.
func (lay *Layout) checkLogPresent(fsys sysio.FS, set base.Settings) error {
	if blank, err := allEmpty(fsys, lay.Log); err != nil || !blank {
		return err
	}
	begin := message.PhyOffset(0)
	if len(lay.Log) > 0 {
		begin = message.PhyOffset(lay.Log[0].Start)
	}
	where, upTo, err := lay.newestReference(fsys, set)
	if err != nil || upTo < begin {
		return err
	}
	cp := &lay.Checkpoint
	neverSynced := len(lay.Log) > 0 && cp.PhysicMsgTimestamp == 0 && cp.LogicsPhysicalOffset == 0 && cp.LogicsMsgTimestamp == 0
	// A start behind such a power cut has cut the queues when it was killed, but its index stage comes later: no run puts a name into the index
	// before a queue has it.
	onlyIndex := filepath.Dir(where) == filepath.Clean(set.IndexDir)
	if lay.Crashed && neverSynced && (onlyIndex || !openedThisBoot(fsys, set.Root)) {
		return nil
	}
	what := "there is no file of the log"
	if len(lay.Log) > 0 {
		what = "the files of the log hold nothing"
	}
	return base.Refuse(set.LogDir, "%s, but there are records expected up to position %d, which %s names: mount the log there or bring its files back "+
		"(storePathCommitLog says where it is looked for); to start empty, move %s and %s away as well", what, upTo, where, set.QueueDir, set.IndexDir)
}

// openedThisBoot tells whether peregrine had the directory open since the machine started: the page cache has kept what was written since
// then, so what is missing was taken away by somebody.
func openedThisBoot(fsys sysio.FS, root string) bool {
	st, err := ReadState(fsys, root)
	return err == nil && st != nil && st.Boot != "" && st.Boot == BootID(fsys)
}

// allEmpty tells whether no file of the log holds a byte that is not zero. Mostly the head of the first one answers.
func allEmpty(fsys sysio.FS, files []DataFile) (bool, error) {
	for _, f := range files {
		var head [message.BlankBytes]byte
		if f.Size < int64(len(head)) {
			continue // a power cut took its length, or it is as good as empty
		}
		if err := base.ReadPrefix(fsys, f.Path, head[:]); err != nil {
			return false, err
		}
		if !base.AllZero(head[:]) {
			return false, nil
		}
		if at, err := base.FirstNonZero(fsys, f.Path, 0, f.Size); err != nil || at >= 0 {
			return false, err
		}
	}
	return true, nil
}

// newestReference returns the newest position that a unit of a queue, or else an index file, names, and which; -1 when nothing names any.
func (lay *Layout) newestReference(fsys sysio.FS, set base.Settings) (where string, phy message.PhyOffset, err error) {
	phy = -1
	for i := range lay.Queues {
		files := lay.Queues[i].Files
		found := message.PhyOffset(-1)
		for k := len(files) - 1; k >= 0 && found < 0; k-- {
			err := base.EachWritten(fsys, files[k].Path, 0, files[k].Size, format.UnitBytes, func(_ int64, b []byte) {
				if u := format.DecodeUnit(b); u.Valid() && !u.IsPreBlank() {
					found = max(found, u.Phy)
				}
			})
			if err != nil {
				return "", -1, err
			}
			if found > phy {
				where, phy = files[k].Path, found
			}
		}
	}
	if phy >= 0 {
		return where, phy, nil
	}
	for _, f := range lay.Index {
		path := filepath.Join(set.IndexDir, f.Name)
		header, err := ReadIndexHeader(fsys, path)
		if err != nil {
			return "", -1, err
		}
		if header.Count > 1 && header.EndPhy > phy {
			where, phy = path, header.EndPhy
		}
	}
	return where, phy, nil
}

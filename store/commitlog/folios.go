package commitlog

import (
	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// Large folios
//
// The kernel's read-ahead fills a mapping with large folios, which are groups of up to 512 pages.
// They take a third of the CPU time of single pages. But a write through the mapping dirties its
// whole folio, so each sync writes the folio at the end of the log again: up to 2 MiB for one small
// message. So a mapping reads ahead only while the log grows quickly. When the log slows down, the
// syncs split the large folios that are left ahead of it.

// adviseFolios chooses the folios for the next page faults in v. window is the size of the prefault
// window, which begins at wrote. The caller holds prefaulter.mu.
func (l *CommitLog) adviseFolios(v *mappedView, window int64, wrote message.PhyOffset) {
	// With two folios in the window, the syncs add at most a fifth to the bytes of the log.
	isQuick := window > prefaultWindowBytesMin && window >= 2*v.folioBytes
	// The prewriter is far ahead, and cannot know how quickly the log will grow there.
	isWanted := isQuick && !l.usesPwrite.Load() && !l.set.Warm
	if isWanted {
		l.largeFoliosTo.Store(max(l.largeFoliosTo.Load(), int64(wrote)+window+readAheadFolios*v.folioBytes))
	}
	v.setReadAhead(isWanted)
}

// setReadAhead requires prefaulter.mu.
func (v *mappedView) setReadAhead(isWanted bool) {
	if isWanted == v.readsAhead {
		return
	}
	v.readsAhead = isWanted
	if isWanted {
		_ = v.mapping.BoundReadAhead(0, v.of.size) // advice is best effort
	} else {
		_ = v.mapping.AdviseRandom(0, v.of.size)
	}
}

// folioAt returns the mapping that holds phy, if there is one, and the largest size that the folio
// at phy can have.
func (l *CommitLog) folioAt(phy message.PhyOffset) (v *mappedView, bytes int64) {
	if f := l.files.Load().at(phy); f != nil {
		v = f.view.Load()
	}
	if v == nil || int64(phy) >= l.largeFoliosTo.Load() {
		return v, sysio.PageSize
	}
	return v, v.folioBytes
}

// splitLastFolio follows a sync of [from, to). It splits the folio at to if the sync had fewer
// bytes than that folio. The caller holds syncMu.
func (l *CommitLog) splitLastFolio(from, to message.PhyOffset) {
	v, folioBytes := l.folioAt(to - 1)
	if folioBytes > sysio.PageSize && int64(to-from) < folioBytes {
		_ = v.mapping.Split(int64(to - 1 - v.of.start)) // the next sync tries again
	}
}

package commitlog

import (
	"math"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// Pins keeps the files mapped of which its owner has slices; see CommitLog.Slice. The zero value
// has no pins. It may pass from one goroutine to another, but is not safe for concurrent use.
//
// A pinned file can still leave the hot window or be deleted. But it is unmapped, and its disk
// space is freed, only after the last Release. So never wait for a client while holding pins.
type Pins struct{ views []*mappedView }

// Release ends all pins, after which their slices must not be used. p can then be used again.
//
// hot: 0 allocs, no locks
func (p *Pins) Release() {
	for _, v := range p.views {
		v.unpin()
	}
	clear(p.views)
	p.views = p.views[:0]
}

// pin reports whether v is still open, and if so keeps it open until unpin.
func (v *mappedView) pin() bool { return v.pins.Add(1) > 0 }

func (v *mappedView) unpin() { v.pins.Add(-1) }

// Slice returns the n bytes at phy from the mapping, or nil if they are unmapped, unwritten or span
// files. The result is read-only, and valid until pins is released. Check IsHot first to avoid
// blocking on a page fault.
//
// hot: 0 allocs once pins has grown, no locks; one atomic write for each file that is new to pins
func (l *CommitLog) Slice(pins *Pins, phy message.PhyOffset, n int) []byte {
	v, b := l.unpinnedSlice(phy, n)
	if v == nil || slices.Contains(pins.views, v) {
		return b
	}
	if !v.pin() {
		return nil
	}
	pins.views = append(pins.views, v)
	return b
}

// WarmRecord passes the start of a record to sysio.LoadIntoCPUCache, if the record is mapped. The
// processor fetches the rest of a long record by itself.
//
// hot: 0 allocs, no locks
func (l *CommitLog) WarmRecord(u format.Unit) {
	const bytesMax = 4 << 10
	if _, b := l.unpinnedSlice(u.Phy, min(int(u.Size), bytesMax)); b != nil {
		sysio.LoadIntoCPUCache(b)
	}
}

// unpinnedSlice returns bytes that may be read once their mapping is pinned, or two nils.
func (l *CommitLog) unpinnedSlice(phy message.PhyOffset, n int) (*mappedView, []byte) {
	if n < 0 || phy+message.PhyOffset(n) > l.Wrote() {
		return nil, nil
	}
	f := l.files.Load().at(phy)
	if f == nil || int64(phy-f.start)+int64(n) > f.size {
		return nil, nil
	}
	v := f.view.Load()
	if v == nil {
		return nil, nil
	}
	at := int64(phy - f.start)
	return v, v.data[at : at+int64(n) : at+int64(n)]
}

// retire takes the mapping away from f, so that new readers use pread. closeUnpinned closes it.
func (l *CommitLog) retire(f *mappedFile) {
	l.tableMu.Lock()
	defer l.tableMu.Unlock()
	if v := f.view.Swap(nil); v != nil {
		l.retired = append(l.retired, v)
	}
}

// closeUnpinned closes the retired mappings that no reader has pinned, and returns their number.
func (l *CommitLog) closeUnpinned() int {
	var unpinned []*mappedView
	l.tableMu.Lock()
	l.retired = slices.DeleteFunc(l.retired, func(v *mappedView) bool {
		// A reader may have loaded v before it was retired. The negative count makes its pin fail.
		isUnpinned := v.pins.CompareAndSwap(0, math.MinInt64)
		if isUnpinned {
			unpinned = append(unpinned, v)
		}
		return isUnpinned
	})
	l.tableMu.Unlock()

	for _, v := range unpinned {
		if err := v.close(); err != nil {
			l.logger.Warn("commitlog unmap failed", "file", v.file.Name(), "err", err)
		}
		v.of.mapped.Store(false)
	}
	return len(unpinned)
}

package index

import (
	"bytes"
	"io"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// itemCheck tells whether index items name records that have their key. Items are in the order of the log, so it is read once, from
// front to back. Only the goroutine of Index.Recover uses it.
type itemCheck struct {
	x       *Index
	corrupt []format.CorruptRange // not passed yet
	buf     []byte
	from    message.PhyOffset // buf[:filled] is the log from here on
	filled  int
	at      message.PhyOffset // of hashes; -1: none
	hashes  []int32           // of the keys of the record there
	good    bool              // there is one
}

func newItemCheck(x *Index) *itemCheck {
	return &itemCheck{x: x, corrupt: x.recovered.Corrupt, at: -1}
}

// valid tells whether an item is believed. What it names may be gone or damaged: then nothing speaks against it.
func (c *itemCheck) valid(it format.IndexItem) (bool, error) {
	if it.Phy < c.x.log.MinPhy() {
		return true, nil
	}
	for len(c.corrupt) > 0 && c.corrupt[0].Phy+message.PhyOffset(c.corrupt[0].Bytes) <= it.Phy {
		c.corrupt = c.corrupt[1:]
	}
	if len(c.corrupt) > 0 && c.corrupt[0].Phy <= it.Phy {
		return true, nil
	}
	if it.Phy != c.at {
		var v message.View
		var err error
		if c.good, err = c.record(it.Phy, &v); err != nil {
			return false, err
		}
		if c.at = it.Phy; c.good {
			c.hashes = append(c.hashes[:0], c.x.keys.Hashes(&Record{Phy: it.Phy, Topic: v.Topic, Properties: v.Properties})...)
		}
	}
	return c.good && slices.Contains(c.hashes, it.Hash) || !c.good && it.Phy < c.x.log.MinPhy(), nil // retention may have come first
}

// record reads the record at a position; false where there is none. The view aliases buf.
func (c *itemCheck) record(phy message.PhyOffset, v *message.View) (bool, error) {
	for need := message.PhyOffset(logReadBytes); ; {
		b := c.buf[:0]
		if phy >= c.from && phy < c.from+message.PhyOffset(c.filled) {
			b = c.buf[phy-c.from : c.filled]
		}
		err := message.ParseView(b, v)
		if err == nil {
			return v.PhyOffset == phy, nil
		}
		size := sizeOfTorn(b, err)
		if len(b) > 0 && len(b) >= int(need) || size > need && !format.HasPhyOffset(b, phy) {
			return false, nil
		}
		if len(b) >= message.BlankBytes && size == 0 {
			return false, nil // no record begins there
		}
		need = max(need, size)
		segment := message.PhyOffset(c.x.set.SegmentBytes)
		left := phy - phy%segment + segment - phy
		if size > left {
			return false, nil
		}
		if want := int(min(need, left)); len(c.buf) < want {
			c.buf = make([]byte, want)
		}
		n, err := c.x.log.ReadAt(c.buf[:min(need, left)], phy)
		if n == 0 && err != nil && phy >= c.x.log.MinPhy() {
			return false, err
		}
		if n <= len(b) {
			return false, nil // there is no more
		}
		c.from, c.filled = phy, n
	}
}

// repairHeaderAndSlots compares what a file of which all items are believed says of them, its header and its slots, and writes what is wrong.
func (x *Index) repairHeaderAndSlots(f *indexFile, walk *indexWalk) error {
	header, err := x.headerOf(walk)
	if err != nil {
		return err
	}
	same, err := walk.slotsMatch()
	if err != nil {
		return err
	}
	size, err := walk.file.Size()
	if err != nil || same && header == f.header && size == x.geo.FileBytes() {
		return err
	}
	x.logger.Warn("header or slots of an index file do not fit its items; they are written again", "file", f.path, "items", header.Count-1)
	f.header = header
	return walk.write(header)
}

// slotsMatch tells whether the slots on disk are those that the items make.
func (w *indexWalk) slotsMatch() (bool, error) {
	block := min(len(w.slots), walkItems) * format.IndexSlotBytes
	old, now := make([]byte, block), make([]byte, 0, block)
	for at := 0; at < len(w.slots); at += walkItems {
		now = encodeSlots(now[:0], w.slots[at:min(at+walkItems, len(w.slots))])
		if _, err := w.file.ReadAt(old[:len(now)], int64(format.IndexHeaderBytes+at*format.IndexSlotBytes)); err != nil && err != io.EOF {
			return false, err
		}
		if !bytes.Equal(old[:len(now)], now) {
			return false, nil
		}
	}
	return true, nil
}

func encodeSlots(b []byte, slots []int32) []byte {
	for _, n := range slots {
		b = append(b, byte(n>>24), byte(n>>16), byte(n>>8), byte(n))
	}
	return b
}

package inspect

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// indexWalk reads the items of all index files in step with the log scan.
type indexWalk struct {
	v      *verifier
	expect bool              // records must have items
	end    message.PhyOffset // newest indexed record at the start
	resume message.PhyOffset // see indexResumesAt

	file    sysio.File
	at      int   // index of the file
	n       int32 // the item that comes next in it
	win     []byte
	winAt   int32
	heads   []int32 // newest item of each slot so far; nil = chains are not checked
	first   message.PhyOffset
	last    message.PhyOffset
	chains  int64 // broken links of this file
	chainAt int32

	missing  run    // neighbouring records without items
	stray    run    // consecutive items that match no key
	expected []want // of the current record
	scratch  []byte
}

// want is an item that a record should have.
type want struct {
	hash int32
	tag  bool // written by 5.4 and newer only
	seen bool
}

func newIndexWalk(v *verifier) *indexWalk {
	w := &indexWalk{v: v, n: 1, expect: !v.d.opts.WithoutIndex, end: -1, resume: v.indexResumesAt()}
	for _, f := range v.d.Index {
		if f.Header.Count > 1 {
			w.end = max(w.end, f.Header.EndPhy)
		}
		if f.Slots == 0 && f.Header.Count > 1 {
			// The items of this file cannot be read, so a record without an item is no fault.
			w.expect = false
		}
	}
	return w
}

func (w *indexWalk) close() {
	if w.file != nil {
		w.file.Close()
		w.file = nil
	}
}

// peek returns the next item.
func (w *indexWalk) peek() (format.IndexItem, bool, error) {
	for w.at < len(w.v.d.Index) {
		f := w.v.d.Index[w.at]
		if f.Slots == 0 || w.n >= min(f.Header.Count, f.Items) {
			if err := w.finishFile(f); err != nil {
				return format.IndexItem{}, false, err
			}
			w.at++
			w.n = 1
			continue
		}
		if w.file == nil {
			file, err := w.v.d.opts.FS.OpenFile(f.Path, os.O_RDONLY, 0)
			if errors.Is(err, fs.ErrNotExist) {
				// Retention has deleted the index file, and it deletes the log files of its records
				// before that. List the log again, so that those records count as expired.
				if err := w.v.d.refreshLog(); err != nil {
					return format.IndexItem{}, false, err
				}
				w.n = f.Items
				continue
			}
			if err != nil {
				return format.IndexItem{}, false, err
			}
			w.file = file
			w.winAt = 0
			w.win = w.win[:0]
			w.chains = 0
			w.heads = nil
			if f.Slots <= slotsCheckedMax {
				w.heads = make([]int32, f.Slots)
			}
		}
		if i := int64(w.n-w.winAt) * format.IndexItemBytes; w.winAt > 0 && i+format.IndexItemBytes <= int64(len(w.win)) {
			return format.DecodeIndexItem(w.win[i:]), true, nil
		}
		count := min(int64(indexWindowBytes), int64(min(f.Header.Count, f.Items)-w.n)*format.IndexItemBytes)
		if int64(cap(w.win)) < count {
			w.win = make([]byte, indexWindowBytes)
		}
		w.win = w.win[:count]
		if _, err := w.file.ReadAt(w.win, f.itemAt(w.n)); err != nil && err != io.EOF {
			return format.IndexItem{}, false, err
		}
		w.winAt = w.n
	}
	return format.IndexItem{}, false, nil
}

// advance consumes the item from peek and checks its chain.
func (w *indexWalk) advance(item format.IndexItem) {
	f := w.v.d.Index[w.at]
	if w.n == 1 {
		w.first = item.Phy
	}
	w.last = item.Phy
	if w.heads != nil && item.Hash >= 0 {
		slot := item.Hash % f.Slots
		if item.Prev != w.heads[slot] {
			w.chains++
			if w.chains == 1 {
				w.chainAt = w.n
			}
		}
		w.heads[slot] = w.n
	}
	w.n++
}

// finishFile compares the header and slots with the items.
func (w *indexWalk) finishFile(f *IndexFile) error {
	w.flushStray()
	finding := &Finding{Level: Fault, Kind: KindIndexFile, File: f.Name, Position: -1}
	if f.Slots > 0 && f.Header.Count > f.Items {
		v := *finding
		v.At = 36
		w.v.found(v.format("the file's header says that item %d is next, but the file's capacity is %d items", f.Header.Count, f.Items))
	}
	if w.file == nil || (w.v.d.Held && w.at == len(w.v.d.Index)-1) {
		// Skip the comparison if the file was never opened, or if it is the newest file of a
		// running broker, which keeps changing.
		w.close()
		return nil
	}
	defer w.close()
	if w.first != f.Header.BeginPhy || w.last != f.Header.EndPhy {
		v := *finding
		v.At = 16
		w.v.found(v.format("the file's header covers log positions %d to %d, but its items cover %d to %d: key queries may be incomplete",
			f.Header.BeginPhy, f.Header.EndPhy, w.first, w.last))
	}
	if w.heads == nil {
		return nil
	}
	if w.chains > 0 {
		v := *finding
		v.Kind = KindIndexChain
		v.At = f.itemAt(w.chainAt)
		v.Count = w.chains
		w.v.found(v.format("%s not link to the slot's previous item, first at item %d: key queries may be incomplete",
			plural.Phrase(w.chains, "an item does", "items do"), w.chainAt))
	}
	if w.v.d.Abort && w.at == len(w.v.d.Index)-1 {
		return nil // the broker has crashed with these slots in memory, and its next start derives them
	}
	buf := make([]byte, 64<<10)
	var bad, badAt int64
	for slot := int64(0); slot < int64(f.Slots); {
		n := min(int64(len(buf)), (int64(f.Slots)-slot)*format.IndexSlotBytes)
		if _, err := w.file.ReadAt(buf[:n], format.IndexHeaderBytes+slot*format.IndexSlotBytes); err != nil && err != io.EOF {
			return err
		}
		for i := int64(0); i < n; i += format.IndexSlotBytes {
			if int32(binary.BigEndian.Uint32(buf[i:])) != w.heads[slot] {
				if bad++; bad == 1 {
					badAt = slot
				}
			}
			slot++
		}
	}
	if bad > 0 {
		v := *finding
		v.Kind = KindIndexChain
		v.At = format.IndexHeaderBytes + badAt*format.IndexSlotBytes
		v.Count = bad
		w.v.found(v.format("%s not point to the newest item, first at slot %d: key queries may be incomplete",
			plural.Phrase(bad, "a slot does", "slots do"), badAt))
	}
	return nil
}

// record checks the items of a valid record, which come next.
func (w *indexWalk) record(view *message.View) error {
	if len(w.v.d.Index) == 0 && !w.expect {
		return nil
	}
	w.expected = w.expected[:0]
	w.scratch = indexKeys(view, w.scratch, func(key []byte, tag bool) {
		w.expected = append(w.expected, want{hash: keyHash(key), tag: tag})
	})
	phy := view.PhyOffset
	if err := w.upTo(phy); err != nil {
		return err
	}
	for {
		item, ok, err := w.peek()
		if err != nil {
			return err
		}
		if !ok || item.Phy != phy {
			break
		}
		w.match(item, phy)
		w.advance(item)
	}
	if !w.expect {
		return nil
	}
	mayHaveChanged := w.v.d.Held && (phy >= w.end || phy < w.v.d.MinPhy())
	if mayHaveChanged {
		return nil
	}
	lacks, has := false, false
	for _, e := range w.expected {
		lacks = lacks || (!e.seen && !e.tag)
		has = has || e.seen
	}
	switch {
	case !lacks && has:
		w.flushMissing()
	case !lacks: // a record without keys
	case has:
		w.miss(phy, "some", "some keys of ")
	default:
		w.miss(phy, "all", "")
	}
	return nil
}

// match pairs an item with one of the record's keys.
func (w *indexWalk) match(item format.IndexItem, phy message.PhyOffset) {
	twice := false
	for i := range w.expected {
		e := &w.expected[i]
		if e.hash == item.Hash {
			if !e.seen {
				e.seen = true
				w.v.report.Items++
				w.flushStray()
				return
			}
			twice = true
		}
	}
	if twice {
		w.strayItem(phy, Note, KindIndexTwice, "%s: duplicate; Apache RocketMQ returns the message twice")
		return
	}
	w.strayItem(phy, Fault, KindIndexItem, fmt.Sprintf("%%s: no key of the record there has hash %d", item.Hash))
}

// skip consumes the items of a corrupt record.
func (w *indexWalk) skip(phy message.PhyOffset) error {
	if err := w.upTo(phy); err != nil {
		return err
	}
	for {
		item, ok, err := w.peek()
		if err != nil || !ok || item.Phy != phy {
			return err
		}
		w.advance(item)
	}
}

// upTo checks the items that point before phy, which no scanned record has claimed.
func (w *indexWalk) upTo(phy message.PhyOffset) error {
	for {
		item, ok, err := w.peek()
		if err != nil || !ok || item.Phy >= phy {
			return err
		}
		if err := w.checkStray(item); err != nil {
			return err
		}
		w.advance(item)
	}
}

func (w *indexWalk) checkStray(item format.IndexItem) error {
	if item.Phy >= 0 && item.Phy < w.v.d.MinPhy() {
		w.v.report.Expired++
		w.flushStray()
		return nil
	}
	status, err := w.v.peek.read(item.Phy)
	if err != nil {
		return err
	}
	if status == format.RecordValid {
		fits := false
		w.scratch = indexKeys(&w.v.peek.View, w.scratch, func(key []byte, _ bool) { fits = fits || keyHash(key) == item.Hash })
		if fits {
			w.strayItem(item.Phy, Note, KindIndexTwice, "%s: out of order or duplicate")
			return nil
		}
		w.strayItem(item.Phy, Fault, KindIndexItem, "%s: no key of the record there has its hash")
		return nil
	}
	if w.v.d.Held && status == format.NoFile {
		return nil
	}
	if w.v.inCorruptRange(item.Phy) {
		w.strayItem(item.Phy, Note, KindIndexItem, "%s: points into a corrupt range")
		return nil
	}
	w.strayItem(item.Phy, Fault, KindIndexItem, "%s: no valid record there")
	return nil
}

// strayItem adds the current item to a run of the same kind. %s in what is replaced by a
// description of the items.
func (w *indexWalk) strayItem(phy message.PhyOffset, level Level, kind, what string) {
	r := &w.stray
	if r.Count > 0 && r.Kind == kind && r.last+1 == message.QueueOffset(w.n) {
		r.Count++
		r.last = message.QueueOffset(w.n)
		r.lastPhy = phy
		return
	}
	w.flushStray()
	f := w.v.d.Index[w.at]
	n := int64(w.n)
	*r = run{Finding: Finding{Level: level, Kind: kind, File: f.Name, At: f.itemAt(w.n), Position: int64(phy), Offset: &n, Count: 1},
		what: what,
		last: message.QueueOffset(w.n), lastPhy: phy}
}

func (w *indexWalk) flushStray() {
	r := &w.stray
	if r.Count == 0 {
		return
	}
	items := fmt.Sprintf("item %d of position %d", *r.Offset, r.Position)
	if r.Count > 1 {
		items = fmt.Sprintf("%d items, %d to %d of positions %d to %d", r.Count, *r.Offset, r.last, r.Position, r.lastPhy)
	}
	f := r.Finding
	f.What = fmt.Sprintf(r.what, items)
	r.Count = 0
	w.v.found(&f)
}

// miss adds an unindexed record to the current run.
func (w *indexWalk) miss(phy message.PhyOffset, class, what string) {
	level := Fault
	isInRecoveredTail := w.v.d.Abort && w.end >= 0 && phy >= max(w.end, w.v.crash.from)
	isPastResume := w.v.o.LastRun != nil && phy >= w.resume
	if isInRecoveredTail || isPastResume {
		level = Note
		class += "lag"
	}
	r := &w.missing
	if r.Count > 0 && r.class == class {
		r.Count++
		r.lastPhy = phy
		return
	}
	w.flushMissing()
	*r = run{Finding: *w.v.d.locate(&Finding{Level: level, Kind: KindNoIndex, Count: 1}, phy), what: what, class: class, lastPhy: phy}
}

func (w *indexWalk) flushMissing() {
	r := &w.missing
	if r.Count == 0 {
		return
	}
	f := r.Finding
	text := fmt.Sprintf("%sthe record at %d are not in the index", r.what, r.Position)
	if r.what == "" {
		text = fmt.Sprintf("the record at %d is not in the index", r.Position)
	}
	if r.Count > 1 {
		text = fmt.Sprintf("%s%d records with keys, from %d to %d, are not in the index", r.what, r.Count, r.Position, r.lastPhy)
	}
	f.What = text + ": queries by key do not find them"
	if f.Level == Note {
		f.What = text + " yet" + w.v.nextStart("adds them")
	} else {
		f.Apache = "Apache RocketMQ does not add them after a clean shutdown"
	}
	r.Count = 0
	w.v.found(&f)
}

// finish checks the remaining items.
func (w *indexWalk) finish() error {
	w.flushMissing()
	for {
		item, ok, err := w.peek()
		if err != nil || !ok {
			w.flushStray()
			return err
		}
		switch {
		case item.Phy < w.v.end || item.Phy < 0:
			err = w.checkStray(item)
		case w.v.d.Held:
			// The running broker has added this item since the log was scanned.
		default:
			w.strayItem(item.Phy, Fault, KindIndexItem, fmt.Sprintf("%%s: past the end of the log at %d", w.v.end))
		}
		if err != nil {
			return err
		}
		w.advance(item)
	}
}

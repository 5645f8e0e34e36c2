package apachetimer

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
)

const (
	// A slot of the timer wheel has its time in seconds at byte 0, and the positions of its first
	// and last entry in the timer log at 8 and 16 (TimerWheel).
	slotBytes = 32
	// An entry of the timer log has its size at byte 0, its write time at 16, its delay at 24, the
	// log offset of its record at 28 and the hash of its real topic at 40 (TimerLog).
	entryBytes = 52
	// pendingMargin counts the last deliveries as pending, because their recalls and acks can still
	// matter.
	pendingMargin message.Millis = 10_000
)

// FirstPending returns an offset of the timer queue q before which Apache RocketMQ has delivered
// every timer or, given topics, every timer for those topics. Apache keeps each pop and ack as a
// timer, so reading the whole queue could mean reading most of the log.
//
// It returns 0 unless st has just been taken over from a clean shutdown, and Apache's timer wheel
// and timer log agree with its checkpoint.
func (d Dir) FirstPending(st *store.Store, q *store.Queue, topics ...string) message.QueueOffset {
	if !st.Recovery().Takeover {
		return 0
	}
	data, _ := sysio.ReadFile(d.FS, d.CheckpointPath())
	c, ok := ParseCheckpoint(data)
	if !ok {
		return 0
	}
	since := c.ReadTime - pendingMargin
	logEnd := int64At(data, 8)
	from, ok := d.firstEntryDue(since, logEnd)
	if !ok {
		return 0
	}
	var hashes []int32
	for _, topic := range topics {
		hashes = append(hashes, message.JavaHash([]byte(topic)))
	}
	phy := d.findRecord(from, logEnd, func(entry []byte) bool {
		due := message.Millis(int64At(entry, 16) + int64(int32At(entry, 24)))
		return due >= since && (len(hashes) == 0 || slices.Contains(hashes, int32At(entry, 40)))
	})
	offset, err := q.Search(q.Min(), q.Max(), phy)
	if err != nil {
		return 0
	}
	return min(offset, c.QueueOffset) // later records are not in the wheel yet
}

// firstEntryDue returns the position of the oldest entry of the timer log that is due at or after
// since, or logEnd. ok reports whether the wheel knows the timer log up to logEnd.
func (d Dir) firstEntryDue(since message.Millis, logEnd int64) (first int64, ok bool) {
	first = logEnd
	isRead := d.eachElement(filepath.Join(d.Root, "timerwheel"), 0, slotBytes, func(slot []byte) bool {
		// With slots shorter than a second the times are larger, so that all slots count.
		if int64At(slot, 0) >= int64(since/SlotMax) {
			first = min(first, int64At(slot, 8))
		}
		ok = ok || (int64At(slot, 0) > 0 && int64At(slot, 16)+entryBytes == logEnd)
		return true
	})
	return first, ok && isRead
}

// findRecord returns the log offset in the first entry of [from, logEnd) that matches. That is
// store.Unlimited if none matches, and 0 if the timer log cannot be read.
func (d Dir) findRecord(from, logEnd int64, matches func(entry []byte) bool) message.PhyOffset {
	files, _ := d.FS.ReadDir(d.logPath())
	if len(files) == 0 || files[0].Size == 0 {
		return 0
	}
	fileBytes := files[0].Size
	found := store.Unlimited
	for from < logEnd && found == store.Unlimited {
		start := from - from%fileBytes
		path := filepath.Join(d.logPath(), fmt.Sprintf("%020d", start))
		isRead := d.eachElement(path, from-start, entryBytes, func(entry []byte) bool {
			if int32At(entry, 0) == entryBytes && matches(entry) {
				found = message.PhyOffset(int64At(entry, 28))
			}
			from += entryBytes
			return from < logEnd && found == store.Unlimited
		})
		if !isRead {
			return 0
		}
		from = start + fileBytes
	}
	return found
}

// eachElement calls visit for the elements of size bytes in a file, from a position on, until visit
// returns false. It reports whether the file could be read.
func (d Dir) eachElement(path string, from int64, size int, visit func([]byte) bool) bool {
	file, err := d.FS.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return false
	}
	defer file.Close()
	r := bufio.NewReaderSize(io.NewSectionReader(file, from, 1<<62), 256<<10)
	element := make([]byte, size)
	for {
		if _, err := io.ReadFull(r, element); err != nil {
			return err == io.EOF || err == io.ErrUnexpectedEOF
		}
		if !visit(element) {
			return true
		}
	}
}

func int64At(b []byte, at int) int64 { return int64(binary.BigEndian.Uint64(b[at:])) }

func int32At(b []byte, at int) int32 { return int32(binary.BigEndian.Uint32(b[at:])) }

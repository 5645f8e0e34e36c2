package apachetimer

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"peregrine/broker/tables/topics"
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
// every timer of a producer, or 0 if that is unknown. Apache also keeps each pop and ack as a
// timer, so reading the whole queue could mean reading most of the log.
func (d Dir) FirstPending(st *store.Store, q *store.Queue) message.QueueOffset {
	first := store.Unlimited
	end := d.EachPending(st, func(phy message.PhyOffset, isPop bool) bool {
		if !isPop {
			first = phy
		}
		return isPop
	})
	offset, err := q.Search(q.Min(), q.Max(), first)
	if err != nil {
		return 0
	}
	return min(offset, end)
}

// EachPending calls visit with the log offset of each timer that Apache RocketMQ has not delivered,
// until visit returns false. isPop tells that the timer is for a revive topic that has a queue.
//
// The result is the offset of the timer queue up to which the list is complete. It is 0 unless st
// has just been taken over from a clean shutdown, and Apache's timer wheel and timer log agree with
// its checkpoint.
func (d Dir) EachPending(st *store.Store, visit func(phy message.PhyOffset, isPop bool) bool) message.QueueOffset {
	data, _ := sysio.ReadFile(d.FS, d.CheckpointPath())
	c, ok := ParseCheckpoint(data)
	if !ok || !st.Recovery().Takeover {
		return 0
	}
	isRevive := map[int32]bool{}
	for q := range st.Queues {
		if strings.HasPrefix(q.Topic(), topics.RevivePrefix) {
			isRevive[message.JavaHash([]byte(q.Topic()))] = true
		}
	}
	since, logEnd := c.ReadTime-pendingMargin, int64At(data, 8)
	from, ok := d.firstEntryDue(since, logEnd)
	files, _ := d.FS.ReadDir(d.logPath())
	ok = ok && len(files) > 0 && files[0].Size > 0
	for more := true; ok && more && from < logEnd; {
		start := from - from%files[0].Size
		path := filepath.Join(d.logPath(), fmt.Sprintf("%020d", start))
		ok = d.eachElement(path, from-start, entryBytes, func(entry []byte) bool {
			due := message.Millis(int64At(entry, 16) + int64(int32At(entry, 24)))
			if int32At(entry, 0) == entryBytes && due >= since {
				more = visit(message.PhyOffset(int64At(entry, 28)), isRevive[int32At(entry, 40)])
			}
			from += entryBytes
			return more && from < logEnd
		})
		from = start + files[0].Size
	}
	if !ok {
		return 0
	}
	return c.QueueOffset // later records are not in the wheel yet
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

package timer

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
)

// revivePrefix starts the topics to which Apache RocketMQ addresses its POP checkpoints.
const revivePrefix = "rmq_sys_REVIVE_LOG_"

// apacheProgress describes the timers that Apache RocketMQ has delivered. ReadTime and QueueOffset
// are from its checkpoint: it has read the queue up to QueueOffset and delivered the slots before
// ReadTime. From and To are the part of the log that it has certainly seen.
type apacheProgress struct {
	ReadTime    message.Millis      `json:"readTime"`
	QueueOffset message.QueueOffset `json:"queueOffset"`
	From        message.PhyOffset   `json:"from"`
	To          message.PhyOffset   `json:"to"`
}

// delivered reports whether Apache RocketMQ has delivered an entry. With slots shorter than a
// second, this misses the deliveries of its last second.
func (a *apacheProgress) delivered(k key) bool {
	return k.phy() >= a.From && k.phy() < a.To && k.lastDue() <= a.ReadTime
}

func (s *Service) timercheckPath() string { return filepath.Join(s.opts.Root, "config", "timercheck") }

const (
	timercheckBytes     = 56
	timercheckFileBytes = 4096
)

// appendTimercheck appends a TimerCheckpoint with an empty timer log.
func appendTimercheck(dst []byte, now message.Millis, next message.QueueOffset) []byte {
	// Read time, log position, queue offset, the master's queue offset, and the data version.
	for _, n := range []int64{int64(now - now%apacheSlotMax), 0, int64(next), int64(next), 0, int64(now), 0} {
		dst = binary.BigEndian.AppendUint64(dst, uint64(n))
	}
	return dst
}

// takeOver reads the checkpoint of Apache RocketMQ and reports whether that has run since we last
// did. The file is left alone: it still describes Apache's own files.
func (s *Service) takeOver() (ran bool, err error) {
	data, err := sysio.ReadFile(s.opts.FS, s.timercheckPath())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return false, err
	}
	q := s.queue()
	if len(data) < timercheckBytes || q == nil {
		return false, nil
	}
	be := binary.BigEndian
	a := apacheProgress{
		ReadTime:    message.Millis(be.Uint64(data)),
		QueueOffset: message.QueueOffset(min(be.Uint64(data[16:]), be.Uint64(data[24:]))),
		From:        s.opts.Store.MinPhy(), // older timers are only in the runs, which Apache does not read
		To:          s.opts.Store.Wrote(),
	}

	// The same file is found at every start. Taking it again would extend To over timers that
	// Apache has never seen.
	if a.ReadTime == s.apache.ReadTime && a.QueueOffset == s.apache.QueueOffset {
		return false, nil
	}

	// Apache cannot have delivered the records that it had not read yet.
	if a.QueueOffset <= q.Min() {
		a.To = a.From
	} else if a.QueueOffset < q.Max() {
		u, err := q.UnitAt(a.QueueOffset)
		if err != nil {
			return false, err
		}
		a.To = u.Phy
	}
	s.apache = a
	return true, nil
}

// HandOver prepares the directory for Apache RocketMQ. It appends every pending timer to the timer
// queue again, as Apache does when it rolls one, and replaces Apache's files by a checkpoint that
// starts there. Either broker can run next, also if HandOver fails or is interrupted. Call it after
// Stop, while the log still accepts records.
func (s *Service) HandOver() error {
	// Until then the set lacks deliveries and recalls, so it would roll timers that are done.
	if !s.delivers || !s.copier.ready {
		return errors.New("the timers were still being recovered; start and stop the broker again")
	}

	// Apache reads only the log, from which retention may have deleted the timers' first records.
	rolled := 0
	for progress := time.Now(); ; {
		r, head, err := s.pending.head()
		if err != nil {
			return err
		}
		if head == nil {
			break
		}
		if err = s.take(r, head, s.roll); err == nil {
			rolled++
			progress = time.Now()
		} else if time.Since(progress) > handOverStallMax {
			return err
		} else {
			time.Sleep(handOverPause) // the log rejects appends while dispatch lags
		}
	}

	// This syncs the rolled copies before anything refers to them. They are after the copier's
	// position, so this broker would copy them again if it ran next.
	if err := s.follower.Save(); err != nil {
		return err
	}

	// An old wheel would make Apache deliver its timers again, beside the rolled copies.
	if err := s.removeApacheFiles(); err != nil {
		return err
	}
	check := appendTimercheck(make([]byte, 0, timercheckFileBytes), s.opts.Now(), s.copier.position())
	if err := sysio.AtomicWriteFile(s.opts.FS, s.timercheckPath(), check[:timercheckFileBytes], false); err != nil {
		return err
	}
	s.logger.Info("timers handed over", "entries", rolled)
	return nil
}

// roll appends the record of an entry to the timer queue again. The copy has a higher rank, so it
// cancels the entry if a crash brings that back.
func (s *Service) roll(k key, v *message.View) error {
	m := &s.buf.batch[0]
	*m = store.Message{Record: v.Record()}

	// A recall has the highest rank already. A timer without room for the property goes as it is.
	if k.kind() == kindTimer && len(v.Properties)+GrowthBytes <= message.PropertiesBytesMax {
		s.buf.properties.Parse(v.Properties)
		s.buf.text = s.buf.properties.SetNumber(nameRollTimes, int64(k.rank())+1, s.buf.text[:0])
		s.buf.text = setProperties(&m.Record, &s.buf.properties, s.buf.text)
	}

	// The copy would be newer than the deletion, and would reach a new topic of the same name.
	if s.opts.Store.TopicDeletedAfter(string(k.topic()), k.phy()) {
		return nil
	}
	return s.target.Append(s.buf.batch[:])
}

// removeApacheFiles deletes the timer wheel, its snapshots, the timer log and their statistics.
func (s *Service) removeApacheFiles() error {
	for dir, pattern := range map[string]string{".": "timerwheel*", "timerlog": "*", "config": "timermetrics*"} {
		dir = filepath.Join(s.opts.Root, dir)
		files, err := s.opts.FS.ReadDir(dir)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		for _, f := range files {
			if match, _ := filepath.Match(pattern, f.Name); match && !f.Dir {
				err = errors.Join(err, s.opts.FS.Remove(filepath.Join(dir, f.Name)))
			}
		}
		if err = errors.Join(err, s.opts.FS.SyncDir(dir)); err != nil {
			return fmt.Errorf("deleting the timer files of Apache RocketMQ: %w", err)
		}
	}
	return nil
}

package statelog

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// unreplicatedLog is the log of a master whose slaves have stopped before it.
type unreplicatedLog struct {
	Journal
	waits int
}

func (*unreplicatedLog) RetainFrom(func() message.PhyOffset, func()) {}
func (*unreplicatedLog) Confirmed() message.PhyOffset                { return 0 }
func (*unreplicatedLog) Sync(message.PhyOffset) error                { return nil }

func (l *unreplicatedLog) Final(message.PhyOffset) error {
	l.waits++
	time.Sleep(time.Minute)
	return errors.New("not replicated")
}

func TestStopBeginsNoFurtherSave(t *testing.T) {
	for range 20 { // a select chooses at random
		synctest.Test(t, func(t *testing.T) {
			log := new(unreplicatedLog)
			f := NewFollower(FollowerOptions{Journal: log, Logger: slog.New(slog.DiscardHandler), Interval: time.Second,
				Capture: func(message.PhyOffset, bool) func() error { return func() error { return nil } }})
			f.Changed()
			f.startSaver()
			time.Sleep(2 * time.Second)
			f.Stop()
			testutil.Equal(t, "saves that have waited for the slaves", log.waits, 1)
		})
	}
}

package store

import (
	"log/slog"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/store/internal/base"
)

// The master may have given the messages up, may be Apache RocketMQ, or may be gone.
func TestSlaveWaitsForCopiesForALimitedTime(t *testing.T) {
	for _, end := range []string{"time", "disk limit", "disk limit without forced deletion"} {
		a := newAged(t, withPwrite, func(set *base.Settings) { set.Retention.Forced = end != "disk limit without forced deletion" })
		var log testutil.Log
		a.s.logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		a.fill(3)
		a.s.log.SetReplica(true)
		a.s.RetainBacklogs(func(yield func(Backlog) bool) { yield(Backlog{Kind: BacklogPopped, Queue: a.s.Queue("T", 0)}) })
		a.pass(16*time.Hour + 9*24*time.Hour) // 04:00
		a.expect(end+", less than a week after the expiry", 0, 2)
		if end == "time" {
			a.pass(24 * time.Hour)
		} else {
			a.fsys.SetCapacity(1<<30, 880<<20)
			a.pass(0)
		}
		a.expect(end, 2, 2)
		testutil.Equal(t, end+": lost popped messages", a.s.Retention().LostPopped, 0)
		testutil.Equal(t, end+": warnings about a loss in "+log.String(), log.Count("messages="), 0)
	}
}

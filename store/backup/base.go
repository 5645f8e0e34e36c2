package backup

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// addBase lets the backup reach back before the first run that has the broker's present history.
// That is the first run of the branch, or the first after the tables have got something that is not
// in the log. A failure is only a warning, and the next run tries again.
func (t *transfer) addBase() {
	b := t.previous.newest()
	at := len(b.Generations) - 1
	for at > 0 && b.Generations[at-1].mayHaveHistory(t.master.History) {
		at--
	}
	first := b.Generations[at]
	if first.IsBase || first.Time.Before(time.Now().Add(-t.Keep)) {
		return
	}
	g, from, err := t.chooseBase(first)
	if from != nil {
		err = from.copyBase(&g)
	}
	if err != nil {
		t.Warn(fmt.Errorf("%w; the moments before %s may be missing, unless the next backup gets them", err, formatTime(first.Moment())))
		return
	}
	// The times are of two clocks, so only the offsets show that the base is the earlier snapshot.
	// Up to the master's end at the start of the run, the source and the master have the same log.
	if from != nil && g.End <= min(first.End, t.master.End) && (at == 0 || g.End >= b.Generations[at-1].End) {
		b.Generations = slices.Insert(b.Generations, at, g)
	}
}

// mayHaveHistory is also true for a generation of format 1, which does not say.
func (g Generation) mayHaveHistory(history string) bool {
	return g.History == history || g.History == ""
}

// chooseBase finds the oldest base snapshot before a generation. from is nil if there is none. The
// master is asked too, because a slave that has joined recently has the old log, but no base
// snapshot of that time.
func (t *transfer) chooseBase(first Generation) (g Generation, from *transfer, failure error) {
	replicas := []*transfer{t}
	if t.instance != t.master.Instance {
		replicas = append(replicas, &transfer{saver: t.saver, ctx: t.ctx, source: t.Master, instance: t.master.Instance})
	}
	g, hasOffer := first, false
	for _, replica := range replicas {
		extent, _, err := replica.readLog(t.ctx, 0, 0)
		offered := Generation{IsBase: true, Time: time.UnixMilli(extent.BaseTime).UTC(), History: t.master.History, First: first.First,
			HasTier: first.HasTier, Snapshot: first.Snapshot + "-base"}
		// The replica's moved messages must reach up to the log of the backup.
		isUsable := err == nil && extent.BaseTime != 0 && extent.First >= first.First
		hasOffer = hasOffer || isUsable
		failure = cmp.Or(failure, err)
		if isUsable && offered.Moment().Before(g.Moment()) {
			g, from = offered, replica
		}
	}
	if hasOffer {
		failure = nil // the master may have failed during the run
	}
	return g, from, failure
}

func (t *transfer) copyBase(g *Generation) error {
	if err := t.copySnapshot(g); err != nil {
		return err
	}
	// This fails if the replica has reopened its store, so that the snapshot may be of another log.
	_, _, err := t.readLog(t.ctx, 0, 0)
	return err
}

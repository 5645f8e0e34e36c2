package statelog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/dataformat"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// Machine is state that follows from the log. A master changes it as it appends. Everywhere else,
// which is at a start and on a slave, a Follower passes it the same records. The calls of one
// Follower never overlap, and ctx ends with Follower.Stop.
type Machine interface {
	// Resume returns where to go on reading. That is normally position, before which all records
	// are applied. It may be later, or Nothing, if the records up to there cannot change the state.
	// So a feature that is not in use reads no log. This round will read up to end, or with
	// a Topic, up to the end of its queue.
	Resume(ctx context.Context, position, end message.PhyOffset) message.PhyOffset
	// Apply takes one confirmed record, in log order. r is borrowed. A checkpoint may already show
	// the record, so a repetition must change nothing. After an error it comes again.
	Apply(ctx context.Context, r *Record) error
}

// Nothing is beyond every log offset.
const Nothing = store.Unlimited

// Capture copies a Machine's state, which has at least the records before position. It returns the
// function that writes the copy, and position with it, or nil if there is no need. That is called
// once no crash or failover can undo what the copy shows, and again if it fails.
//
// Without hasChanged, the only gain is that the next start has less to read.
type Capture func(position message.PhyOffset, hasChanged bool) (write func() error)

// FollowerOptions describe a Machine.
type FollowerOptions struct {
	Name    string // for errors and log lines, as in "the timers"
	Machine Machine
	Journal Journal
	Logger  *slog.Logger
	// Topic, if set, has all records of the Machine in its queue 0. Otherwise it gets the whole
	// log.
	Topic string

	// The rest is for a Machine with a checkpoint.
	Capture  Capture
	Saved    message.PhyOffset // the position of the checkpoint that it has loaded
	Interval time.Duration     // between the saves of a state that changes; with 0, only Save saves
}

// Follower keeps one Machine level with the log, saves it, and makes retention keep what its
// checkpoint lacks. Call Follow on a slave, Lead or LeadSoon on a master or at a promotion, and
// Stop. If the checkpoint can be ahead of the log, Recover comes first. It is safe for concurrent
// use.
//
// Each Machine has a Follower of its own, and so its own place in the log. With one reader for all,
// a delayed message that waits for the tier would hold up the timers, and a start would wait for
// the gigabytes from which idempotent topics are rebuilt.
type Follower struct {
	o     FollowerOptions
	loops *loop.Group
	holes func() []Hole

	reading  loop.Mutex   // held during a round
	position atomic.Int64 // the records before it are applied
	leadAt   atomic.Int64 // the end of the log at the promotion, or Nothing
	leading  atomic.Bool  // all up to leadAt is applied
	arrived  loop.Signal

	saver
}

// NewFollower returns a Follower that does nothing yet, except to hold back retention.
func NewFollower(o FollowerOptions) *Follower {
	f := &Follower{o: o, loops: loop.NewGroup(context.Background()), arrived: loop.NewSignal()}
	f.holes = sync.OnceValue(func() []Hole { return o.Journal.Holes(0) })
	f.position.Store(int64(o.Saved))
	f.leadAt.Store(int64(Nothing))
	f.initSaver()
	return f
}

// Position returns an offset before which the Machine has all records.
func (f *Follower) Position() message.PhyOffset {
	if f.Leads() {
		return f.o.Journal.End()
	}
	return message.PhyOffset(f.position.Load())
}

// Leads reports whether the Machine has the whole log, and may append to it.
//
// hot: one atomic load.
func (f *Follower) Leads() bool { return f.leading.Load() }

// HasHole reports whether the log has lost records between two offsets.
//
// A record after a hole still ends the message that it names. But it says nothing about other
// messages, not even earlier ones: a power cut can take the copy of one message, and keep the
// record that has passed it.
func (f *Follower) HasHole(from, to message.PhyOffset) bool {
	return slices.ContainsFunc(f.holes(), func(h Hole) bool { return from <= h.Start && h.Start < to })
}

// CatchUp applies the records that are confirmed and dispatched. On a master it does nothing.
func (f *Follower) CatchUp() error {
	_, err := f.round(context.Background())
	return err
}

// errUnreadable marks an error of the log, as opposed to one of the Machine.
var errUnreadable = errors.New("reading the log")

// round reads up to the present end. isActive reports that the next one is likely to have work too.
func (f *Follower) round(ctx context.Context) (isActive bool, err error) {
	f.reading.Lock()
	defer f.reading.Unlock()
	if f.Leads() {
		return false, nil
	}
	end, err := f.o.Journal.Applied()
	if err != nil {
		return false, err
	}

	// Read leadAt only after end. In the other order, a promotion between the two reads could be
	// missed, and this round would apply records that the broker has since appended as the master.
	leadAt := message.PhyOffset(f.leadAt.Load())
	if leadAt != Nothing {
		end = leadAt
	}
	if from := f.o.Machine.Resume(ctx, f.Position(), end); from != Nothing {
		isActive, err = f.read(ctx, from, end)
		isActive = isActive || f.o.Topic == ""
	}
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return false, err
	}
	f.position.Store(int64(max(f.Position(), end)))
	f.leading.Store(leadAt != Nothing)
	return isActive, nil
}

func (f *Follower) read(ctx context.Context, from, end message.PhyOffset) (hasRead bool, _ error) {
	if from < end {
		// Note the position that Resume has chosen, so that the next round continues there if this
		// round fails before its first record.
		f.position.Store(int64(from))
	}
	for r, err := range f.o.Journal.Records(f.o.Topic, from, end) {
		if err != nil {
			return hasRead, fmt.Errorf("%w: %w", errUnreadable, err)
		}
		if err := ctx.Err(); err != nil {
			return hasRead, err
		}
		hasRead = true
		f.position.Store(int64(r.Start))
		if err := f.o.Machine.Apply(ctx, r); err != nil {
			return true, err
		}
		f.position.Store(int64(r.End))
	}
	return hasRead, nil
}

// Follow applies the log of a slave as it grows, until the promotion or Stop.
func (f *Follower) Follow() {
	f.startSaver()
	f.loops.Go(func(ctx context.Context) {
		retry := loop.Backoff{Min: retryMin, Max: retryMax}
		for !f.Leads() && ctx.Err() == nil {
			isActive, err := f.round(ctx)
			if errors.Is(err, dataformat.ErrNewer) {
				// The master runs a newer release. If this slave went on acknowledging its records,
				// it could be elected, and would then be unable to serve.
				f.o.Journal.Abort(err)
				return
			} else if err != nil {
				f.backOff(ctx, &retry, err)
				continue
			}
			retry.Reset()
			pause := idleInterval
			if isActive {
				pause = followInterval
			}
			loop.WaitEither(ctx, f.arrived, time.After(pause))
		}
	})
}

func (f *Follower) backOff(ctx context.Context, retry *loop.Backoff, err error) {
	if ctx.Err() == nil {
		f.o.Logger.Warn("applying the log failed; will retry", "state", f.o.Name, "err", err)
		retry.Sleep(ctx)
	}
}

// Arrived makes a slave read at once, and not after its pause. It does not block.
func (f *Follower) Arrived() {
	if !f.Leads() {
		f.arrived.Notify()
	}
}

// Lead applies the rest of the log, which must be dispatched, and ends the reading. It is for a
// Machine without which no client can be served.
func (f *Follower) Lead() error {
	f.leadAt.Store(int64(f.o.Journal.Confirmed()))
	f.startSaver()
	return f.CatchUp()
}

// LeadSoon is Lead in the background, for a Machine that may have much to read. It then calls
// start, unless Stop comes first. If the log cannot be read, start comes without isComplete, since
// repeating a few messages is better than delivering none.
func (f *Follower) LeadSoon(start func(isComplete bool)) {
	f.leadAt.Store(int64(f.o.Journal.Confirmed()))
	f.startSaver()
	f.loops.Go(func(ctx context.Context) {
		retry := loop.Backoff{Min: retryMin, Max: retryMax}
		for ctx.Err() == nil {
			_, err := f.round(ctx)
			if err != nil && !errors.Is(err, errUnreadable) {
				f.backOff(ctx, &retry, err)
				continue
			}
			if err != nil {
				f.skipRest(err)
			}
			if f.leadAt.Load() > int64(f.o.Saved) {
				f.SaveSoon() // so that another crash does not repeat the reading
			}
			start(err == nil)
			return
		}
	})
}

func (f *Follower) skipRest(cause error) {
	f.reading.Lock()
	defer f.reading.Unlock()
	f.o.Logger.Error("recovering without the rest of the log; some messages may come twice", "state", f.o.Name,
		"position", f.Position(), "err", cause)
	f.leading.Store(true)
}

// Stop ends the reading and the periodic saves. Save still works.
func (f *Follower) Stop() { f.loops.Stop() }

package datadir

import (
	"cmp"
	"errors"
	"fmt"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Conversion is a change that a directory needs before recovery.
type Conversion struct {
	What string // for the operator
	// Apply runs with the directory locked. It must call begin before it changes log or queues,
	// which forces a full scan. If it is interrupted, its Planner must find a way to continue.
	Apply func(begin func() error) error
}

// Planner returns the next conversion of a valid directory, or nil. It must change no file.
type Planner func(base.Env, *Layout) (*Conversion, error)

// Survey is Inspect that also returns the first conversion that is due.
func Survey(env base.Env, planners ...Planner) (*Layout, *Conversion, error) {
	lay, err := Inspect(env.FS, env.Settings)
	if err != nil && !base.Repairable(err) {
		return nil, nil, err
	}
	var first *Conversion
	// Ask every planner, although only the first conversion is returned. A planner that refuses the
	// directory must do so before any conversion has changed it.
	for _, plan := range planners {
		next, err := plan(env, lay)
		if err != nil {
			return nil, nil, err
		}
		first = cmp.Or(first, next)
	}
	return lay, first, err
}

// prepare runs Settings.Prepare, Arrange and the conversions, and returns the resulting layout.
func prepare(env base.Env, planners []Planner) (*Layout, error) {
	begin := func() error { return markChanging(env.FS, env.Settings.Root) }
	lay, next, err := Survey(env, planners...)
	// arrange calls Settings.Arrange at most once, as soon as no conversion from Apache RocketMQ is
	// left to do.
	arrange := func() {
		do := env.Settings.Arrange
		if do == nil || next != nil {
			return
		}
		isFatal := err != nil && (env.Settings.Prepare == nil || !base.Repairable(err))
		if isFatal {
			return
		}
		env.Settings.Arrange = nil
		if changed, failed := do(readRunID(env.FS, env.Settings.Root) == 0); failed != nil {
			err = failed
		} else if changed {
			lay, next, err = Survey(env, planners...)
		}
	}
	arrange()
	if repair := env.Settings.Prepare; repair != nil && (err == nil || base.Repairable(err)) {
		if err = repair(begin); err == nil {
			lay, next, err = Survey(env, planners...)
		}
	}
	for err == nil && next != nil {
		env.Logger.Info("taking over from Apache RocketMQ", "what", next.What)
		if err := next.Apply(begin); errors.Is(err, base.ErrRefused) {
			return nil, err
		} else if err != nil {
			return nil, fmt.Errorf("store: converting the files of Apache RocketMQ: %w; the next start continues it", err)
		}
		lay, next, err = Survey(env, planners...)
	}
	arrange()
	return lay, err
}

// EachRecord visits the valid records of the log, without checking their bodies. It skips the rest
// of a file after unparsable bytes, and stops at the first error.
func (lay *Layout) EachRecord(fsys sysio.FS, set base.Settings, visit func(*message.View) error) error {
	var segment *format.Segment
	sc := &format.Scanner{FS: fsys, Locate: func(message.PhyOffset) *format.Segment { return segment }}
	defer sc.Close()
	for _, f := range lay.Log {
		segment = f.Segment(set.SegmentBytes)
		for pos := segment.Start; pos < segment.End; pos = sc.View.PhyOffset + message.PhyOffset(sc.View.Size) {
			status, err := sc.Read(pos)
			if err == nil && status == format.RecordValid {
				err = visit(&sc.View)
			}
			if err != nil {
				return err
			} else if status != format.RecordValid && status != format.RecordCorrupt {
				break
			}
		}
	}
	return nil
}

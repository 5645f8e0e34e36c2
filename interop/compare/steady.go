package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/wire"
)

const (
	steadyRate = 1500
	// allQueuesTime is long enough for the steady traffic to reach every queue.
	allQueuesTime = 2 * time.Second
	// retentionDelay is the time from either broker's start to its first pass of retention.
	retentionDelay = time.Minute
)

// steadyTraffic is the background load that sends to all queues of the full store in turn.
type steadyTraffic struct {
	*generatedLoad
	side     *side
	duration time.Duration
	expiring []string // the log files that expire during the run, oldest first

	checkpoint []byte // the queues' part of the checkpoint file before the run
	running    errgroup.Group
}

// newSteadyTraffic lets that many of the oldest log files expire. The end of ctx ends the
// traffic.
func newSteadyTraffic(ctx context.Context, s *side, duration time.Duration, files int) (*steadyTraffic, error) {
	o := fullStore.options("send", s.Addr(), 0, storeTopics)
	o.Rate = steadyRate
	o.Duration = duration
	o.Encoding = wire.EncodingBinary
	load, err := prepareLoad(ctx, o)
	if err != nil {
		return nil, err
	}
	t := &steadyTraffic{generatedLoad: load, side: s, duration: duration}
	log, _ := filepath.Glob(filepath.Join(s.logDir(), "0*")) // the pattern is valid
	t.expiring = log[:min(files, len(log))]
	t.checkpoint, err = s.queueCheckpoint()
	return t, err
}

// queueCheckpoint returns the bytes of StoreCheckpoint.logicsMsgTimestamp.
func (s *side) queueCheckpoint() ([]byte, error) {
	return readAt(filepath.Join(s.storeDir(), "checkpoint"), 8, 8)
}

func (t *steadyTraffic) start(ctx context.Context) {
	t.generatedLoad.start(ctx)
	t.running.Go(func() error { return t.expire(ctx) })
}

// expire makes one file after the other older than fileReservedTime, at even intervals. The broker
// then deletes the file in an ordinary pass of its retention.
func (t *steadyTraffic) expire(ctx context.Context) error {
	began := time.Now()
	for i, file := range t.expiring {
		if err := sleepUntil(ctx, began.Add(t.duration*time.Duration(i)/time.Duration(len(t.expiring)))); err != nil {
			return err
		}
		if err := expireFile(file); err != nil {
			return err
		}
	}
	return nil
}

func (t *steadyTraffic) finish(_ context.Context, m *sample) error {
	for _, file := range t.expiring {
		if !isPresent(file) {
			m.deleted++
		}
	}
	checkpoint, err := t.side.queueCheckpoint()
	<-t.done
	if err := errors.Join(err, t.err, t.running.Wait()); err != nil {
		return err
	}
	if len(t.expiring) > 0 && m.deleted == 0 {
		return fmt.Errorf("retention has deleted none of %d expired files in %v; raise --retention-duration", len(t.expiring), t.duration)
	}
	if len(t.expiring) == 0 && bytes.Equal(checkpoint, t.checkpoint) {
		m.problems = append(m.problems, "the run did not span a checkpoint of the queues, which comes once a minute")
	}
	if failed := t.report.Offered - t.report.Acked; failed > 0 {
		m.problems = append(m.problems, fmt.Sprintf("%d sends of the steady traffic failed", failed))
	}
	return nil
}

func sleepUntil(ctx context.Context, t time.Time) error {
	select {
	case <-time.After(time.Until(t)):
	case <-ctx.Done():
	}
	return ctx.Err()
}

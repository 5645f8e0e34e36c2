package engine

import (
	"time"

	"peregrine/dispatch"
	"peregrine/flush"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
)

const (
	// unflushedAutoMin and unflushedAutoMax bound the default of peregrine.unflushedMaxBytes.
	unflushedAutoMin = 64 << 20
	unflushedAutoMax = 2 << 30

	// The queues are synced early once dispatch is checkpointDistanceMax bytes past the checkpoint,
	// which bounds what recovery reads after kill -9. With small segments the bound is
	// checkpointDistanceFiles of them: Apache RocketMQ recovers from at most ten segments back and
	// would leave holes in the queues.
	checkpointDistanceMax   = 192 << 20
	checkpointDistanceFiles = 3
)

// reputShards returns peregrine.reputShards. The default is one per four CPUs, because one shard
// keeps up with two event loops.
func reputShards(c *config.Config) int {
	if c.ReputShards > 0 {
		return c.ReputShards
	}
	return min(max(1, sysio.CPUCount()/4), 8)
}

// unflushedMax returns peregrine.unflushedMaxBytes. The kernel starts to throttle writers halfway
// between its two dirty limits. The default is three quarters of that, so that a send is rejected
// with a reason instead of stalling in a page fault.
func unflushedMax(c *config.Config) int64 {
	if c.UnflushedMaxBytes > 0 {
		return c.UnflushedMaxBytes
	}
	background, throttle, err := sysio.DirtyLimits()
	if err != nil {
		return unflushedAutoMin
	}
	return min(max((background+throttle)/2/4*3, unflushedAutoMin), unflushedAutoMax)
}

func flushPace(c *config.Config) flush.Pace {
	return flush.Pace{Interval: time.Duration(c.FlushIntervalCommitLog) * time.Millisecond, LeastPages: int64(c.FlushCommitLogLeastPages),
		ThoroughInterval: time.Duration(c.FlushCommitLogThoroughInterval) * time.Millisecond, LossWindow: c.LossWindow()}
}

func checkpointPace(c *config.Config) dispatch.CheckpointPace {
	return dispatch.CheckpointPace{Interval: time.Duration(c.FlushIntervalConsumeQueue) * time.Millisecond,
		LeastPages:       c.FlushConsumeQueueLeastPages,
		ThoroughInterval: time.Duration(c.FlushConsumeQueueThoroughInterval) * time.Millisecond}
}

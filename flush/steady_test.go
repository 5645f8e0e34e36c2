package flush

import (
	"errors"
	"fmt"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
)

const (
	lossWindow     = 100 * time.Millisecond
	writeBackBytes = 512 << 10
)

func brokerDefaults() Options {
	options := apacheDefaults()
	options.Pace.LossWindow = lossWindow
	options.WriteBackBytes = writeBackBytes
	options.TailBytesMax = 1 << 30
	return options
}

// deviceLog is a log on a device with a bandwidth. A sync takes the device's latency besides.
type deviceLog struct {
	fakeLog
	bytesPerSecond int64
	latency        time.Duration
	writeBackErr   error

	mu                             sync.Mutex
	passed, largestBurst, requests int64
}

func (l *deviceLog) pass(to message.PhyOffset) {
	l.mu.Lock()
	bytes := max(int64(to)-l.passed, 0)
	l.passed += bytes
	l.largestBurst = max(l.largestBurst, bytes)
	l.requests++
	l.mu.Unlock()
	time.Sleep(time.Duration(bytes * int64(time.Second) / l.bytesPerSecond))
}

func (l *deviceLog) WriteBack() error {
	l.pass(l.Wrote())
	return l.writeBackErr
}

func (l *deviceLog) Sync(to message.PhyOffset) (message.PhyOffset, error) {
	l.pass(to)
	time.Sleep(l.latency)
	return l.fakeLog.Sync(to)
}

// appendSteadily appends that many bytes at each interval for five seconds. It returns the longest
// time for which an append was not durable, apart from the first second, in which the flusher
// learns the device's latency.
func appendSteadily(c *Committer, log *deviceLog, bytes int64, interval time.Duration) (longest time.Duration) {
	type appended struct {
		end message.PhyOffset
		at  time.Duration
	}
	var unsynced []appended
	for at := time.Duration(0); at < 5*time.Second; at += time.Millisecond {
		if at%interval == 0 {
			unsynced = append(unsynced, appended{log.append(bytes), at})
			c.Request(log.Wrote())
		}
		time.Sleep(time.Millisecond)
		for len(unsynced) > 0 && unsynced[0].end <= c.Flushed() {
			unsynced = unsynced[1:]
		}
		if len(unsynced) > 0 && at > time.Second {
			longest = max(longest, at+time.Millisecond-unsynced[0].at)
		}
	}
	return longest
}

func TestAsyncWritesSteadilyAndKeepsItsLossWindow(t *testing.T) {
	for _, c := range []struct {
		bytes, bytesPerSecond int64
		interval, latency     time.Duration
	}{
		{100, 125e6, 700 * time.Millisecond, 2 * time.Millisecond},
		{1000, 125e6, 10 * time.Millisecond, 2 * time.Millisecond},
		{1000, 125e6, 10 * time.Millisecond, 30 * time.Millisecond},
		{41_000, 125e6, time.Millisecond, 2 * time.Millisecond},
		{83_000, 125e6, time.Millisecond, 2 * time.Millisecond},
		{1_000_000, 2e9, time.Millisecond, 200 * time.Microsecond},
	} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := &deviceLog{bytesPerSecond: c.bytesPerSecond, latency: c.latency}
				committer := started(t, log, brokerDefaults())
				if longest := appendSteadily(committer, log, c.bytes, c.interval); longest > lossWindow {
					t.Errorf("an append was unsynced for %v", longest)
				}
				_ = committer.Stop()
				if log.largestBurst > c.bytesPerSecond*7/1000 {
					t.Errorf("the device got %d bytes at once, which take it more than 7 ms", log.largestBurst)
				}
				if log.requests > 5*300 {
					t.Errorf("%d syncs and writebacks in 5 s", log.requests)
				}
				// More syncs would cost a light load too much CPU time.
				if syncs := log.syncs.Load(); c.bytes <= 1000 && c.latency < 5*time.Millisecond && syncs > 5*13 {
					t.Errorf("%d syncs in 5 s", syncs)
				}
			})
		})
	}
}

func TestShorterIntervalRemainsAnUpperBound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &deviceLog{bytesPerSecond: 1e9}
		options := brokerDefaults()
		options.Pace.Interval = 20 * time.Millisecond
		c := started(t, log, options)
		if longest := appendSteadily(c, log, pageSize, time.Millisecond); longest > 21*time.Millisecond {
			t.Errorf("an append was unsynced for %v", longest)
		}
	})
}

// The kernel reports the failure only once, so the next sync would succeed without the pages.
func TestFailedWriteBackIsFinal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &deviceLog{bytesPerSecond: 1e9, writeBackErr: syscall.EIO}
		c := started(t, log, brokerDefaults())
		c.Request(log.append(writeBackBytes))
		time.Sleep(time.Second)
		if !errors.Is(c.Err(), syscall.EIO) || c.Flushed() != 0 {
			t.Errorf("flushed to %d, with the error %v", c.Flushed(), c.Err())
		}
	})
}

// The watch of the disk reads RunningNs, and must notice a disk that hangs in a writeback.
func TestRunningWriteBackIsVisible(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &deviceLog{bytesPerSecond: writeBackBytes / 10}
		c := started(t, log, brokerDefaults())
		c.Request(log.append(writeBackBytes))
		time.Sleep(9 * time.Second)
		if stats := c.Stats(); time.Duration(stats.RunningNs) != 9*time.Second || stats.Syncs != 0 {
			t.Errorf("%+v", stats)
		}
	})
}

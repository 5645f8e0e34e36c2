package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"
)

// The loaded rows of the tail write gigabytes, and the images of their volumes are in memory. So
// their rounds are shorter, and the log of earlier rounds is deleted before each round.
const (
	manyRate       = 20_000
	largeBodyBytes = 16 << 10
	// thirdRate of large messages is a third of the bandwidth of the standard volume.
	thirdRate = 2500
	// loadedBytesMin is the number of bytes each second from which a row counts as loaded.
	loadedBytesMin = 10 << 20
	// The sizes of the images, which are sparse.
	lightImageBytes, loadedImageBytes = 16 << 30, 7 << 30
	// turnoverIndexItems is maxIndexNum in the row that turns its files over. A round of 90 s has
	// 3.6 million keys. The number of slots, which a full file writes all at once, is the default.
	turnoverIndexItems = 2_000_000
	// deletionMax includes the minute for which a new broker deletes nothing.
	deletionMax = 2 * time.Minute
)

func (l *tailLoad) isLoaded() bool {
	return cmp.Or(l.rate, tailRate)*float64(cmp.Or(l.size, bodyBytes)) >= loadedBytesMin
}

// loadedShortening is how many times shorter a round under load is than a round of a light row.
const loadedShortening = 3

// duration returns the length of a round, given the length of a round of a light row.
func (l *tailLoad) duration(light time.Duration) time.Duration {
	if l.isLoaded() && !l.turnsOver {
		return light / loadedShortening
	}
	return light
}

func (r *row) imageBytes() int64 {
	if r.tail.isLoaded() && r.setup != replicated {
		return loadedImageBytes
	}
	return lightImageBytes
}

// settings returns the keys that the row adds to broker.conf.
func (l *tailLoad) settings() map[string]string {
	settings := loopSettings(l.loops)
	if l.isLoaded() {
		maps.Copy(settings, expirySettings())
	}
	if l.turnsOver {
		settings["maxIndexNum"] = fmt.Sprint(turnoverIndexItems)
	}
	return settings
}

// turnover lets log files expire during a round. A nil *turnover does nothing.
type turnover struct {
	side    *side
	index   []string // the files of the index before the round
	expired []string
}

// prepareTurnover waits until the broker of a loaded row has deleted its full log files. It returns
// nil unless files are to be deleted during the round too.
func (l *tailLoad) prepareTurnover(ctx context.Context, s *side) (*turnover, error) {
	if !l.isLoaded() || s.setup == replicated {
		return nil, nil
	}
	earlier := &turnover{side: s}
	if err := earlier.expire(); err != nil {
		return nil, err
	}
	err := await(ctx, "the deletion of expired log files", deletionMax, func() (bool, error) {
		return !slices.ContainsFunc(earlier.expired, isPresent), nil
	})
	if err != nil || !l.turnsOver {
		return nil, err
	}
	return &turnover{side: s, index: s.indexFiles()}, nil
}

// expire makes all full log files older than fileReservedTime. The broker then deletes them in an
// ordinary pass of its retention.
func (t *turnover) expire() error {
	if t == nil {
		return nil
	}
	now, err := t.side.readCounters(context.Background())
	log, _ := filepath.Glob(filepath.Join(t.side.logDir(), "0*")) // the pattern is valid
	for _, file := range log {
		start, _ := strconv.ParseFloat(filepath.Base(file), 64)
		if start+logFileBytes < now.logBytes && !slices.Contains(t.expired, file) {
			t.expired = append(t.expired, file)
			err = errors.Join(err, expireFile(file))
		}
	}
	return err
}

// check fails unless the round has crossed a new log file, a new index file and a deletion.
func (t *turnover) check() error {
	switch {
	case t == nil:
		return nil
	case len(t.expired) == 0 || isPresent(t.expired[0]):
		return errors.New("no log file was filled and deleted during the round; raise --tail-duration")
	case slices.Max(t.side.indexFiles()) == slices.Max(t.index):
		return errors.New("no index file was filled during the round; raise --tail-duration")
	}
	return nil
}

func (s *side) indexFiles() []string {
	files, _ := filepath.Glob(filepath.Join(s.storeDir(), "index", "*")) // the pattern is valid
	return files
}

func isPresent(file string) bool {
	_, err := os.Stat(file)
	return !errors.Is(err, fs.ErrNotExist)
}

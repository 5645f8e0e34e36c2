package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"peregrine/bench/measure"
	"peregrine/wire"
)

// filledStore is a directory that outlives the command. It has the store, the record of its
// content and, once a workload has needed a volume, an image with a copy of the store.
type filledStore struct {
	dir     string
	content storeContent
}

// storeContent says which parts of a store's files the fill has written.
type storeContent struct {
	LogBytes int
	Messages []int // by topic*queues+queue
}

func (f *filledStore) storeDir() string    { return filepath.Join(f.dir, "store") }
func (f *filledStore) contentFile() string { return filepath.Join(f.dir, "content.json") }
func (f *filledStore) image() string       { return filepath.Join(f.dir, "image") }

// openStore creates those parts of a server's store that no earlier command has left.
func (o *options) openStore(ctx context.Context, s server) (*filledStore, error) {
	name := fmt.Sprintf("%dB-batch%d-%dx%d-%s-%dMB", s.size, s.batch, s.topics, s.queues, s.shares, s.logMB)
	f := &filledStore{dir: filepath.Join(o.keep, "stores", name)}
	text, err := os.ReadFile(f.contentFile())
	if err != nil || json.Unmarshal(text, &f.content) != nil {
		fmt.Fprintln(os.Stderr, "filling", f.dir)
		if err := f.fill(ctx, o, s.storeShape); err != nil {
			return nil, fmt.Errorf("filling %s: %w", f.dir, err)
		}
	}
	if _, err := os.Stat(f.image()); err == nil || s.disk == "local" {
		return f, nil
	}
	partial := f.image() + ".partial"
	defer os.Remove(partial)
	if err := formatImage(partial, float64(s.logMB)/1000, "-d", f.storeDir()); err != nil {
		return nil, err
	}
	return f, os.Rename(partial, f.image())
}

// fill writes contentFile last, so that an interrupted fill is not mistaken for a complete store.
func (f *filledStore) fill(ctx context.Context, o *options, shape storeShape) error {
	filler := &side{name: "filler", binary: o.binary}
	defer filler.stop()
	if err := errors.Join(os.RemoveAll(f.dir), os.MkdirAll(f.dir, 0o755), filler.createDir(o, volumeAsync)); err != nil {
		return err
	}
	if err := filler.startBroker(ctx, o); err != nil {
		return err
	}
	content, err := fillStore(ctx, filler, shape)
	if err != nil {
		return err
	}
	f.content = content
	text, err := json.Marshal(content)
	if err := errors.Join(err, filler.settle(ctx), filler.Stop(syscall.SIGTERM), os.Rename(filler.storeDir(), f.storeDir())); err != nil {
		return err
	}
	return os.WriteFile(f.contentFile(), text, 0o644)
}

// startOn starts the broker in a cgroup, on its own volume or with its own copy of the store.
func (s *side) startOn(ctx context.Context, o *options, config server, f *filledStore) (err error) {
	s.settings = loopSettings(config.loops)
	setup := volumeAsync
	if config.flush == "sync" {
		setup = volumeSync
	}
	if err := errors.Join(s.createDir(o, setup), s.limitBroker(o, uint64(config.memoryMiB))); err != nil {
		return err
	}
	if config.disk == "local" {
		err = execute("cp", "--archive", "--sparse=always", f.storeDir(), s.storeDir())
	} else {
		err = s.mountVolume(ctx, o, f.image(), "-preload", "-overlay", filepath.Join(s.dir, "overlay"))
	}
	if err != nil {
		return err
	}
	return s.startBroker(ctx, o)
}

// placeBacklog puts the filled part of the log, and its queues, where the workload wants them.
func (s *side) placeBacklog(ctx context.Context, w workload, content *storeContent) error {
	lag, logBytes := w.lag, content.LogBytes
	// Both brokers guess from a record's distance to the end of the log whether it is on disk, and
	// Apache then returns 8 messages instead of 32. This setting makes the guess right, as it would
	// be with a log that is much larger than the memory.
	ratio := map[string]int{"disk": 1, "memory": 100, "live": 40}[lag]
	err := call(ctx, s.Addr(), wire.RequestUpdateBrokerConfig, nil, fmt.Append(nil, "accessMessageInMemoryMaxRatio=", ratio))
	if err != nil || lag == "live" {
		return err
	}
	for start := 0; start < logBytes; start += logFileBytes {
		file := filepath.Join(s.logDir(), fileName(int64(start)))
		if lag == "disk" {
			err = errors.Join(err, measure.EvictFile(s.pid, file, logBytes-start))
		} else { // the launcher charges the pages to the broker's cgroup
			line := slices.Concat(s.launcher, []string{"dd", "if=" + file, "of=/dev/null", "bs=1M",
				fmt.Sprint("count=", (logBytes-start)>>20+1)})
			err = errors.Join(err, execute(line[0], line[1:]...))
		}
	}
	if lag == "disk" {
		return errors.Join(err, evictFiles(s.pid, filepath.Join(s.storeDir(), "consumequeue", "topic-*", "*", "0*")))
	}
	for n := w.first * w.queues; n < (w.first+w.read)*w.queues && err == nil; n++ {
		err = cacheQueue(s.queueDir(topicName(n/w.queues), n%w.queues), content.Messages[n]*queueUnitBytes)
	}
	return err
}

// cacheQueue reads the first length bytes of a queue, which an earlier workload may have evicted.
func cacheQueue(dir string, length int) (err error) {
	for start := 0; start < length && err == nil; start += queueFileBytes {
		_, err = readAt(filepath.Join(dir, fileName(int64(start))), 0, min(length-start, queueFileBytes))
	}
	return err
}

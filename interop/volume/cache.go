package main

import (
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
)

var errNoPower = errors.New("the power is cut")

// writeCache is the volatile cache of a disk. Reads see each write at once, in the overlay, but
// the medium gets a write only from a flush that begins after the write has completed. A nil
// writeCache stands for a disk without one.
type writeCache struct {
	medium io.WriterAt

	mu     sync.Mutex
	writes []*cachedWrite // in the order of their arrival
	isCut  bool
}

type cachedWrite struct {
	at         int64
	data       []byte
	isComplete bool
}

// begin takes a write. Call complete just before the kernel is told that the write has ended.
func (c *writeCache) begin(data []byte, at int64) (complete func() error) {
	if c == nil {
		return func() error { return nil }
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isCut {
		return func() error { return errNoPower }
	}
	w := &cachedWrite{at: at, data: slices.Clone(data)}
	c.writes = append(c.writes, w)
	return func() error {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.isCut {
			return errNoPower
		}
		w.isComplete = true
		return nil
	}
}

// flush moves the completed writes to the medium.
func (c *writeCache) flush() (err error) {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isCut {
		return errNoPower
	}
	c.writes = slices.DeleteFunc(c.writes, func(w *cachedWrite) bool {
		if w.isComplete && err == nil {
			_, err = c.medium.WriteAt(w.data, w.at)
		}
		return w.isComplete
	})
	return err
}

// cut fails all later writes and flushes. Each block that was not flushed reaches the medium or
// not, independently of all others, so a write can be torn, or survive an earlier write.
func (c *writeCache) cut() (lost, unflushed int, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.isCut = true
	for _, w := range c.writes {
		at := w.at
		for block := range slices.Chunk(w.data, blockBytes) {
			unflushed++
			if rand.IntN(2) == 0 {
				lost++
			} else if _, err := c.medium.WriteAt(block, at); err != nil {
				return 0, 0, err
			}
			at += blockBytes
		}
	}
	c.writes = nil
	return lost, unflushed, nil
}

package store

import (
	"errors"

	"peregrine/internal/message"
)

// Trim says that a queue lost its oldest messages: those from From up to To, which is its minimum now.
type Trim struct {
	Queue    *Queue
	From, To message.QueueOffset
}

// OnTrim sets who is told, after files of the log were deleted and the queues' minima were moved: the new begin of the log
// and the queues that lost messages. It is called on the cleaner's goroutine, which may wait in it; the list is borrowed.
func (s *Store) OnTrim(notified func(minPhy message.PhyOffset, trims []Trim)) {
	s.cleaner.onTrim.Store(&notified)
}

// trim makes the queues follow the begin of the log: first all minima, so that pulls know at once, then files, with a pause
// behind each queue that lost some. The caller holds passMu.
func (c *cleaner) trim() {
	minPhy := c.s.log.MinPhy()
	if minPhy <= c.trimmed && !c.leftovers {
		return
	}
	var queues []*Queue
	c.s.queues.Each(func(q *Queue) bool { queues = append(queues, q); return true })
	if minPhy > c.trimmed {
		var trims []Trim
		failed := false
		for _, q := range queues {
			from, to, err := q.CorrectMin(minPhy)
			if err != nil {
				c.s.logger.Warn("find the first readable entry of a queue", "topic", q.Topic(), "queue", int32(q.ID()), "error", err)
				failed = true
				continue
			}
			if to > from {
				trims = append(trims, Trim{q, from, to})
			}
		}
		if !failed {
			c.trimmed = minPhy
		}
		if x := c.s.index; x != nil {
			if _, err := x.DeleteExpired(minPhy); err != nil {
				c.s.logger.Warn("delete the oldest index files", "error", err)
			}
		}
		if notified := c.onTrim.Load(); notified != nil {
			(*notified)(minPhy, trims)
		}
	}
	c.leftovers = false
	if x := c.s.index; x != nil {
		if _, err := x.DeleteExpired(minPhy); err != nil {
			c.s.logger.Warn("delete the oldest index files", "error", err)
			c.leftovers = true
		}
	}
	for _, q := range queues {
		n, err := q.DeleteBelowMin()
		if err != nil {
			c.s.logger.Warn("delete the oldest files of a queue", "topic", q.Topic(), "queue", int32(q.ID()), "error", err)
			c.leftovers = true
		}
		c.counts.queueFiles.Add(int64(n))
		if n > 0 && !c.pause(c.set().QueuePause) {
			c.leftovers = true
			return
		}
	}
}

// finish makes up for what a pass could not do: a start after a clean stop takes the queues' minima as they are.
func (c *cleaner) finish() error {
	c.passMu.Lock()
	defer c.passMu.Unlock()
	minPhy := c.s.log.MinPhy()
	if c.trimmed >= minPhy {
		return nil
	}
	var failed error
	c.s.queues.Each(func(q *Queue) bool {
		_, _, err := q.CorrectMin(minPhy)
		failed = errors.Join(failed, err)
		return true
	})
	return failed
}

package bench

// consumeKind selects the behavior of a run's consumers.
type consumeKind uint8

const (
	consumeNothing    consumeKind = iota // no consumers
	consumeArriving                      // long-poll for new messages, like push consumers
	consumeRepeatedly                    // read the backlog repeatedly
	consumeOnce                          // read the backlog once
)

// ConsumeResult holds the consumer results of a run.
type ConsumeResult struct {
	Rate      float64       `json:"rate"`               // messages/s over all groups in the measured period
	BytesRate float64       `json:"bytesRate"`          // body bytes/s
	Requests  uint64        `json:"requests"`           // completed pulls
	Delivery  *Latency      `json:"delivery,omitempty"` // since the intended send time; excludes backlog groups and delayed messages
	Pull      *Latency      `json:"pull,omitempty"`     // round trip of non-empty pulls
	Groups    []GroupResult `json:"groups"`
}

// GroupResult holds one consumer group's message counts, including warm-up and drain.
type GroupResult struct {
	Name       string `json:"name"`
	Lagging    bool   `json:"behind,omitempty"` // started with the backlog
	Received   uint64 `json:"received"`
	Lost       uint64 `json:"lost"` // acknowledged but not received, or skipped in a backlog
	Duplicates uint64 `json:"duplicates"`
	Reordered  uint64 `json:"reordered"` // relative to the same connection and queue
	Corrupt    uint64 `json:"corrupt"`
	Foreign    uint64 `json:"foreign"` // messages that this run did not send
}

// groupResults compares the messages received with those sent. The workers must have stopped.
func groupResults(r *run, workers []*worker) []GroupResult {
	groups := make([]GroupResult, r.opts.Groups)
	streams := map[uint32]*streamKind{}
	targets := map[uint32]*target{}
	for _, w := range workers {
		for _, c := range w.senders {
			for _, delayed := range []bool{false, true} {
				number := r.streamOf(c.stream.number, delayed)
				streams[number] = c.stream.kind(delayed)
				targets[number] = c.target
			}
		}
	}
	for _, w := range workers {
		for _, c := range w.pullers {
			p := c.puller
			g := &groups[p.group]
			g.Name = r.groupName(p.group)
			g.Lagging = r.lags(p.group)
			g.Received += p.counts.messages
			g.Corrupt += p.counts.corrupt
			g.Foreign += p.counts.foreign
			for _, q := range p.queues {
				if r.opts.consumes != consumeArriving {
					g.Lost += q.order.lost(0, nil)
					g.Duplicates += q.order.duplicates
					g.Reordered += q.order.reordered
					continue
				}
				for number, kind := range streams {
					if targets[number] != c.target {
						continue
					}
					var s sequence
					if int(number) < len(q.streams) {
						s = q.streams[number]
					}
					g.Lost += s.lost(kind.sent[q.id], kind.unacked[q.id])
					g.Duplicates += s.duplicates
					g.Reordered += s.reordered
				}
			}
		}
	}
	return groups
}

// received returns the consumers' rate, or 0 if there are none.
func (rep *Report) received() float64 {
	if rep.Consume == nil {
		return 0
	}
	return rep.Consume.Rate
}

// fillConsume computes rep.Consume.
func (rep *Report) fillConsume(r *run, out *outcome) {
	if r.opts.consumes == consumeNothing {
		return
	}
	c := &ConsumeResult{Requests: out.whole.pulls, Delivery: latencyOf(out.whole.delivery), Pull: latencyOf(out.whole.pull),
		Groups: out.groups}
	rep.Consume = c
	if done := r.doneNs.Load(); done > 0 { // the run ended when the backlog was read, not at an interval boundary
		rep.Seconds = float64(done-r.warmNs) / 1e9
	}
	if rep.Seconds > 0 {
		c.Rate = float64(out.receivedIn) / rep.Seconds
		c.BytesRate = float64(out.receivedBytes) / rep.Seconds
	}
}

// validateConsume reports lost, duplicated, corrupt and reordered messages.
func (rep *Report) validateConsume(r *run, warn, fail func(format string, args ...any)) {
	c := rep.Consume
	if c == nil {
		return
	}
	received := uint64(0)
	for _, g := range c.Groups {
		received += g.Received
		if g.Lost > 0 && r.opts.consumes == consumeArriving {
			fail("group %s did not receive %d acknowledged messages within %v of the last send", g.Name, g.Lost, r.opts.Drain)
		} else if g.Lost > 0 {
			fail("pull responses for group %s skipped %d offsets", g.Name, g.Lost)
		}
		if g.Duplicates > 0 {
			fail("group %s received %d duplicate messages", g.Name, g.Duplicates)
		}
		if g.Corrupt > 0 {
			fail("group %s received %d corrupt messages", g.Name, g.Corrupt)
		}
		if g.Reordered > 0 {
			warn("group %s received %d messages out of order", g.Name, g.Reordered)
		}
		if g.Foreign > 0 && !g.Lagging {
			warn("group %s received %d messages from other producers", g.Name, g.Foreign)
		}
	}
	if r.unackedOverflow.Load() {
		fail("too many sends failed to check for message loss")
	}
	if received == 0 && !rep.Interrupted {
		fail("nothing was received")
	}
	if r.opts.consumes == consumeOnce && r.doneNs.Load() == 0 && !rep.Interrupted {
		fail("the backlog was not read to its end within %v", r.opts.Duration)
	}
}

package generator

import (
	"fmt"
	"math"
	"slices"

	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/bench/workload"
)

// ConsumeKind selects the behavior of a run's consumers.
type ConsumeKind uint8

const (
	ConsumeNothing    ConsumeKind = iota // no consumers
	ConsumeArriving                      // long-poll for new messages, like push consumers
	ConsumeRepeatedly                    // read the backlog repeatedly
	ConsumeOnce                          // read the backlog once
)

// groupResults compares the messages received with those sent. The workers must have stopped.
func groupResults(r *run, workers []*worker) []report.GroupResult {
	results := make([]report.GroupResult, len(r.groups))
	var senders []*conn
	for _, w := range workers {
		senders = append(senders, w.senders...)
		for _, c := range w.consumers {
			g, counts := &results[c.consumer.group.number], c.consumer.counts
			g.Received += counts.messages
			g.Duplicates += counts.duplicates
			g.Corrupt += counts.corrupt
			g.Foreign += counts.foreign
		}
	}
	for i, g := range r.groups {
		result := &results[i]
		result.Name = *g.name.Load()
		result.Lagging = g.lags
		g.eachCursor(func(t *target, queue int, c *cursor) {
			addFindings(result, &c.backlog, c.due, nil)
			for _, sender := range senders {
				if sender.target == t {
					r.addSent(result, sender.stream, queue, c)
				}
			}
		})
		if !r.opts.keepsOrder() {
			result.Reordered = 0
		}
		if r.isCanceled.Load() && r.opts.Delay > 0 {
			result.Lost = 0 // the missing messages may not be due yet
		}
	}
	return results
}

// addSent adds the findings about what one producer has sent to a queue.
func (r *run) addSent(g *report.GroupResult, from *stream, queue int, c *cursor) {
	for _, delayed := range []bool{false, true} {
		number := r.streamOf(from.number, delayed)
		s := measure.Sequence{Wanted: r.opts.SelectionOf(queue, number)}
		if int(number) < len(c.streams) {
			s = c.streams[number]
		}
		if kind := from.kind(delayed); queue < len(kind.sent) { // gRPC numbers only the first queues
			addFindings(g, &s, kind.sent[queue], kind.unacked[queue])
		}
	}
}

func addFindings(g *report.GroupResult, s *measure.Sequence, due uint64, unacked map[uint64]struct{}) {
	g.Lost += s.Lost(due, unacked)
	g.Duplicates += s.Duplicates
	g.Reordered += s.Reordered
	g.Corrupt += s.Unwanted
}

// fillConsume computes rep.Consume.
func (r *run) fillConsume(rep *report.Report, out *outcome) {
	if r.opts.Consumes == ConsumeNothing {
		return
	}
	c := &report.ConsumeResult{Requests: out.whole.Pulls, Delivery: measure.LatencyOf(out.whole.Delivery),
		Pull:   measure.LatencyOf(out.whole.Pull),
		Groups: out.groups}
	rep.Consume = c
	if done := r.doneNs.Load(); done > 0 { // the run ended when the backlog was read, not at an interval boundary
		rep.Seconds = float64(done-r.warmNs) / 1e9
	}
	if rep.Seconds > 0 {
		c.Rate = float64(out.receivedIn) / rep.Seconds
		c.BytesRate = float64(out.receivedBytes) / rep.Seconds
	}
	areBehind := out.lastArrivalNs > r.endNs()+int64(r.opts.Drain/2)
	rep.Mishandled = describeMishandled(c.Groups, areBehind)
}

// describeMishandled describes the wrong deliveries that no overload explains, or returns "".
// areBehind says that messages still arrived in the second half of the drain. A missing message was
// then probably waiting in its queue, and does not count as lost.
func describeMishandled(groups []report.GroupResult, areBehind bool) string {
	var lost, duplicates, corrupt uint64
	for _, g := range groups {
		if !areBehind {
			lost += g.Lost
		}
		duplicates += g.Duplicates
		corrupt += g.Corrupt
	}
	if lost+duplicates+corrupt == 0 {
		return ""
	}
	return fmt.Sprintf("%d lost, %d duplicate and %d corrupt messages", lost, duplicates, corrupt)
}

// validateConsume reports lost, duplicated, corrupt and reordered messages.
func (r *run) validateConsume(rep *report.Report, warn, fail func(format string, args ...any)) {
	c := rep.Consume
	if c == nil {
		return
	}
	received := uint64(0)
	isMissing := func(g report.GroupResult) bool { return g.Lost > 0 }
	most := r.opts.listenerRate()
	rep.HaveSlowListeners = rep.Rate > most
	if rep.HaveSlowListeners && slices.ContainsFunc(c.Groups, isMissing) {
		fail("the listeners were the limit: each group can process %.0f messages/s, so the missing messages may still be waiting; "+
			"raise consumers or --drain, or lower processing", most)
	}
	for _, g := range c.Groups {
		received += g.Received
		if g.Lost > 0 && r.opts.Consumes == ConsumeArriving {
			fail("group %s did not receive %d acknowledged messages within %v of the last send", g.Name, g.Lost, r.opts.Drain)
		} else if g.Lost > 0 {
			fail("group %s did not receive %d messages of the backlog", g.Name, g.Lost)
		}
		if g.Duplicates > 0 {
			fail("group %s received %d duplicate messages", g.Name, g.Duplicates)
		}
		if g.Corrupt > 0 {
			fail("group %s received %d corrupt messages, or messages that its filter excludes", g.Name, g.Corrupt)
		}
		if g.Reordered > 0 && r.opts.Kind == workload.Ordered {
			fail("group %s received %d ordered messages out of order", g.Name, g.Reordered)
		} else if g.Reordered > 0 {
			warn("group %s received %d messages out of order", g.Name, g.Reordered)
		}
		if g.Foreign > 0 && !g.Lagging {
			warn("group %s received %d messages from other producers", g.Name, g.Foreign)
		}
	}
	if r.unackedOverflow.Load() {
		fail("too many sends failed to check for message loss")
	}
	if c.Delivery != nil && c.Delivery.Count == 0 {
		warn("no delivery has fallen into the measured period, so its latency is unknown")
	}
	if received == 0 && !rep.Interrupted && !rep.HadNoArrival() {
		fail("nothing was received")
	}
	if r.opts.Consumes == ConsumeOnce && r.doneNs.Load() == 0 && !rep.Interrupted {
		fail("the backlog was not read to its end within %v", r.opts.Duration)
	}
	r.opts.validateSize(c, warn)
}

// validateSize warns if a backlog that an earlier run has left has other messages than --size asks
// for. Otherwise `bench compare pull` could silently compare small messages with large messages.
func (o *Options) validateSize(c *report.ConsumeResult, warn func(format string, args ...any)) {
	readsOwnBacklog := o.Connections == 0 && IsBenchTopic(o.Topic)
	hasOneSize := len(o.SizeMix) == 0 && o.Compression == 0
	if !readsOwnBacklog || !hasOneSize || c.Rate == 0 {
		return
	}
	if average := int(math.Round(c.BytesRate / c.Rate)); average != o.Size {
		warn("topic %s already held messages, so the bodies had %d bytes on average, although --size is %d; "+
			"for a new backlog, delete the topic or give another --topic, such as %s2", o.Topic, average, o.Size, o.Topic)
	}
}

package generator

import (
	"slices"
	"time"

	"peregrine/bench/workload"
)

// listenerThreads is the default of the official push consumers for Java.
const listenerThreads = 20

// listener stands for the threads of a consumer that needs Options.Processing for each message. No
// thread sleeps: the listener only works out when each of them would be free.
type listener struct {
	freeNs     [listenerThreads]int64
	next       int   // the thread for the next message
	finishedNs int64 // when the latest message will have been processed
	acks       []laterAck
}

// laterAck is the acknowledgement of a message that is still being processed.
type laterAck struct {
	dueNs int64
	poll  int32
	send  func(opaque int32)
}

// listenerRate returns how many messages a group can process in a second. It can be infinite.
func (o *Options) listenerRate() float64 {
	threads := o.PullConnections * listenerThreads
	if o.Kind == workload.Ordered {
		threads = min(threads, o.Queues*o.Topics)
	}
	return float64(threads) / o.Processing.Seconds()
}

// process gives a message of poll p to a thread, and returns when that thread begins with it. The
// poll asks for more messages only then, so the backlog of a slow consumer stays on the broker.
//
// hot: 0 allocs
func (w *worker) process(c *conn, p *poll, queue int, now int64) (beginNs int64) {
	o, l := &w.run.opts, &c.consumer.listener
	if o.Processing == 0 {
		return now
	}
	l.next = (l.next + 1) % listenerThreads
	if o.Kind == workload.Ordered {
		l.next = max(queue, 0) % listenerThreads
	}
	beginNs = max(now, l.freeNs[l.next])
	l.finishedNs = beginNs + int64(o.Processing)
	l.freeNs[l.next] = l.finishedNs
	if beginNs > now {
		p.retryNs = max(p.retryNs, beginNs)
		w.nextRetryNs = min(w.nextRetryNs, p.retryNs)
	}
	if o.Pops() {
		w.nextRetryNs = min(w.nextRetryNs, l.finishedNs)
	}
	return beginNs
}

// ackLater is addAck for the latest message that process has got. It calls send once that message
// has been processed.
func (c *conn) ackLater(i int32, send func(opaque int32)) {
	k := c.consumer
	k.acks++
	k.polls[i].acks++
	k.listener.acks = append(k.listener.acks, laterAck{k.listener.finishedNs, i, send})
}

func (w *worker) sendDueAcks(c *conn, now int64) {
	// Waking for each message would keep the worker busy with looking through this list.
	const gapMin = int64(200 * time.Microsecond)
	l := &c.consumer.listener
	l.acks = slices.DeleteFunc(l.acks, func(a laterAck) bool {
		if a.dueNs > now || !c.canSend() {
			w.nextRetryNs = min(w.nextRetryNs, max(a.dueNs, now+gapMin))
			return false
		}
		a.send(c.table.add(request{kind: requestAck, queue: a.poll}))
		return true
	})
}

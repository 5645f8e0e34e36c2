package grpc

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/front/frontend"
	"peregrine/internal/linked"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// How a simple consumer learns of a message at another broker name
//
// A simple consumer goes through the queues of its route, and waits at the broker of each queue.
// With eight queues on broker-a and eight on broker-b, it can spend eight whole waits at broker-a
// while its message lies at broker-b.
//
// So while a receive waits here, this broker holds a NOTIFICATION at the topic's other brokers.
// That request waits like a pop, but takes nothing. When another broker reports a message, the
// receive ends without messages, and the consumer turns to its next queue. That repeats until the
// consumer has reached the message, or another member of the group has taken it.
//
// Two simpler ways do harm. Short waits would multiply the requests of every idle consumer. And a
// route that alternates between the brokers would move message groups to other brokers, because a
// producer chooses a group's queue by its position in the same route.

// watch asks the other brokers of a topic for messages, on behalf of all receives of one group that
// wait on one event loop. It lasts for watchTime even if they all end sooner, because a
// notification cannot be withdrawn. A new notification for each receive would pile up at the other
// broker, until that rejects the group's own pops.
type watch struct {
	server *Server
	loop   *frontend.Loop
	key    watchKey

	receivers linked.List[*receiver] // oldest first; only the loop uses the list

	// filter is the filter of the newest receiver, or nil while no receiver waits. changed tells
	// the watch's goroutines to look at it.
	filter  atomic.Pointer[filter.Matcher]
	changed loop.Signal
}

type watchKey struct {
	group, topic string
	ordered      bool
}

// joinWatch makes r end early if another broker has a message for its group.
//
// hot: 0 allocs, except to start a watch.
func (r *receiver) joinWatch() {
	c := r.call.conn
	key := watchKey{r.pop.Group, r.pop.Topic, r.pop.Ordered}
	w := c.loop.watches[key]
	if w == nil {
		w = &watch{server: c.server, loop: c.front.Loop, key: key, changed: loop.NewSignal()}
		c.loop.watches[key] = w
		c.server.Front.Go(w.run)
	}
	r.watch = w
	w.receivers.PushBack(&r.watching)
	w.publish()
}

// hot: 0 allocs.
func (r *receiver) leaveWatch() {
	if r.watching.Remove() {
		r.watch.publish()
	}
}

// publish tells the watch's goroutines about the newest receiver.
//
// hot: 0 allocs.
func (w *watch) publish() {
	var f *filter.Matcher
	if newest := w.receivers.Back(); newest != nil {
		f = newest.Value.pop.Filter
	}
	w.filter.Store(f)
	w.changed.Notify()
}

// endNewest ends one receive without messages. It takes the newest receive, so that the same
// consumer passes all queues of this broker while the other members of its group keep waiting.
func (w *watch) endNewest() {
	if newest := w.receivers.Back(); newest != nil {
		newest.Value.pop.Cancel()
	}
}

// renew passes the receives that still wait to a new watch, which looks up the brokers again.
func (w *watch) renew() {
	delete(w.server.loops[w.loop.Index].watches, w.key)
	for _, r := range w.receivers.Values() {
		r.leaveWatch()
		r.joinWatch()
	}
}

func (w *watch) run() {
	ctx, cancel := context.WithTimeout(context.Background(), watchTime)
	var askers sync.WaitGroup
	for _, broker := range w.server.Cluster.OthersWith(w.key.topic) {
		askers.Go(func() { w.ask(ctx, broker) })
	}
	select {
	case <-ctx.Done():
		w.loop.Post(frontend.TaskFunc(w.renew))
	case <-w.server.Front.Stopping():
	}
	cancel()
	askers.Wait()
}

// ask ends a receive whenever a broker has a message for it, until ctx ends.
func (w *watch) ask(ctx context.Context, broker string) {
	end, _ := ctx.Deadline()
	for loop.Wait(ctx, w.changed) {
		if w.filter.Load() == nil {
			continue
		}
		w.changed.Notify() // for the next round, and for the goroutines that ask the other brokers

		// Like a pop, a notification moves the group past the messages that its filter rejects. The
		// long wait therefore has no filter. It can outlast its consumer, and would then skip
		// messages that the application wants after a restart with a wider filter.
		h := wire.NotificationRequestHeader{ConsumerGroup: w.key.group, Topic: w.key.topic, QueueID: -1,
			Order: w.key.ordered, PollTime: time.Until(end).Milliseconds()}
		found, err := w.server.Cluster.HasMessage(ctx, broker, h)
		if f := w.filter.Load(); found && f != nil && !f.All() {
			h.ExpType, h.Exp = f.Expression()
			h.PollTime = filteredWatchTime.Milliseconds()
			found, err = w.server.Cluster.HasMessage(ctx, broker, h)
		}
		if found {
			w.loop.Post(frontend.TaskFunc(w.endNewest))
			loop.Sleep(ctx, earlyEndGap)
			continue
		}
		if err != nil && ctx.Err() == nil {
			w.server.Logger.Warn("cannot ask another broker for messages", "broker", broker, "group", h.ConsumerGroup, "topic", h.Topic,
				"err", err, "hint", "until this succeeds, simple consumers that wait here get the messages of the other broker late")
		}
		loop.Sleep(ctx, watchRetryGap)
	}
}

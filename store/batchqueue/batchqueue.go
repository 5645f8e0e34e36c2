// Package batchqueue maintains batchconsumequeue/, where Apache RocketMQ keeps the queues of topics
// with queue.type=BatchCQ (BatchConsumeQueue, 5.5.0).
//
// peregrine serves such a topic from ordinary queues, with a unit for each message of a batch
// record; see format.InnerUnit. Dispatch, recovery and replication therefore need not know a
// topic's type. This package converts between the two forms:
//
//   - While the store is open, the Exporter follows the ordinary queues and writes Apache's files.
//   - A clean shutdown completes and syncs them. It then suspends each ordinary queue by adding
//     format.SuspendedSuffix to its directory, because Apache refuses to start while it sees one.
//     After a crash it still does, so it never serves files that lag.
//   - Open resumes a suspended queue if no other broker has run since, and otherwise imports
//     Apache's files. Recovery then treats the result like any other queue.
package batchqueue

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Exporter writes Apache's files. It has a goroutine only once there is a batch topic.
type Exporter struct {
	env    base.Env
	log    *commitlog.CommitLog
	queues *consumequeue.Table

	mu      sync.Mutex      // leaf; guards the fields below
	topics  map[string]bool // false: its files are to be removed
	started bool
	loops   *loop.Group // nil without a goroutine

	filesMu sync.Mutex // held while a queue's files change; guards the fields below
	exports map[*consumequeue.Queue]*export
	resumed map[*consumequeue.Queue]bool // Apache's files are known to agree with these
	removed map[*consumequeue.Queue]bool // given to Remove, and not yet gone
}

func (x *Exporter) root() string { return filepath.Join(x.env.Settings.Root, format.BatchQueueDirName) }

func queueDir(root, topic string, id message.QueueID) string {
	return filepath.Join(root, topic, strconv.Itoa(int(id)))
}

// Start begins the export after recovery. Unless that found the directory as it was left, the
// existing files are compared with the queues first.
func (x *Exporter) Start(unchanged bool) {
	if !unchanged {
		clear(x.resumed)
	}
	// Do not trust the files of a queue that is now empty. Even after a clean shutdown, recovery
	// empties a queue if a snapshot from the master has brought a tombstone for its topic.
	maps.DeleteFunc(x.resumed, func(q *consumequeue.Queue, _ bool) bool { return q.Max() == 0 })

	x.mu.Lock()
	defer x.mu.Unlock()
	x.started = true
	x.launch()
}

// launch starts the goroutine if it is needed. The caller holds mu.
func (x *Exporter) launch() {
	mayLaunch := x.started && x.loops == nil
	if !mayLaunch || len(x.topics) == 0 || x.env.Settings.TickEvery == 0 {
		return
	}
	x.loops = loop.NewGroup(context.Background())
	x.loops.Go(x.run)
}

func (x *Exporter) run(ctx context.Context) {
	tick := time.NewTicker(x.env.Settings.TickEvery)
	defer tick.Stop()
	for failing := false; loop.Wait(ctx, tick.C); {
		err := x.pass(func(*export) error { return nil })
		if err != nil && !failing {
			x.env.Logger.Warn("writing batchconsumequeue failed; will retry", "err", err)
		}
		failing = err != nil
	}
}

// Stop ends the goroutine.
func (x *Exporter) Stop() {
	x.mu.Lock()
	x.started = false
	loops := x.loops
	x.mu.Unlock()
	if loops != nil {
		// Stop without holding mu, because it waits for a running pass, which takes mu.
		loops.Stop()
	}
}

// Set tells whether a topic has queue.type=BatchCQ.
func (x *Exporter) Set(topic string, batch bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if batch || x.topics[topic] {
		x.topics[topic] = batch
		x.launch()
	}
}

// Has reports whether a topic is exported.
func (x *Exporter) Has(topic string) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.topics[topic]
}

// pass brings the files of every queue up to date and then calls done for it.
func (x *Exporter) pass(done func(*export) error) (err error) {
	x.mu.Lock()
	topics := maps.Clone(x.topics)
	x.mu.Unlock()
	for _, topic := range slices.Sorted(maps.Keys(topics)) {
		if !topics[topic] {
			err = cmp.Or(err, x.forget(topic))
			continue
		}
		for _, q := range x.queues.OfTopic(topic) {
			err = cmp.Or(err, x.update(q, done))
		}
	}
	return err
}

func (x *Exporter) update(q *consumequeue.Queue, done func(*export) error) (err error) {
	x.filesMu.Lock()
	defer x.filesMu.Unlock()
	e := x.exports[q]
	if e == nil {
		if q.Gone() || x.removed[q] {
			return nil
		}
		e = &export{Exporter: x, q: q, dir: queueDir(x.root(), q.Topic(), q.ID())}
		err = e.load(x.resumed[q])
		delete(x.resumed, q)
	}
	if err == nil {
		err = e.catchUp()
	}
	if err == nil {
		err = done(e)
	}
	x.exports[q] = e
	if err != nil {
		// Forget the state in memory, because the failed step may have written only a part. The
		// next call loads the state from the files again.
		delete(x.exports, q)
	}
	return err
}

// forget removes the files of a topic that is deleted or has another type now.
func (x *Exporter) forget(topic string) error {
	x.filesMu.Lock()
	defer x.filesMu.Unlock()
	other := func(q *consumequeue.Queue) bool { return q.Topic() == topic }
	maps.DeleteFunc(x.exports, func(q *consumequeue.Queue, _ *export) bool { return other(q) })
	maps.DeleteFunc(x.resumed, func(q *consumequeue.Queue, _ bool) bool { return other(q) })
	if err := base.RemoveAll(x.env.FS, filepath.Join(x.root(), topic)); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.topics[topic] {
		delete(x.topics, topic)
	}
	return nil
}

// Remove deletes the files of queues that are about to be deleted.
func (x *Exporter) Remove(queues []*consumequeue.Queue) error {
	x.mu.Lock()
	queues = slices.DeleteFunc(slices.Clone(queues), func(q *consumequeue.Queue) bool {
		_, known := x.topics[q.Topic()]
		return !known
	})
	x.mu.Unlock()
	if len(queues) == 0 {
		return nil
	}
	x.filesMu.Lock()
	defer x.filesMu.Unlock()
	maps.DeleteFunc(x.removed, func(q *consumequeue.Queue, _ bool) bool { return q.Gone() })
	for _, q := range queues {
		x.removed[q] = true
		delete(x.exports, q)
		delete(x.resumed, q)
		if err := base.RemoveAll(x.env.FS, queueDir(x.root(), q.Topic(), q.ID())); err != nil {
			return fmt.Errorf("store: delete batch queues: %w", err)
		}
		// This fails if the topic has other queues left, and that is as intended.
		_ = x.env.FS.Remove(filepath.Join(x.root(), q.Topic()))
	}
	return nil
}

// Suspend is the last step of a clean shutdown; see the package comment. A failure affects only
// Apache RocketMQ, so it is logged.
func (x *Exporter) Suspend() {
	fsys := x.env.FS
	err := x.pass(func(e *export) error {
		dir := queueDir(x.env.Settings.QueueDir, e.q.Topic(), e.q.ID())
		if _, err := fsys.Stat(dir); errors.Is(err, fs.ErrNotExist) {
			// The queue has no directory to suspend. Recovery may have removed it, so make that
			// removal durable.
			return sysio.IgnoreMissing(fsys.SyncDir(filepath.Dir(dir)))
		}
		if err := errors.Join(e.sync(), base.MakeDir(fsys, e.dir)); err != nil {
			return err
		}
		return errors.Join(fsys.Rename(dir, dir+format.SuspendedSuffix), fsys.SyncDir(filepath.Dir(dir)))
	})
	if err != nil {
		x.env.Logger.Warn("completing batchconsumequeue failed", "err", err,
			"hint", "start and stop peregrine again before opening the directory with Apache RocketMQ")
	}
}

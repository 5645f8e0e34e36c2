package snapshots

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/snapshot"
	"peregrine/wire"
)

// Master is a connection to the master's Remoting port.
type Master interface {
	Call(ctx context.Context, code wire.RequestCode, header any) (*wire.Command, error)
}

// Replica is a slave's side. Incomplete and Stats are safe for concurrent use; other calls must not
// overlap.
type Replica struct {
	Options
	dir    snapshot.Dir
	opened time.Time

	incomplete atomic.Bool
	marked     bool         // the mark is known to be on disk
	retainFrom atomic.Int64 // From of the snapshot that is being fetched
	received   atomic.Int64
	failures   atomic.Int64
}

// OpenReplica reads whether an earlier run has left the store incomplete.
func OpenReplica(o Options) (*Replica, error) {
	r := &Replica{Options: o, dir: o.storeDir(), opened: time.Now()}
	incomplete, err := r.dir.Incomplete()
	r.incomplete.Store(incomplete)
	r.retainFrom.Store(int64(store.Unlimited))
	o.Store.RetainFrom(func() message.PhyOffset { return message.PhyOffset(r.retainFrom.Load()) })
	return r, err
}

// Incomplete reports whether the replica is known to lack state. It must not become master then. r
// may be nil.
func (r *Replica) Incomplete() bool { return r != nil && r.incomplete.Load() }

// Needs reports whether the replica needs a snapshot from a master with this history. A master
// without one is about to draw one.
func (r *Replica) Needs(history string) bool {
	return r.Incomplete() || history == "" || history != r.State.History()
}

// MarkIncomplete makes Incomplete true, also after a restart, until a snapshot is installed.
func (r *Replica) MarkIncomplete() error {
	r.incomplete.Store(true) // for this run even if the disk fails
	if r.marked {
		return nil
	}
	err := r.dir.MarkIncomplete()
	r.marked = err == nil
	return err
}

// MarkComplete is for a slave that has copied all it can from a master that has no snapshots.
func (r *Replica) MarkComplete() error {
	r.marked = false
	if err := r.dir.MarkComplete(); err != nil {
		return err
	}
	r.incomplete.Store(false)
	return nil
}

// Fetch gets a snapshot and commits it, so that the next open of the store installs it. The log
// must be following that of m, which has the given history. After an error the replica has the
// state that it had.
func (r *Replica) Fetch(ctx context.Context, m Master, history string) (err error) {
	if err := r.MarkIncomplete(); err != nil {
		return err
	}
	// Do not fetch again at once if the snapshot that was just installed has not helped. Each
	// installation reopens the broker, which interrupts its clients.
	if r.Store.InstalledSnapshot() == history && time.Since(r.opened) < repeatPause {
		return errors.New("the last snapshot has not given this replica the master's history of topics, groups and users; " +
			"see this replica's log for the reason, and check that both have the same settings for access control and enableLmq")
	}
	defer func() {
		if err != nil {
			r.countFailure(ctx)
			r.retainFrom.Store(int64(store.Unlimited))
			err = errors.Join(err, r.dir.Unstage())
		}
	}()
	staged, err := r.dir.StageBeside(r.open(ctx, m), r.logStart(), func(h snapshot.Header) error {
		r.retainFrom.Store(int64(h.From))
		return r.checkStart(h)
	})
	if err != nil {
		return err
	}
	if err := r.awaitLog(ctx, staged.Manifest); err != nil {
		return err
	}
	if err := r.continueQueues(ctx, staged.EachQueue); err != nil {
		return err
	}
	// Check the start of the log again, since retention may have been deleting files during the
	// download.
	if err := errors.Join(r.checkStart(staged.Header), staged.CheckMoved(r.Store.MinPhy())); err != nil {
		return err
	}
	r.Logger.Info("snapshot fetched", "history", staged.History, "files", len(staged.Files), "end", int64(staged.End))
	return staged.Commit()
}

// logStart returns where the log begins, or store.Unlimited while that is open because it is empty.
func (r *Replica) logStart() message.PhyOffset {
	if first := r.Store.MinPhy(); first < r.Store.Wrote() {
		return first
	}
	return store.Unlimited
}

func (r *Replica) countFailure(ctx context.Context) {
	if ctx.Err() == nil {
		r.failures.Add(1)
	}
}

// checkStart fails if the log lacks records that the files do not cover, as with syncFromLastFile.
// The master's next checkpoints will cover them.
func (r *Replica) checkStart(h snapshot.Header) error {
	if first := r.Store.MinPhy(); first > h.From {
		return fmt.Errorf("the master's snapshot needs the commit log from offset %d, but this replica's log begins at %d", h.From, first)
	}
	return nil
}

// awaitLog waits until the log is dispatched and durable as far as m needs it. Files that are ahead
// of their log would count messages as consumed or delivered whose offsets new ones will get.
func (r *Replica) awaitLog(ctx context.Context, m *snapshot.Manifest) error {
	for r.Store.Wrote() < m.End || r.Engine.Dispatched() < m.Confirmed {
		if err := r.Engine.Err(); err != nil {
			return err
		}
		if !loop.Sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
	return r.Engine.WaitDurable(m.End, time.Now().Add(syncWait))
}

// continueQueues gives the queues that have no record in this log their next offsets. Those follow
// from the master's log alone, so they are right even if the snapshot is never installed.
func (o Options) continueQueues(ctx context.Context, eachQueue func(func(snapshot.Queue) error) error) error {
	lights := map[string]message.QueueOffset{}
	err := eachQueue(func(q snapshot.Queue) error {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if !q.Light {
			_, err := o.Store.ContinueQueue(q.Topic, q.ID, q.Next)
			return err
		}
		lights[q.Topic] = q.Next
		if len(lights) < lightBatch {
			return nil
		}
		defer clear(lights)
		return o.Light.Continue(lights)
	})
	if err != nil {
		return err
	}
	return errors.Join(o.Light.Continue(lights), o.Light.Flush(), o.Store.FlushQueues(0))
}

// Discard makes the next open of the store delete the log, because m cannot continue it. The
// replica keeps everything until m has shown, by sending a whole snapshot, that it can replace it.
// That snapshot is of no use without the log, so Fetch gets another one later.
func (r *Replica) Discard(ctx context.Context, m Master) error {
	if err := r.MarkIncomplete(); err != nil {
		return err
	}
	if _, err := snapshot.Verify(r.open(ctx, m), snapshot.ForReplica); err != nil {
		r.countFailure(ctx)
		return err
	}
	return r.dir.RequestDiscard()
}

// download reads the responses to GET_SNAPSHOT.
type download struct {
	ctx      context.Context
	master   Master
	received *atomic.Int64
	sequence int64
	rest     []byte
	last     bool
}

func (r *Replica) open(ctx context.Context, m Master) io.Reader {
	return &download{ctx: ctx, master: m, received: &r.received}
}

func (d *download) Read(p []byte) (int, error) {
	for len(d.rest) == 0 {
		if d.last {
			return 0, io.EOF
		}
		if err := d.next(); err != nil {
			return 0, fmt.Errorf("this replica cannot fetch a snapshot of its master's topics, groups, users and offsets: %w", err)
		}
	}
	n := copy(p, d.rest)
	d.rest = d.rest[n:]
	return n, nil
}

func (d *download) next() error {
	response, err := d.master.Call(d.ctx, wire.RequestGetSnapshot, wire.GetSnapshotRequestHeader{Sequence: d.sequence})
	if err != nil {
		return err
	}
	var h wire.GetSnapshotResponseHeader
	if err := wire.DecodeHeader(response, &h); err != nil {
		return err
	}
	d.sequence++
	d.rest = response.Body
	d.last = h.Last
	d.received.Add(int64(len(d.rest)))
	if len(d.rest) == 0 && !loop.Sleep(d.ctx, pollInterval) {
		return d.ctx.Err()
	}
	return nil
}

// Stats describes a Replica since the store was opened.
type Stats struct {
	Needed   int64 `metric:"snapshot_needed" help:"1 on a replica that lacks state of its master, and so cannot be elected"`
	Received int64 `metric:"snapshot_received_bytes_total" help:"bytes of snapshots fetched from the master"`
	Failures int64 `metric:"snapshot_failures_total" help:"snapshots that were refused, corrupt or interrupted"`
}

// Stats returns the current values. r may be nil.
func (r *Replica) Stats() (s Stats) {
	if r == nil {
		return s
	}
	if r.Incomplete() {
		s.Needed = 1
	}
	s.Received = r.received.Load()
	s.Failures = r.failures.Load()
	return s
}

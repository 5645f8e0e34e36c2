package broker

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/upstream"
	"peregrine/broker/state/snapshots"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/snapshot"
	"peregrine/wire"
)

// How a replica gets its master's state
//
// The log brings every change, but only to a replica that has the state before it. A replica that
// has a new disk, for example, goes through these steps:
//
//  1. It finds that its history is not the master's, and follows the log as a learner.
//  2. It marks its store as incomplete. From now on it is not ready and refuses to become master,
//     also after a restart and if the controller lists it as a member.
//  3. It fetches a snapshot, waits until its log has all that this refers to, and commits it.
//  4. The process replaces the Broker. The new store installs the snapshot and removes the mark,
//     and recovery replays the log on top of the new files.
//  5. The histories are equal now, so it connects as an ordinary slave and joins the SyncStateSet.
//
// A replica whose log the master cannot continue deletes that first; see ha.Snapshots.

// historyPoll is how often a slave checks that it still has its history, and passes on the offsets
// that consumers have committed to it.
const historyPoll = time.Second

// The pause after a failed snapshot doubles from snapshotRetryMin to snapshotRetryMax.
const (
	snapshotRetryMin = 20 * time.Millisecond
	snapshotRetryMax = 5 * time.Second
)

var (
	errNeedsSnapshot = errors.New("waiting for a snapshot of the master's state, such as topics, offsets and timers")
	errInstalling    = errors.New("reopening the store to install a snapshot")
	errNoHistory     = errors.New("the new master is still taking over, and cannot send a snapshot of its state yet")
	errNotElectable  = errors.New("elected, but this replica lacks state that only a snapshot can bring; start a replica that has it, " +
		"or remove " + snapshot.IncompleteName + " from the store and restart to accept the loss")
)

// openSnapshots prepares to send snapshots and, unless this is a configured master, to get one.
func (r *role) openSnapshots() (err error) {
	b := r.b
	o := snapshots.Options{
		Files: snapshot.Source{FS: b.fs, Root: b.cfg.StorePathRootDir, Copies: b.compactor.Copies, WithoutUsers: !b.access.Manages()},
		Store: b.store, Engine: b.engine, Light: b.light, State: b.state, Logger: b.logger,
	}
	r.snapshots = snapshots.NewServer(o)
	if !b.cfg.StartsAsSlave() {
		return nil
	}
	r.replica, err = snapshots.OpenReplica(o)
	if err != nil {
		return err
	}
	return r.markIfStateIsLost()
}

// watchState adds what is not a table to the state whose loss markIfStateIsLost notices.
func (b *Broker) watchState() {
	b.state.Watch("timers", b.timers.Intact(), b.timers.Intact)
	for name, found := range b.store.FoundDirs() {
		b.state.Watch(name, found, func() bool {
			_, err := b.fs.Stat(filepath.Join(b.cfg.StorePathRootDir, name))
			return !errors.Is(err, fs.ErrNotExist)
		})
	}
}

// markIfStateIsLost keeps a replica from becoming master if it has lost a file that the log may not
// restore. The other replicas would take a snapshot from it, and with that the loss.
func (r *role) markIfStateIsLost() error {
	b := r.b
	if b.store.InstalledSnapshot() != "" || b.isRestored() {
		// The list of saved state came with a snapshot or a restore, and describes another store.
		// It says nothing about losses here until the next checkpoint has replaced it.
		return nil
	}
	if b.cfg.EnableControllerMode && b.tier.HoldsLogOfOthers() {
		// The tier holds a log that other replicas have written, and that this replica lacks. If
		// the controllers are new too, they could elect this replica in place of a replica that was
		// restored from the tier.
		return r.replica.MarkIncomplete()
	}
	lost := b.state.Lost()

	// The list of saved state, from which Lost is computed, may have been lost too. If topics.json
	// is missing and the log no longer starts at 0, the log cannot restore the tables.
	first := b.store.MinPhy()
	if b.topics.Found() == sysio.SourceNone && first > 0 && first < b.store.Wrote() {
		lost = []string{"all"}
	}
	if len(lost) == 0 {
		return nil
	}
	b.logger.Warn("this replica has lost state, and needs a snapshot", "lost", lost)
	return r.replica.MarkIncomplete()
}

// connect returns a connection to the master at a Remoting address. The caller closes it.
func (r *role) connect(addr string) *upstream.Master {
	m := &upstream.Master{Addr: addr, Security: r.security}
	m.Security.Peers = r.security.Peers.Replicas()

	// The password in broker.conf and the password in the table of users can differ, so try both.
	// If it was changed through the admin API, broker.conf is out of date. If that happened while
	// this replica was away, the replica's table is out of date, and the operator corrects
	// broker.conf.
	configured := r.security.Credentials
	if password, ok := r.b.access.Password(configured.AccessKey); ok && password != configured.SecretKey {
		m.Security.Credentials = wire.Credentials{AccessKey: configured.AccessKey, SecretKey: password}
		m.Fallback = &configured
	}
	return m
}

// askMaster returns the master's state, and compares its clock with ours.
func (r *role) askMaster(ctx context.Context, m *upstream.Master) (upstream.Info, error) {
	st := r.b.store
	ask := m.Info
	if st.IsHeld() || st.AppendError() != nil {
		ask = m.InfoWithHolders
	}
	asked := message.SteadyNow()
	info, err := ask(ctx)
	took := message.SteadyNow() - asked
	st.SetOwedOnMaster(info.OwedFrom, info.OwedByHolder)
	switch {
	case err != nil || took > clockRoundTripMax:
	case info.Time == 0: // Apache RocketMQ
		st.LearnClocks("", 0, info.End, asked)
	default:
		// The master has read its clock at some moment during the request, so compare with this
		// broker's clock at the middle of the round trip.
		st.LearnClocks(info.Clocks, info.Time-(st.Now()-took/2), info.End, asked)
	}
	return info, err
}

// copyState runs for as long as the log of a master is followed, and gets what that does not bring.
// If it returns earlier, a learner connects again as an ordinary slave.
func (r *role) copyState(ctx context.Context, u ha.Upstream) {
	// haMasterAddress names only the HA port. The state comes from the Remoting port.
	if u.Addr == "" {
		r.b.logger.Warn("copying only the log, because no name server knows the master", "hint", "set namesrvAddr")
	}
	for u.Addr == "" && loop.Sleep(ctx, findMasterInterval) {
		u.Addr, _ = r.FindMaster()
	}
	defer r.snapshotErr.Store(nil)
	for retry := (loop.Backoff{Min: snapshotRetryMin, Max: snapshotRetryMax}); ctx.Err() == nil; retry.Sleep(ctx) {
		err := r.tryCopyState(ctx, u)
		if err == nil || ctx.Err() != nil {
			return
		}
		if last := r.snapshotErr.Swap(&err); err != errNoHistory && (last == nil || (*last).Error() != err.Error()) {
			r.b.logger.Warn("exchanging state with the master failed; will retry", "master", u.Addr, "err", err)
		}
	}
}

func (r *role) tryCopyState(ctx context.Context, u ha.Upstream) error {
	m := r.connect(u.Addr)
	defer m.Close()

	// u is from before the connection, and the master may have restarted or taken over since.
	info, err := r.askMaster(ctx, m)
	switch {
	case err != nil:
		return err
	case !info.Logs:
		return r.pollState(ctx, u)
	case info.History == "":
		// The master has no history yet, so it cannot send a snapshot. Do not mark this replica as
		// incomplete yet: if the master fails first, this replica's state may be the best that is
		// left.
		return errNoHistory
	case !r.replica.Needs(info.History) && u.Learn:
		return nil
	}

	// Keep checking while the replica has the master's history. It can lose that history at any
	// time, if a state record cannot be applied, and then needs a snapshot.
	r.noteSynced(u, info)
	for asked := time.Now(); !r.replica.Needs(info.History); {
		r.snapshotErr.Store(nil)
		if time.Since(asked) >= clockPoll {
			asked = time.Now()
			// An error is ignored, because the HA connection already reports a master that is gone.
			if latest, err := r.askMaster(ctx, m); err == nil {
				r.noteSynced(u, latest)
			}
		}
		if err := m.PassOn(ctx, r.b.offsets); err != nil {
			return err
		}
		if !loop.Sleep(ctx, historyPoll) {
			return nil
		}
	}

	if err := r.MarkIncomplete(); err != nil {
		return err
	}
	// First pass on to the master the offsets that consumers have committed on this slave. The
	// snapshot is about to replace them.
	if err := m.PassOn(ctx, r.b.offsets); err != nil {
		return err
	}
	if err := r.replica.Fetch(ctx, m, info.History); err != nil {
		return err
	}
	r.enter(phaseInstalling)
	r.Reopen()
	<-ctx.Done() // the Broker stops
	return nil
}

// noteSynced saves how much of this slave's log its master has synced; see package rejoin.
func (r *role) noteSynced(u ha.Upstream, info upstream.Info) {
	// A master that has lost power closes no connection, so it can be back before this slave has
	// noticed. What it has synced since may be other records than this slave has.
	if r.b.cfg.EnableControllerMode || info.Boot != u.Boot {
		return
	}
	if err := r.b.store.NoteMasterSynced(min(info.Synced, r.b.store.Wrote())); err != nil {
		r.b.logger.Warn("saving how far the master has synced its log failed", "err", err)
	}
}

// pollState follows Apache RocketMQ, which has no snapshots.
func (r *role) pollState(ctx context.Context, u ha.Upstream) error {
	r.snapshotErr.Store(nil)

	// An earlier master has left the replica incomplete, and polling is all that this one offers.
	if r.replica.Incomplete() {
		r.syncer.Run(ctx, u.Addr, true)
		if ctx.Err() != nil {
			return nil
		}
		if err := r.replica.MarkComplete(); err != nil || u.Learn {
			return err
		}
	}
	r.syncer.Run(ctx, u.Addr, u.Learn)
	return nil
}

// MarkIncomplete implements ha.Snapshots.
func (r *role) MarkIncomplete() error {
	if !r.replica.Incomplete() {
		// RoleChanged sends a request to the controller together with a heartbeat, so the
		// controller learns at once that this replica is not electable.
		defer r.RoleChanged()
	}
	return r.replica.MarkIncomplete()
}

// Discard implements ha.Snapshots.
func (r *role) Discard(ctx context.Context, u ha.Upstream) error {
	if err := r.MarkIncomplete(); err != nil {
		return err
	}
	m := r.connect(u.Addr)
	defer m.Close()
	if err := r.replica.Discard(ctx, m); err != nil {
		return err
	}
	r.enter(phaseInstalling)
	return nil
}

// stateErr returns why a slave that follows the log of u lacks its state, or nil.
func (r *role) stateErr(u ha.Upstream) error {
	if r.phase() == phaseInstalling {
		return errInstalling
	}
	lacks := r.replica.Incomplete() || (u.Snapshots && u.Learn)
	if cause := r.snapshotErr.Load(); lacks && cause != nil {
		return fmt.Errorf("%w: %w", errNeedsSnapshot, *cause)
	} else if lacks {
		return errNeedsSnapshot
	}
	return nil
}

// Electable reports whether the broker may become master. It is valid also after Stop.
func (b *Broker) Electable() bool { return !b.role.replica.Incomplete() }

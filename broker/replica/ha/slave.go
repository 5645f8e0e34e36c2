package ha

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// Upstream is what a slave knows about its master before it connects.
type Upstream struct {
	Addr   string // of the Remoting port; may be empty
	HAAddr string
	Boot   string // differs after a restart of the master
	// IsNode is set if the master has passed the node handshake on its Remoting port.
	IsNode bool
	// First and End are the range of its log, if HasRange is set.
	First, End message.PhyOffset
	HasRange   bool
	// Snapshots is set if the master can send a snapshot of its state, so that the slave can give
	// up its log and state and start afresh.
	Snapshots bool
	// Unrelated is set if the master's data is not known to be of the same group as the slave's.
	Unrelated bool
	// Learn keeps the slave out of the SyncStateSet until Following returns. It then reconnects.
	Learn bool
}

// Fork is the offset from which a slave has other records than its master.
type Fork struct {
	Master Upstream
	At     message.PhyOffset
}

// Snapshots manages the state that a slave has beside its log, such as the tables, when that must
// be replaced by a snapshot from the master. It is called only for a master that can send
// snapshots.
type Snapshots interface {
	// MarkIncomplete durably keeps the replica from becoming master until it has got a snapshot.
	MarkIncomplete() error
	// Discard arranges for the next open of the store to begin with an empty log. It fails, and
	// deletes nothing, unless the master can provide a snapshot.
	Discard(context.Context, Upstream) error
}

// SlaveOptions configure a Slave.
type SlaveOptions struct {
	Options
	ID      int64         // from the controller
	Network sysio.Network // optional; replaces the system's sockets
	// Find is called before each connection attempt.
	Find func(context.Context) (Upstream, error)
	// Following, if not nil, runs on its own goroutine while the master's log is known to continue
	// this one. It must return when the context ends.
	Following func(context.Context, Upstream)
	// Snapshots is required if Find can return a master that has them.
	Snapshots Snapshots
	// HandBack, if not nil, looks for records that a master without a controller has lost in a
	// crash, and that this log has. It returns nil if there are none. Otherwise it returns once the
	// master has synced their messages again, so that they can be truncated.
	HandBack func(context.Context) (*Fork, error)
	// Reopen is called, once, after store.Store.Reset or Discard. The Slave has then ended. It must
	// not block.
	Reopen func()
}

// Slave follows a master. It is safe for concurrent use.
type Slave struct {
	SlaveOptions
	loops *loop.Group
	rate  rate

	lastRead, lastWrite atomic.Int64 // Unix milliseconds
	cutOff              atomic.Bool  // see IsCutOff

	// silent is a connection on which the master's periodic probes have stopped arriving, or nil.
	// It stays open until another connection has replaced it: the master may only be stalled, and
	// would drop a member that has disconnected. It belongs to run.
	silent net.Conn

	mu       sync.Mutex // guards the fields below; leaf
	upstream Upstream
	err      error
}

var (
	errConnecting = errors.New("connecting to the master")
	errNoProbes   = errors.New("the master's probes have stopped, so the connection may be dead")
	errLearned    = errors.New("this slave has caught up, and connects to the master again to join the SyncStateSet")
	// It is retried, since a master that is still taking over has no history to compare.
	errUnrelated = errors.New("this slave keeps its commit log, which the master's log does not match, " +
		"because the master is still taking over or was started afresh")
	errReopen = errors.New("this slave is reopening its store to make its commit log agree with the master's")
)

var errUncopiedTail = errors.New("bytes that the promoted master lacks")

// AwaitsOperator reports whether the slave cannot follow until it gives up records.
func (s FollowerStatus) AwaitsOperator() bool {
	return errors.Is(s.Err, errUncopiedTail) || errors.Is(s.Err, store.ErrDiverged)
}

const passedByRetention = "the master has deleted the records that follow this log"

// StartSlave starts following, and retries until Stop. If the logs have diverged it gives up and
// keeps its data.
func StartSlave(o SlaveOptions) *Slave {
	s := &Slave{SlaveOptions: o, loops: loop.NewGroup(context.Background()), err: errConnecting}
	s.loops.Go(s.run)
	return s
}

// Stop closes the connection. Nothing is appended or reported once it has returned.
func (s *Slave) Stop() { s.loops.Stop() }

// IsCutOff reports whether the master's HA port has fallen silent or takes no connection.
func (s *Slave) IsCutOff() bool { return s.cutOff.Load() }

// keepSilent closes s.silent, an old connection on which the master has fallen silent, and keeps
// next, which may be nil, in its place.
func (s *Slave) keepSilent(next net.Conn) {
	if s.silent != nil {
		_ = s.silent.Close()
	}
	s.silent = next
}

// FollowerStatus is a snapshot of a Slave.
type FollowerStatus struct {
	Upstream
	Err                 error // why it is not following, or nil
	BytesPerSecond      int64
	LastRead, LastWrite message.Millis
}

// Status returns the current state.
func (s *Slave) Status() FollowerStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	return FollowerStatus{Upstream: s.upstream, Err: s.err, BytesPerSecond: s.rate.perSecond(time.Now()),
		LastRead: message.Millis(s.lastRead.Load()), LastWrite: message.Millis(s.lastWrite.Load())}
}

// setState records the master and why the slave is not following it, for Status. It reports whether
// err is an error that differs from the previous error, and so is worth logging.
func (s *Slave) setState(u Upstream, err error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	news := err != nil && (s.err == nil || s.err.Error() != err.Error())
	s.upstream = u
	s.err = err
	return news
}

func (s *Slave) run(ctx context.Context) {
	defer s.keepSilent(nil)
	retry := loop.Backoff{Min: retryMin, Max: retryMax}
	for {
		began := time.Now()
		u, err := s.Find(ctx)
		if err == nil && u.Snapshots {
			err = s.truncateAtFork(ctx)
		}
		if err == nil {
			err = s.follow(ctx, u)
		}
		news := s.setState(u, err)
		switch {
		case err == errReopen:
			// Call Reopen even if the slave is being stopped. The store has been reset, and takes
			// no more records until it is reopened.
			s.Reopen()
			return
		case ctx.Err() != nil:
			return
		case err == errLearned:
			continue
		case errors.Is(err, store.ErrDiverged):
			// Give up instead of retrying. A master that runs Apache RocketMQ counts the first
			// report of each connection as an acknowledgement, although this slave has other
			// records at those offsets.
			s.Logger.Error("replication stopped", "master", u.HAAddr, "err", err, "hint", divergedRemedy)
			if s.awaitFork(ctx) {
				s.Reopen()
			}
			return
		case news:
			s.Logger.Warn("not following the master; will retry", "master", u.HAAddr, "err", err)
		}
		if time.Since(began) > 2*retryMax {
			retry.Reset() // the connection has worked for a while, so this is a new failure
		}
		if !retry.Sleep(ctx) {
			return
		}
	}
}

// truncateAtFork returns errReopen if the master has lost the end of this log in a crash, and has
// got the messages back. It returns nil if there is no such end.
func (s *Slave) truncateAtFork(ctx context.Context) error {
	if s.HandBack == nil {
		return nil
	}
	fork, err := s.HandBack(ctx)
	if err != nil || fork == nil {
		return err
	}
	return s.truncate(ctx, fork.Master, fork.At)
}

// awaitFork keeps asking a slave's master for a fork that explains why the logs differ, and reports
// whether the store must be reopened. With haMasterAddress, a slave can reach the HA port before a
// name server has told it where to ask.
func (s *Slave) awaitFork(ctx context.Context) bool {
	for s.HandBack != nil && loop.Sleep(ctx, forkInterval) {
		if s.truncateAtFork(ctx) == errReopen {
			return true
		}
	}
	return false
}

func diverged(format string, args ...any) error {
	return fmt.Errorf("%w: %s", store.ErrDiverged, fmt.Sprintf(format, args...))
}

// dial returns the socket, and the connection to use on top of it.
func (s *Slave) dial(ctx context.Context, u Upstream) (socket, conn net.Conn, err error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	socket, err = sysio.Dial(ctx, s.Network, u.HAAddr)
	if err != nil {
		return nil, nil, err
	}
	// Use plain TCP for a master that the configuration trusts by its address and that has not
	// passed the node handshake. It may be Apache RocketMQ, which would read a TLS ClientHello as a
	// report.
	if !u.IsNode && s.Peers.TrustsServer(u.HAAddr, socket.RemoteAddr()) {
		return socket, socket, nil
	}
	conn, err = s.Peers.Replicas().Connect(ctx, socket)
	return socket, conn, err
}

// follow serves one connection.
func (s *Slave) follow(ctx context.Context, u Upstream) error {
	if err := s.checkUpstream(ctx, u); err != nil {
		return err
	}
	socket, conn, err := s.dial(ctx, u)
	if err != nil {
		s.cutOff.Store(true)
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	keepOpen := context.AfterFunc(ctx, func() { _ = socket.Close() }) // nothing else interrupts a read
	// The Following callback applies the state of the current master. Wait for it to return, so
	// that it has ended before this broker follows another master or is promoted.
	var following sync.WaitGroup
	defer following.Wait()
	defer cancel(nil)

	st := &stream{Slave: s, conn: conn, master: u, verified: func() {
		s.keepSilent(nil)
		s.setState(u, nil)
		s.Logger.Info("following the master", "master", u.HAAddr, "from", int64(s.Store.Wrote()))
		if s.Following == nil {
			return
		}
		following.Go(func() {
			s.Following(ctx, u)
			if u.Learn { // only a new hello can tell the master that this is no longer a learner
				cancel(errLearned)
			}
		})
	}}
	_ = conn.SetDeadline(time.Now().Add(message.Millis(s.Config.HaHousekeepingInterval).Duration()))
	if s.protocol() {
		st.epochs, err = s.handshake(ctx, conn, u)
		if err != nil {
			return err
		}
	}
	s.cutOff.Store(false)
	err = st.run(s.firstReport(u, st.epochs))
	if err == errNoProbes && keepOpen() {
		s.keepSilent(socket)
		s.cutOff.Store(true)
	}
	if err != errReopen && context.Cause(ctx) == errLearned {
		return errLearned // the stream has seen only that its connection was closed
	}
	return err
}

// checkUpstream fails if the range of the master's log shows that it cannot continue this one. It
// precedes the connection because Apache RocketMQ would take the first report for an
// acknowledgement, and gives no reason when it has nothing to send.
func (s *Slave) checkUpstream(ctx context.Context, u Upstream) error {
	first, end := s.Store.MinPhy(), s.Store.Wrote()
	isEmptyAndMoved := first >= end && 0 < end
	switch {
	case !u.HasRange:
		return nil
	case isEmptyAndMoved && end < u.First && u.Snapshots:
		// This empty log was moved forward earlier, and the master has since deleted the records at
		// that offset. Moving the log again is not enough: idle queues may already have been given
		// their next offsets as of the first move, and those may be out of date.
		return s.startAfresh(ctx, u, "the master has deleted the records that follow this empty log")
	case first >= end: // an empty log can begin anywhere
		return nil
	case !bool(s.protocol()) && end > u.End:
		// This log is longer than the master's, and no fork explains that. The extra records may
		// have been acknowledged, so they must not be truncated.
		return diverged("the master's log ends at %d, and this replica's at %d", u.End, end)
	case end < u.First && u.Unrelated:
		return errUnrelated
	case end < u.First && u.Snapshots && bool(s.protocol()):
		// The master has deleted the records that follow this log. Connect all the same: handshake
		// discards the log, but only after it has checked the master's epochs.
		return nil
	case end < u.First && u.Snapshots:
		return s.startAfresh(ctx, u, passedByRetention)
	case end < u.First:
		return checkRange(end, u.First, u.End)
	}
	return nil
}

// firstReport returns the offset from which the master is to send. It is a little before the end of
// the log, so that a master with other records is noticed even if their sizes are the same.
func (s *Slave) firstReport(u Upstream, epochs []Epoch) message.PhyOffset {
	end, segment := s.Store.Wrote(), message.PhyOffset(s.Store.SegmentBytes())
	switch empty := end == s.Store.MinPhy(); {
	case empty && (bool(s.protocol()) || !u.HasRange || u.End == 0):
		return 0 // the master chooses
	case empty && s.Config.SyncFromLastFile:
		return u.End - u.End%segment
	case empty:
		return max(u.First, 1) // for 0, Apache RocketMQ would send only its last file
	}
	// The overlap does not reach into the previous file, which either broker may have deleted. A
	// report of 0 would stand for an empty log.
	from := max(end-overlapBytes, end-end%segment, 1)
	if len(epochs) > 0 && epochs[0].Start <= end {
		from = max(from, epochs[0].Start) // Apache RocketMQ sends nothing from before its epochs
	}
	return from
}

// handshake returns the master's epochs. If the log has records that the master lacks, it arranges
// for their truncation and returns errReopen.
func (s *Slave) handshake(ctx context.Context, conn net.Conn, u Upstream) ([]Epoch, error) {
	hello := slaveHello{fromLastFile: s.Config.SyncFromLastFile, learner: s.Config.AsyncLearner || u.Learn, id: s.ID}
	hello.echoes = true
	if _, err := conn.Write(hello.encode()); err != nil {
		return nil, err
	}
	master, err := readMasterHello(conn)
	if err != nil {
		return nil, err
	}
	// Compare only the epochs in which this log has records. An epoch that begins at the very end
	// of the log says nothing about its content.
	own := history{end: s.Store.Wrote(), epochs: upTo(s.Epochs.List(), s.Store.Wrote()-1)}
	if err := s.checkPromotion(own, master); err != nil {
		return nil, err
	}
	switch common, shared := own.commonEnd(master); {
	case own.end == s.Store.MinPhy():
		// An empty log agrees with any other.
	case own.end < u.First && u.Snapshots:
		_ = conn.Close()
		return nil, s.startAfresh(ctx, u, passedByRetention)
	case len(own.epochs) == 0 && own.end > master.end:
		return nil, diverged("the master's log ends at %d, and this replica's, which has no epochs, at %d", master.end, own.end)
	case len(own.epochs) == 0:
		// The log is from before controller mode. The stream compares its last bytes instead.
	case lastOf(master.epochs).Number < lastOf(own.epochs).Number:
		// The master is in an older epoch than this log, so it has been deposed and does not know
		// it yet. Truncating to its log would delete records that its successor has acknowledged.
		return nil, fmt.Errorf("the master is in epoch %d, but this log has records of epoch %d, so that master has been replaced",
			lastOf(master.epochs).Number, lastOf(own.epochs).Number)
	case !shared:
		return nil, diverged("the two logs have no epoch in common")
	case common < s.Store.MinPhy():
		return nil, diverged("the two logs diverge at offset %d, before this replica's log begins", common)
	case common < own.end && u.Unrelated:
		return nil, errUnrelated
	case common < own.end:
		// The records after common came from an earlier master, which was replaced before its
		// successor had received them.
		_ = conn.Close()
		return nil, s.truncate(ctx, u, common)
	}
	return master.epochs, nil
}

// truncate gives up the log from an offset on, and returns errReopen if that has succeeded.
func (s *Slave) truncate(ctx context.Context, u Upstream, from message.PhyOffset) error {
	if u.Snapshots && s.Store.DeletedSince(from) {
		// The part to be truncated has the deletion of a topic, which the master lacks. The master
		// still has that topic's messages, but their queues are gone here, and truncating would not
		// bring the queues back.
		return s.startAfresh(ctx, u, "this log has a topic deletion that the new master lacks")
	}
	s.Logger.Warn("truncating records that the new master does not have", "from", int64(from), "bytes", int64(s.Store.Wrote()-from))
	return s.reset(u, from)
}

// checkPromotion fails if new controllers have elected a master that lacks the end of this log.
// Unlike the records that a failover leaves behind, those may have been acknowledged.
func (s *Slave) checkPromotion(own, master history) error {
	first := s.Store.MinPhy()
	if own.end == first || len(own.epochs) == 0 {
		return nil
	}
	// A promotion by new controllers skips wire.PromotionEpochs epochs, and an ordinary failover
	// does not. Half of that distance is enough to recognize a promotion, because the former
	// controllers may have used some of the skipped epochs.
	if int64(lastOf(master.epochs).Number)-int64(lastOf(own.epochs).Number) < wire.PromotionEpochs/2 {
		return nil
	}
	common, shared := own.commonEnd(master)
	if !shared || common < first {
		return diverged("the master was promoted in another region, and no epoch shows which of this replica's records it has")
	}
	if common == own.end || int64(common) == s.Config.TruncateFrom {
		return nil
	}
	return fmt.Errorf("this replica is keeping %d %w, and that may have been acknowledged; copy this store to "+
		"save them, then restart with peregrine.truncateFrom=%d", own.end-common, errUncopiedTail, common)
}

// reset makes the log end at an offset when the store is next opened. Recovery then cuts the queues
// and the index to match, so no second way to truncate them is needed.
func (s *Slave) reset(u Upstream, end message.PhyOffset) error {
	// In two cases the state beside the log no longer matches it, and the replica needs a snapshot
	// from the master. If the log is moved forward, it skips records. If confirmed records are
	// truncated, they may have had effects that cannot be undone, such as a compaction pass that
	// has removed their predecessors.
	if u.Snapshots && (end > s.Store.Wrote() || end < s.Store.Confirmed()) {
		if err := s.Snapshots.MarkIncomplete(); err != nil {
			return err
		}
	}
	if err := s.Store.Reset(end); err != nil {
		return err
	}
	return errReopen
}

// startAfresh gives up the whole log, and returns errReopen if that has succeeded.
func (s *Slave) startAfresh(ctx context.Context, u Upstream, reason string) error {
	if err := s.Snapshots.Discard(ctx, u); err != nil {
		return fmt.Errorf("%s, and this slave's store cannot be replaced by a copy of the master's yet: %w", reason, err)
	}
	s.Logger.Warn("replacing the log by the master's", "master", u.HAAddr, "reason", reason)
	return errReopen
}

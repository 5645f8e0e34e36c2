package ha

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/tlsconfig"
)

// sender is a master's connection to one slave. One goroutine reads reports, another writes
// packets.
type sender struct {
	m     *Master
	conn  *tlsconfig.Incoming // the socket; unlike closing TLS, closing it never waits
	since time.Time
	rate  rate

	// Immutable once started.
	stream net.Conn // conn, or TLS on top of it
	slaveHello
	from message.PhyOffset // of the first packet

	sent   atomic.Int64 // end of the packets; stored before they are written
	parked atomic.Bool  // the writer waits, or is about to, and needs wake after an append
	// writtenConfirm is the last confirm offset that has been written to the socket.
	writtenConfirm atomic.Int64
	wake           loop.Signal
	// busy runs except while the writer waits for the log to grow. That includes the time for
	// which a slow link or slave blocks a write. fullBatches is the part spent on full buffers.
	busy, fullBatches stagetime.Timer
	// awaitedSince is since when, by stagetime.Now, the slave has had data and reported no
	// progress. It is 0 if the slave has reported all.
	awaitedSince atomic.Int64

	// Guarded by Master.mu.
	started bool
	acked   message.PhyOffset // -1 until a report after the first
	// caughtUp is the latest time as of which the slave is known to have the whole log.
	caughtUp time.Time
	// target is the end of the log at targetTime. When the slave reports that offset, caughtUp
	// becomes targetTime.
	target     message.PhyOffset
	targetTime time.Time
	pace       pace
	// silence is the longest recent time without progress, which has ended at silenceEnd.
	silence, silenceEnd int64
	leaseEnd            time.Duration // on Master.clock; until then the slave is taken to follow
	reportedAt          time.Time     // of a slave that answers no probes

	// Owned by the writing goroutine.
	sentConfirm message.PhyOffset
	sentEpoch   int32
	probed      time.Time
}

func newSender(m *Master, conn net.Conn) *sender {
	return &sender{m: m, conn: tlsconfig.NewIncoming(conn), since: time.Now(), acked: -1, wake: loop.NewSignal()}
}

// wakeUp wakes the goroutine that writes the log to the slave, if it sleeps. It must follow each
// append.
//
// hot: 0 allocs, one atomic load unless the sender sleeps.
func (c *sender) wakeUp() {
	// The load spares every append a write to a cache line that all event loops share.
	if c.parked.Load() && c.parked.CompareAndSwap(true, false) {
		c.wake.Notify()
	}
}

func (c *sender) serve(ctx context.Context) {
	m := c.m
	// The first cause is logged. If the writer fails, the reader sees only a closed connection.
	ctx, stop := context.WithCancelCause(ctx)
	err := c.read(ctx, stop)
	stop(err)
	m.mu.Lock()
	m.removeLocked(c)
	m.mu.Unlock()
	if !m.loops.Stopping() {
		m.Logger.Warn("HA connection closed", "remote", c.conn.RemoteAddr().String(), "brokerId", c.id, "err", context.Cause(ctx))
	}
}

// read handles the handshake and the reports. The first report is no acknowledgement: it only asks
// for a part of the log, and the slave may have other records before it.
func (c *sender) read(ctx context.Context, stop context.CancelCauseFunc) (err error) {
	c.stream, err = c.m.Peers.Replicas().Accept(c.conn)
	if err != nil {
		return err
	}
	m, r := c.m, bufio.NewReaderSize(c.stream, 1<<10)
	p := m.protocol()
	silence := message.Millis(m.Config.HaHousekeepingInterval).Duration()
	var scratch [slaveHelloBytes]byte
	_ = c.conn.SetDeadline(time.Now().Add(silence))
	if p {
		c.slaveHello, err = readSlaveHello(r)
		if err != nil {
			return err
		}
		if c.id == m.Group.Self { // its reports would stand for the master's own copy
			return errors.New("the slave has this master's broker id; its directory may be a copy that includes brokerIdentity")
		}
		if _, err := c.stream.Write(history{epochs: m.Epochs.List(), end: m.Store.Wrote()}.encode()); err != nil {
			return err
		}
	}
	c.from, err = p.readReport(r, &scratch, func(int64) {})
	if err != nil {
		return err
	}
	if err := c.position(); err != nil {
		return err
	}
	if err := m.started(c); err != nil {
		return err
	}
	if !p {
		// A failure does not keep the slave out. A master with a full disk still needs its slave.
		if err := m.Store.ExpectForks(); err != nil {
			m.Logger.Warn("after a power cut, a slave that is ahead will need the operator", "err", err)
		}
	}
	m.Logger.Info("slave connected", "remote", c.conn.RemoteAddr().String(), "brokerId", c.id, "from", int64(c.from))
	m.loops.Go(func(context.Context) {
		stop(c.write(ctx))
		_ = c.conn.Close() // ends the read below
	})
	echoed := c.echoed
	for {
		// Even with buffered input the read can block, since that may be only an echo.
		_ = c.conn.SetReadDeadline(time.Now().Add(silence))
		end, err := p.readReport(r, &scratch, echoed)
		if err != nil {
			return err
		}
		// A slave that reports more than it was sent has records from another master, or is faulty.
		// Accepting the report would acknowledge sends that the slave does not have.
		if sent := c.sent.Load(); int64(end) > sent {
			return fmt.Errorf("the slave reports offset %d, but was sent the log only up to %d", end, sent)
		}
		m.reported(c, end)
		// Only the reports of an Apache RocketMQ slave extend the lease, since such a slave answers
		// no probes. A peregrine member that waits for a snapshot also offers no echoes, because it
		// connects as a learner. Its reports must not count: it can be elected before the long
		// lease that heard gives would end.
		isApacheMember := bool(p) && !c.echoes && !c.learner
		if isApacheMember && r.Buffered() == 0 {
			c.heard()
		}
	}
}

// position decides from which offset the log is sent, given the slave's first report, in which 0
// means an empty log. If the slave asks for an offset outside the master's log, it is sent a
// heartbeat with the nearest offset, so that it can explain the problem too.
func (c *sender) position() error {
	st := c.m.Store
	first, end := st.MinPhy(), st.Wrote()
	if c.from == 0 {
		// An empty slave must begin with a whole file, since it names its files by their offsets.
		c.from = first
		if c.fromLastFile {
			c.from = end - end%message.PhyOffset(st.SegmentBytes())
		}
	}
	c.sent.Store(int64(min(max(c.from, first), end)))
	if err := checkRange(c.from, first, end); err != nil {
		_, _ = c.stream.Write(c.appendHeader(nil, 0))
		return err
	}
	return nil
}

// checkRange returns an error if a slave cannot continue at from, given the master's log.
func checkRange(from, first, end message.PhyOffset) error {
	switch {
	case from < first:
		return fmt.Errorf("the slave needs the log from offset %d, but the master has deleted it up to %d; empty the slave's store",
			from, first)
	case from > end:
		return fmt.Errorf("the slave's log goes past offset %d, but the master's ends at %d; %s", from, end, divergedRemedy)
	}
	return nil
}

const divergedRemedy = "save any messages that only the slave has, then empty its store"

func (c *sender) write(ctx context.Context) error {
	cfg := c.m.Config
	limit := bufferBytes
	if cfg.HaFlowControlEnable {
		// The rate is checked after each write, so one write must be a small part of it.
		limit = int(min(int64(bufferBytes), cfg.MaxHaTransferByteInSecond/8))
	}
	buf := make([]byte, 0, limit+2*c.m.protocol().headerBytes())
	timer := time.NewTimer(0)
	defer timer.Stop()
	for first := true; ; first = false {
		began := stagetime.Now()
		var err error
		buf, err = c.appendPackets(buf[:0], limit)
		c.busy.Set(len(buf) > 0, began)
		c.fullBatches.Set(len(buf) >= limit, began)
		if len(buf) > 0 {
			c.awaitedSince.CompareAndSwap(0, began)
		}
		// If appendPackets failed after it had added some packets, write those packets first,
		// because c.sent already counts them. The next iteration meets the same error with an empty
		// buffer.
		if len(buf) == 0 && err != nil {
			return err
		}
		if len(buf) == 0 {
			// A slave is not ready before a first packet, so that heartbeat is sent at once.
			heartbeat := first || c.idle(ctx, timer)
			// Check for a stop here instead of waiting for the write to fail. Closing the
			// connection needs Master.mu, whose holder may be waiting for a hanging disk.
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if !heartbeat {
				continue
			}
			buf = c.appendHeader(buf, 0)
		}
		now := time.Now()
		buf = c.appendProbeIfDue(buf, now)
		_ = c.conn.SetWriteDeadline(now.Add(message.Millis(cfg.HaHousekeepingInterval).Duration()))
		if _, err := c.stream.Write(buf); err != nil {
			return err
		}
		c.writtenConfirm.Store(int64(c.sentConfirm))
		thisSecond := c.rate.add(now, len(buf))
		if cfg.HaFlowControlEnable && thisSecond >= cfg.MaxHaTransferByteInSecond {
			loop.Sleep(ctx, time.Until(now.Truncate(time.Second).Add(time.Second)))
		}
	}
}

// idle waits for the log to grow. It returns true if a heartbeat is due instead, which is soon if
// the slave has yet to learn a confirm offset or an epoch.
func (c *sender) idle(ctx context.Context, timer *time.Timer) bool {
	m := c.m
	sent := message.PhyOffset(c.sent.Load())
	began := time.Now()
	interval := message.Millis(m.Config.HaSendHeartbeatInterval).Duration()
	if c.echoes {
		interval = min(interval, m.probeInterval()) // a probe travels with the heartbeat
	}
	confirmPoll := loop.Backoff{Min: confirmDelay, Max: interval}
	for {
		wait := interval - time.Since(began)
		// A slave dispatches only what it knows to be confirmed. A confirmation wakes no sender,
		// which keeps it off the path of a send, so an idle one polls until it has passed the last
		// one on.
		if m.protocol() && c.sentConfirm < sent {
			wait = min(wait, confirmPoll.Next())
		}
		c.parked.Store(true)
		// Check the end of the log only after setting parked. An append that came before that has
		// sent no wake-up.
		if m.Store.Wrote() > sent {
			c.parked.Store(false)
			return false
		}
		timer.Reset(wait)
		select {
		case <-c.wake:
			if m.Store.Wrote() > sent {
				return false
			}
		case <-timer.C:
		case <-ctx.Done():
			return false
		}
		news := bool(m.protocol()) && (m.Store.Confirmed() > c.sentConfirm || m.Epochs.Last().Number != c.sentEpoch)
		if news || time.Since(began) >= interval {
			return true
		}
	}
}

// appendPackets appends packets until they have about limit bytes or reach the end of the log.
func (c *sender) appendPackets(buf []byte, limit int) ([]byte, error) {
	st := c.m.Store
	for wrote := st.Wrote(); len(buf) < limit && c.sent.Load() < int64(wrote); {
		at := message.PhyOffset(c.sent.Load())
		segment := message.PhyOffset(st.SegmentBytes())
		size := message.PhyOffset(min(c.m.Config.HaTransferBatchSize, limit-len(buf)))
		// Apache RocketMQ appends a packet to one file, and its header names one epoch.
		end := min(wrote, at+size, at-at%segment+segment)
		if _, next := c.epochAt(at); next > at {
			end = min(end, next)
		}
		// Send everything up to a corrupt range of the log, and then fail. The range cannot be
		// skipped, because a slave's log cannot have a gap.
		for _, corrupt := range st.Recovery().Corrupt {
			if corrupt.Phy > at {
				end = min(end, corrupt.Phy)
			} else if at < corrupt.Phy+message.PhyOffset(corrupt.Bytes) {
				return buf, fmt.Errorf("the log is corrupt at offset %d; stop the master and run peregrine dump --repair", corrupt.Phy)
			}
		}
		// The bytes are copied: the write can block for longer than a deleted file stays mapped.
		grown, err := st.CommitLog().ReadAtMost(c.appendHeader(buf, int(end-at)), at, int(end-at))
		if err != nil {
			return buf, fmt.Errorf("reading the log for the slave: %w", err)
		}
		buf = grown
		c.sent.Store(int64(end)) // before the write, since the report can arrive before that returns
	}
	return buf, nil
}

// epochAt returns the epoch of an offset and the start of the next one, or 0. Records from before
// controller mode are sent under the first epoch, which a slave adopts only at its start.
func (c *sender) epochAt(at message.PhyOffset) (e Epoch, next message.PhyOffset) {
	if !c.m.protocol() {
		return Epoch{}, 0
	}
	list := c.m.Epochs.List()
	n := len(upTo(list, at))
	if n < len(list) {
		next = list[n].Start
	}
	return list[max(n, 1)-1], next
}

// appendHeader appends the header of a packet that begins at c.sent.
func (c *sender) appendHeader(buf []byte, length int) []byte {
	p := c.m.protocol()
	h := header{offset: message.PhyOffset(c.sent.Load()), length: length, confirm: c.m.Store.Confirmed()}
	h.epoch, _ = c.epochAt(h.offset)
	c.sentConfirm = h.confirm
	c.sentEpoch = h.epoch.Number
	buf = append(buf, make([]byte, p.headerBytes())...)
	p.putHeader(buf[len(buf)-p.headerBytes():], h)
	return buf
}

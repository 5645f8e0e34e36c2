package netio

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/panjf2000/gnet/v2"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/buffer"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
)

// Handler processes connections and frames. Its methods run on event loops and must not block or
// share a Conn or Loop with other goroutines. A panic closes the affected connection.
type Handler interface {
	// Opened is called once per connection, before its first frame.
	Opened(c *Conn)
	// Frame receives a frame without its length field. The slice is read-only and valid until
	// IterationEnd returns.
	Frame(c *Conn, frame []byte)
	// IterationEnd is called before the iteration's output is written. It may still append to
	// Conn.Out.
	IterationEnd(l *Loop)
	// IterationWritten is called after the output is written and before connections are closed. Use
	// it for work that should not delay responses, such as waking other goroutines.
	IterationWritten(l *Loop)
	// Mail receives every kind of mail except MailResponse.
	Mail(l *Loop, m Mail)
	// Closed is called once per opened connection, after its ConnRef has become invalid. reason is
	// the argument of CloseAfterIteration or a *Reason.
	Closed(c *Conn, reason error)
}

// Options configures a Server.
type Options struct {
	// Addrs lists numeric listen addresses such as "0.0.0.0:10911" or "[::]:9876". Port 0 picks a
	// free port; see Server.Addrs.
	Addrs []string
	// Protocols has the indexes of Addrs and may be shorter. A non-empty element is the ALPN name
	// of an unframed listener: Handler.Frame gets its plaintext as it arrives. See unframed.go.
	Protocols []string
	// AlsoFramed has the indexes of Addrs and may be shorter. On such an unframed listener, a
	// connection that starts like a frame is framed; see Conn.IsFramed.
	AlsoFramed []bool
	// Optional has the indexes of Addrs and may be shorter. Such an address is left out if its port
	// is in use, and is then invalid in Server.Addrs. It should follow the others.
	Optional []bool
	// Network, if set, replaces the system's sockets; see stream.go.
	Network sysio.Network
	// EventLoops is the number of loops, 1 to 256.
	EventLoops int
	Limits     Limits
	// Ledgers have the memory of the buffers. Without them, the server makes its own.
	Ledgers *budget.Ledgers
	Logger  *slog.Logger
	Handler Handler
	// Stalls gets the stalls of the loops. Without it, the server makes its own.
	Stalls *stalls.Recorder
	// TLS applies to all addresses. If it is nil, a handshake closes the connection.
	TLS *tlsconfig.Server
	// Accounts divides the limits among users and addresses; see Conn.Account.
	Accounts bool
	// TrustedProxies are the peers whose PROXY header also sets Conn.Source.
	TrustedProxies []netip.Prefix
	// Proxied, if set, is called on the loop when a PROXY header has changed the addresses of c,
	// which is after Handler.Opened and before the first frame.
	Proxied func(c *Conn)
	// Dropped, if set, receives each accepted MailRerun, and each MailFlushed with Held, that is
	// still undelivered when the loops exit. It runs on the engine's goroutine.
	Dropped func(m Mail)
}

const eventLoopsMax = 256

// Server accepts connections and serves them on one gnet engine per loop. It cannot be restarted.
type Server struct {
	opts    Options
	limits  Limits
	log     *slog.Logger
	gnetLog *gnetLogger
	loops   []*Loop

	engines   []driver
	listeners []net.Listener
	bound     []netip.AddrPort
	acceptors sync.WaitGroup // accept loops and enrollments
	enrolling chan struct{}  // semaphore of size enrollingMax
	gnetTasks atomic.Int64   // enrollments and other tasks that gnet may not have run yet; see poll.go
	turn      atomic.Uint64  // selects the engine of the next connection

	dialingLocal sync.RWMutex // shared by DialLocal; guards localClosed
	localClosed  bool

	inbound   *budget.Pool // incomplete frames
	outbound  *budget.Pool // output buffered by gnet
	preparing *budget.Pool // sum of Conn.budgeted

	claimed     atomic.Int64 // bytes of responses that Conn.Fits has admitted, until their loop's flush
	promptBytes atomic.Int64 // what prompt connections had of the outbound budget at the last poll

	claimMu           sync.Mutex // guards Loop.el against two loops claiming one index
	mailboxesClosed   bool       // guarded by claimMu; no new wakers are created
	clock             atomic.Int64
	sparseSenderUntil atomic.Int64 // by clock; see Conn.NoteSmallSend
	stalled           atomic.Int64 // see StuckFor

	connections atomic.Int64 // open and admitted
	conns       connTable
	slowed      slowedTable
	rejected    atomic.Uint64
	closed      [reasonCount]atomic.Uint64
	closeLogs   [reasonCount]limitedLog
	panicLog    limitedLog
	wakerLog    limitedLog

	endOnce sync.Once
	done    chan struct{}
	err     error // set before done is closed

	stopping atomic.Bool
	stopOnce sync.Once
}

// New validates the options and returns a server that is not yet listening.
func New(opts Options) (*Server, error) {
	switch {
	case len(opts.Addrs) == 0:
		return nil, errors.New("netio: no listen address")
	case opts.Handler == nil:
		return nil, errors.New("netio: no handler")
	case opts.EventLoops < 1 || opts.EventLoops > eventLoopsMax:
		return nil, fmt.Errorf("netio: %d event loops, expected 1 to %d", opts.EventLoops, eventLoopsMax)
	}
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}
	if opts.Stalls == nil {
		opts.Stalls = stalls.NewRecorder(time.Second, opts.Logger)
	}
	s := &Server{
		opts:    opts,
		limits:  opts.Limits.withDefaults(),
		log:     opts.Logger,
		gnetLog: &gnetLogger{log: opts.Logger},
		done:    make(chan struct{}),
	}
	s.gnetLog.failed = func(cause string) { s.end(fmt.Errorf("%w: %s", ErrEngineEnded, cause)) }
	s.enrolling = make(chan struct{}, enrollingMax)
	s.conns.byRef = map[ConnRef]*Conn{}
	s.slowed.totals = map[slowedKey]slowedTotal{}
	s.openPools()
	connections := connectionsFor(budget.Files().Network, len(opts.Addrs), opts.EventLoops)
	if s.limits.Connections > connections {
		s.log.Warn("peregrine.maxConnections exceeds the open files limit",
			"wanted", s.limits.Connections, "used", connections, "hint", "raise ulimit -n")
	}
	if s.limits.Connections <= 0 {
		s.limits.Connections = int(budget.Process().Go / memoryPerConnection)
	}
	s.limits.Connections = min(s.limits.Connections, connections)
	s.clock.Store(coarseNow())
	for i := range opts.EventLoops {
		s.loops = append(s.loops, &Loop{Index: i, srv: s, handler: opts.Handler, scheduler: scheduler{shares: map[account.ID]*share{}}})
		s.loops[i].timing.Recorder = opts.Stalls
	}
	return s, nil
}

// Loops returns the number of event loops.
func (s *Server) Loops() int { return len(s.loops) }

// Loop returns loop i, to set its State before Start.
func (s *Server) Loop(i int) *Loop { return s.loops[i] }

// Addrs returns the bound addresses, in the order of Options.Addrs. Valid after Start.
func (s *Server) Addrs() []netip.AddrPort { return s.bound }

// Start starts the loops and listens on every address. After an error nothing is listening. ctx
// applies only to startup.
func (s *Server) Start(ctx context.Context) error {
	err := ctx.Err()
	if err == nil && s.opts.Network == nil {
		err = ProbeAddrs(s.requiredAddrs())
	}
	if err == nil {
		err = s.startEngines()
	}
	if err == nil {
		err = s.openListeners()
	}
	if err != nil {
		s.stopOnce.Do(func() { s.stop(err) })
		return err
	}
	for _, l := range s.loops {
		l.attentive.Store(sinceStart())
	}
	for i, ln := range s.listeners {
		if ln != nil {
			spare := openSpare()
			s.acceptors.Go(func() { s.accept(i, spare) })
		}
	}
	go s.tick()
	return nil
}

func (s *Server) startEngines() error {
	for _, l := range s.loops {
		if s.opts.Network != nil {
			s.engines = append(s.engines, startStreamDriver(l))
			continue
		}
		e, err := gnet.NewClient((*engine)(s), gnet.WithReadBufferCap(gnetReadBytes), gnet.WithWriteBufferCap(writeBufferBytes),
			gnet.WithLogger(s.gnetLog))
		if err == nil {
			err = e.Start()
		}
		if err != nil {
			return fmt.Errorf("cannot start an event loop: %w", err)
		}
		s.engines = append(s.engines, gnetDriver{e})
	}
	return nil
}

// tick advances the coarse clock, schedules sweeps and measures stalls until the server stops.
func (s *Server) tick() {
	period := min(tickInterval, s.limits.SweepInterval)
	ticker := time.NewTicker(period)
	defer ticker.Stop()
	edges, stuck := make([]uint64, len(s.loops)), make([]time.Duration, len(s.loops))
	var attentive []*Loop
	var read uint64          // the bytes that all loops have read
	readAtSample := read - 1 // differs, so that the first sample is taken at once
	for n := time.Duration(0); ; n++ {
		if read != readAtSample && n%machineSampleTicks == 0 && s.opts.Network == nil {
			s.opts.Stalls.SampleMachine()
			readAtSample = read
		}
		select {
		case <-s.done:
			return
		case <-ticker.C:
		}
		s.clock.Store(coarseNow())
		attentive = attentive[:0]
		read = 0
		for i, l := range s.loops {
			read += l.stats.bytesIn.Load()
			stuck[i] += period
			if e := l.stats.iterationEdges.Load(); e != edges[i] || e%2 == 0 {
				edges[i] = e
				stuck[i] = 0
				attentive = append(attentive, l)
			}
			if (n+1)%(s.limits.SweepInterval/period) == 0 && l.stats.conns.Load() > 0 {
				l.signal(controlSweep)
			}
		}
		s.stalled.Store(int64(slices.Max(stuck)))
		s.noteAttentive(attentive)
	}
}

// StuckFor returns the age of the oldest running iteration, rounded down by up to two seconds.
func (s *Server) StuckFor() time.Duration { return time.Duration(s.stalled.Load()) }

// Done returns a channel that is closed when the engine stops. If Err is then not nil, the process
// should exit.
func (s *Server) Done() <-chan struct{} { return s.done }

// Err returns the reason the engine stopped. It is nil while running and after Shutdown.
func (s *Server) Err() error {
	select {
	case <-s.done:
		return s.err
	default:
		return nil
	}
}

// Shutdown rejects new connections and waits, for at most drain, until drained returns true and all
// mailboxes and outbound buffers are empty. It then closes all connections and waits for the engine
// to stop. drained may be nil and is polled from one goroutine. Call Shutdown after Start has
// returned, and not from a loop.
//
// It returns false if a loop is still running StopGrace after the drain.
func (s *Server) Shutdown(drain time.Duration, drained func() bool) bool {
	s.stopOnce.Do(func() {
		s.stopping.Store(true)
		// Poll, because neither drained nor gnet's outbound buffers offer a notification.
		isDrained := func() bool { return (drained == nil || drained()) && s.idle() }
		for deadline := time.Now().Add(drain); time.Now().Before(deadline) && !isDrained(); {
			time.Sleep(2 * time.Millisecond)
		}
		go s.stop(nil)
	})
	select {
	case <-s.done:
		return true
	case <-time.After(StopGrace):
		return false
	}
}

// stop closes the listeners and all connections, and ends the server with err.
func (s *Server) stop(err error) {
	for _, ln := range s.listeners {
		if ln != nil {
			_ = ln.Close()
		}
	}
	s.acceptors.Wait()
	s.closeLocal()
	s.closeMailboxes()
	// Never decremented, so that the loops return to gnet and do not block in their own wait again.
	// Otherwise gnet could not stop them.
	s.gnetTasks.Add(1)
	for _, e := range s.engines {
		_ = e.Stop() // a loop's failure has been reported through gnetLogger
	}
	s.releaseLoops()
	s.end(err)
}

func (s *Server) end(err error) {
	s.endOnce.Do(func() {
		s.err = err
		close(s.done)
	})
}

// idle reports whether no output is in progress. A drain begins its iteration before emptying the
// mailbox and ends it after writing, so a response always shows in one of the three conditions.
func (s *Server) idle() bool {
	for _, l := range s.loops {
		l.mail.mu.Lock()
		busy := l.mail.awake || len(l.mail.queue) > 0 || l.mail.hasFlushed
		l.mail.mu.Unlock()
		if busy || l.stats.iterationEdges.Load()%2 == 1 || l.stats.outPending.Load() > 0 {
			return false
		}
	}
	return true
}

// releaseLoops frees the state of the loops, which have exited.
func (s *Server) releaseLoops() {
	s.opts.Stalls.StopLogging()
	for _, l := range s.loops {
		l.mail.mu.Lock()
		rest := l.mail.queue
		l.mail.queue = nil
		w := l.mail.waker
		l.mail.mu.Unlock()
		if w != nil {
			w.close()
		}
		if l.watchTimer != nil {
			l.watchTimer.Stop()
		}
		for _, m := range rest {
			buffer.Put(m.Buf)
			switch m.Held.(type) {
			case *Reason, *session:
				// This mail is netio's own, and the handler need not hear of it.
			default:
				if m.Kind == MailResponse {
					l.stats.responsesDropped.Add(1)
				} else if s.opts.Dropped != nil {
					s.opts.Dropped(m)
				}
			}
		}
		for _, b := range l.outFree {
			buffer.Put(b)
		}
		l.outFree = nil
		l.timing.Close()
	}
}

// countClosed counts a closed connection and logs unusual reasons at a limited rate.
func (s *Server) countClosed(r *Reason, remote netip.AddrPort, id account.ID) {
	s.closed[r.index].Add(1)
	if r.quiet || r == errHandler {
		return
	}
	if suppressed, ok := s.closeLogs[r.index].allow(); ok {
		s.log.Warn("connection closed", "remote", remote, "reason", r.label, "err", r, "account", id, "suppressed", suppressed)
	}
}

package netio

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/panjf2000/gnet/v2"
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
	// EventLoops is the number of loops, 1 to 256.
	EventLoops int
	Limits     Limits
	Logger     *slog.Logger
	Handler    Handler
	// Dropped, if set, receives each accepted MailRerun, and each MailFlushed with Held, that is
	// still undelivered when the loops exit. It runs on the engine's goroutine.
	Dropped func(m Mail)
}

const eventLoopsMax = 256 // gnet's own bound

// Server runs a gnet engine. It cannot be restarted.
type Server struct {
	opts    Options
	limits  Limits
	log     *slog.Logger
	gnetLog *gnetLogger
	loops   []*Loop
	backlog int
	bound   []netip.AddrPort // set in OnBoot

	claimMu         sync.Mutex // guards Loop.el against two loops claiming one index
	mailboxesClosed bool       // guarded by claimMu; no new wakers are created
	clock           atomic.Int64
	swept           int64 // time of the last sweep; used only by OnTick

	connections atomic.Int64 // open and admitted
	gathered    atomic.Int64 // bytes charged to Limits.GatheredBytes
	rejected    atomic.Uint64
	closed      [reasonCount]atomic.Uint64
	closeLogs   [reasonCount]limitedLog
	panicLog    limitedLog
	wakerLog    limitedLog

	engine    gnet.Engine
	started   chan struct{}
	startOnce sync.Once
	done      chan struct{}
	bootErr   error
	err       error // set before done is closed

	stopping atomic.Bool
	stopOnce sync.Once
	drainFor time.Duration // set before the engine is stopped
	drained  func() bool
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
	s := &Server{
		opts:    opts,
		limits:  opts.Limits.withDefaults(),
		log:     opts.Logger,
		gnetLog: &gnetLogger{log: opts.Logger},
		started: make(chan struct{}),
		done:    make(chan struct{}),
	}
	connections, backlog := descriptorPlan(descriptorLimit(), len(opts.Addrs), opts.EventLoops)
	s.backlog = backlog
	if s.limits.Connections > connections {
		s.log.Warn("peregrine.maxConnections exceeds the open files limit",
			"wanted", s.limits.Connections, "used", connections, "hint", "raise ulimit -n")
	}
	if s.limits.Connections <= 0 || s.limits.Connections > connections {
		s.limits.Connections = connections
	}
	s.clock.Store(time.Now().UnixMilli())
	for i := range opts.EventLoops {
		s.loops = append(s.loops, &Loop{
			Index: i, srv: s, handler: opts.Handler,
			outBudget: s.limits.OutboundBytes / int64(opts.EventLoops),
		})
	}
	return s, nil
}

// Loops returns the number of event loops.
func (s *Server) Loops() int { return len(s.loops) }

// Loop returns loop i, to set its State before Start.
func (s *Server) Loop(i int) *Loop { return s.loops[i] }

// MaxConnections returns the effective connection limit.
func (s *Server) MaxConnections() int { return s.limits.Connections }

// Addrs returns the bound addresses, in the order of Options.Addrs. Valid after Start.
func (s *Server) Addrs() []netip.AddrPort { return s.bound }

// Start listens on every address and returns once all loops are running. After an error nothing is
// listening. ctx applies only to startup.
func (s *Server) Start(ctx context.Context) error {
	if err := ProbeAddrs(s.opts.Addrs); err != nil {
		s.err = err
		close(s.done)
		return err
	}
	go func() {
		s.finish(gnet.Rotate((*engine)(s), gnetAddrs(s.opts.Addrs),
			gnet.WithNumEventLoop(len(s.loops)),
			gnet.WithReuseAddr(true), // allows a restart while connections are in TIME_WAIT
			gnet.WithLoadBalancing(gnet.RoundRobin),
			gnet.WithReadBufferCap(readBufferBytes),
			gnet.WithWriteBufferCap(writeBufferBytes),
			gnet.WithTCPNoDelay(gnet.TCPNoDelay),
			gnet.WithTicker(true),
			gnet.WithLogger(s.gnetLog)))
	}()
	select {
	case <-s.started:
		return nil
	case <-s.done:
		return s.err
	case <-ctx.Done():
		go func() { // the engine can be stopped only after it has booted
			select {
			case <-s.started:
				s.Shutdown(0, nil)
			case <-s.done:
			}
		}()
		return ctx.Err()
	}
}

// Run starts the server and waits for it to stop. It returns the error of Start or Err.
func (s *Server) Run(ctx context.Context) error {
	if err := s.Start(ctx); err != nil {
		return err
	}
	<-s.done
	return s.err
}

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

// Stopping reports whether Shutdown has been called.
func (s *Server) Stopping() bool { return s.stopping.Load() }

// Shutdown rejects new connections and waits, for at most drain, until drained returns true and all
// mailboxes and outbound buffers are empty. It then closes all connections and waits for the engine
// to stop. drained may be nil and is polled from one goroutine. Call Shutdown after Start has
// returned, and not from a loop.
func (s *Server) Shutdown(drain time.Duration, drained func() bool) {
	s.stopOnce.Do(func() {
		s.drainFor, s.drained = drain, drained
		s.stopping.Store(true)
		// With a canceled context, Stop signals the engine without polling for its exit.
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = s.engine.Stop(ctx)
	})
	<-s.done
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

// finish cleans up after gnet.Rotate returns. The loops have exited, so it may access their state.
func (s *Server) finish(err error) {
	for _, l := range s.loops {
		l.mail.mu.Lock()
		l.mail.ended = true // already set by closeMailboxes unless the engine never ran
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
			PutBuffer(m.Buf)
			if m.Kind == MailResponse {
				l.stats.responsesDropped.Add(1)
			} else if s.opts.Dropped != nil {
				s.opts.Dropped(m)
			}
		}
		for _, b := range l.outFree {
			PutBuffer(b)
		}
		l.outFree = nil
	}
	switch {
	case s.bootErr != nil:
		s.err = s.bootErr
	case err != nil:
		s.err = fmt.Errorf("%w: %w", ErrEngineEnded, err)
	case !s.stopping.Load():
		// gnet returns nil even for failures such as EMFILE from accept.
		s.err = fmt.Errorf("%w: %s", ErrEngineEnded, s.gnetLog.lastErrors())
	}
	close(s.done)
}

// countClosed counts a closed connection and logs unusual reasons at a limited rate.
func (s *Server) countClosed(r *Reason, remote netip.AddrPort) {
	s.closed[r.index].Add(1)
	if r.quiet || r == errHandler {
		return
	}
	if suppressed, ok := s.closeLogs[r.index].allow(time.Now()); ok {
		s.log.Warn("connection closed", "remote", remote, "reason", r.label, "err", r, "suppressed", suppressed)
	}
}

package perf

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"

	"peregrine/internal/budget"
)

// Special values of Options.Addr: Off disables the server, and DefaultAddr is the usual address.
const (
	Off         = "off"
	DefaultAddr = "127.0.0.1:10920"
)

// Options configures the HTTP server.
type Options struct {
	Addr     string           // host:port or Off; port 0 picks a free port
	Registry *Registry        // if nil, only runtime and process metrics are served
	Live     func() error     // optional; an error means that a restart is needed
	Ready    func() Readiness // optional; called concurrently, once per request
	Logger   *slog.Logger     // optional; net/http's errors are logged at debug level
}

// Server is a running HTTP server. See Start.
type Server struct {
	opts      Options
	addr      string
	http      *http.Server
	openCount atomic.Int64  // open connections
	done      chan struct{} // closed when Serve has returned
}

// Start opens the port and serves in the background until Close. If the address is Off, it returns
// an inactive server.
func Start(opts Options) (*Server, error) {
	s := &Server{opts: opts, done: make(chan struct{})}
	if opts.Addr == Off {
		close(s.done)
		return s, nil
	}
	if opts.Registry == nil {
		s.opts.Registry = NewRegistry()
	}
	ln, err := net.Listen("tcp", opts.Addr)
	if err != nil {
		return nil, listenError(opts.Addr, err)
	}
	s.addr = ln.Addr().String()
	s.http = &http.Server{
		Handler:           s.routes(),
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       readHeaderTimeout,
		IdleTimeout:       idleTimeout,
		WriteTimeout:      responseTimeout,
		MaxHeaderBytes:    headerBytesMax,
		ConnState:         s.countConnections,
		ErrorLog:          slog.NewLogLogger(s.logHandler(), slog.LevelDebug),
	}
	go func() {
		defer close(s.done)
		if err := s.http.Serve(ln); err != nil && !errors.Is(err, http.ErrServerClosed) && opts.Logger != nil {
			opts.Logger.Error("metrics server stopped", "addr", s.addr, "err", err)
		}
	}()
	return s, nil
}

// listenError adds a remedy to an error from net.Listen.
func listenError(addr string, err error) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf(
			"metrics address %s is already in use; stop the process using it or choose another with --http or peregrine.http "+
				"(port 0 picks a free port, off disables it): %w", addr, syscall.EADDRINUSE)
	}
	return fmt.Errorf("cannot listen on metrics address %q; --http and peregrine.http expect host:port or off: %w", addr, err)
}

func (s *Server) logHandler() slog.Handler {
	if s.opts.Logger == nil {
		return slog.DiscardHandler
	}
	return s.opts.Logger.Handler()
}

// Addr returns the bound address, or "" if the server is disabled.
func (s *Server) Addr() string { return s.addr }

// Close stops listening and waits for running requests, aborting them when ctx ends. It may be
// called more than once.
func (s *Server) Close(ctx context.Context) error {
	if s.http == nil {
		return nil
	}
	err := s.http.Shutdown(ctx)
	if err != nil {
		_ = s.http.Close() // abort the remaining requests
	}
	<-s.done
	return err
}

// countConnections is the ConnState hook that closes connections beyond the descriptor budget.
func (s *Server) countConnections(c net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		if s.openCount.Add(1) > int64(budget.Files().HTTP) {
			_ = c.Close() // net/http still reports StateClosed
		}
	case http.StateClosed, http.StateHijacked:
		s.openCount.Add(-1)
	}
}

func (s *Server) routes() http.Handler {
	mux := http.NewServeMux() // the default mux would expose pprof to everyone
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "peregrine\n/metrics  /livez  /readyz  /debug/pprof/ (from this machine only)\n")
	})
	mux.HandleFunc("GET /metrics", s.metrics)
	mux.HandleFunc("GET /livez", s.livez)
	mux.HandleFunc("GET /readyz", s.readyz)
	// pprof extends the write deadline for timed profiles.
	mux.HandleFunc("GET /debug/pprof/", loopbackOnly(pprof.Index))
	mux.HandleFunc("GET /debug/pprof/block", loopbackOnly(s.sampled("block", func(on bool) {
		runtime.SetBlockProfileRate(map[bool]int{true: blockProfileNs}[on])
	})))
	mux.HandleFunc("GET /debug/pprof/mutex", loopbackOnly(s.sampled("mutex", func(on bool) {
		runtime.SetMutexProfileFraction(map[bool]int{true: mutexProfileOneIn}[on])
	})))
	mux.HandleFunc("GET /debug/pprof/cmdline", loopbackOnly(pprof.Cmdline))
	mux.HandleFunc("GET /debug/pprof/profile", loopbackOnly(pprof.Profile))
	mux.HandleFunc("GET /debug/pprof/trace", loopbackOnly(pprof.Trace))
	mux.HandleFunc("GET /debug/pprof/symbol", loopbackOnly(pprof.Symbol))
	return mux
}

// sampled serves a profile whose sampling is normally off. Sampling is enabled for the duration of
// a timed request, and such requests are serialized.
func (s *Server) sampled(name string, enable func(on bool)) http.HandlerFunc {
	var one sync.Mutex
	return func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("seconds") != "" {
			one.Lock()
			defer one.Unlock()
			enable(true)
			defer enable(false)
		}
		pprof.Handler(name).ServeHTTP(w, r)
	}
}

func (s *Server) metrics(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	_, _ = s.opts.Registry.WriteTo(w) // fails only if the client is gone
}

// loopbackOnly rejects remote and proxied requests, because profiles expose memory contents and
// cost CPU.
func loopbackOnly(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		peer, err := netip.ParseAddrPort(r.RemoteAddr)
		forwarded := r.Header.Get("X-Forwarded-For") != "" || r.Header.Get("Forwarded") != ""
		if err != nil || !peer.Addr().Unmap().IsLoopback() || forwarded {
			http.Error(w, "profiles are served to this machine only", http.StatusForbidden)
			return
		}
		if seconds, _ := strconv.ParseFloat(r.FormValue("seconds"), 64); seconds > profileSecondsMax {
			http.Error(w, fmt.Sprintf("at most %d seconds", profileSecondsMax), http.StatusBadRequest)
			return
		}
		next(w, r)
	}
}

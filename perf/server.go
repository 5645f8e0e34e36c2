package perf

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"net/url"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"

	"peregrine/internal/tlsconfig"
)

// Off is the value of Options.Addr that disables the server.
const Off = "off"

// Options configures the HTTP server.
type Options struct {
	Addr   string // host:port or Off; port 0 picks a free port
	Routes []Route
	TLS    *tlsconfig.Server // nil disables TLS
	// Connections is the most connections that are open at once. At the limit, a new connection
	// closes an existing one.
	Connections int
	Hosts       []string     // names besides localhost under which a loopback address is served
	Logger      *slog.Logger // optional; net/http's errors are logged at debug level
}

// Route is one resource.
type Route struct {
	Path    string // a pattern of http.ServeMux
	Method  string // the default serves GET and HEAD
	Access  Access
	Handler http.HandlerFunc
	// Probe routes are served in plaintext even if TLS is required, because health checks often
	// cannot present a certificate.
	Probe bool
}

// Access decides whether a request is served. Its error is the body of the response, whose status
// is 403 unless the error is a StatusError.
type Access func(*http.Request) error

// StatusError is an error with an HTTP status. 401 asks for Basic authentication.
type StatusError struct {
	Status int
	Err    error
}

func (e StatusError) Error() string { return e.Err.Error() }

// Anyone admits every request.
func Anyone(*http.Request) error { return nil }

// ThisMachine admits direct requests from a loopback address to a loopback name. The Host header
// matters because any web page can point its own name at 127.0.0.1 and then read the responses.
// Requests that another site's page sends are refused too: it cannot read the responses, but it
// could start profiles, or time searches for message keys.
func ThisMachine(r *http.Request) error {
	peer, err := netip.ParseAddrPort(r.RemoteAddr)
	host := (&url.URL{Host: r.Host}).Hostname()
	named, _ := netip.ParseAddr(host)
	forwarded := slices.ContainsFunc([]string{"Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-Ip", "Via"},
		func(name string) bool { return r.Header[name] != nil })
	_, isProxied := ProxyHeader(r)
	isRemote := err != nil || !peer.Addr().IsLoopback() || forwarded || isProxied
	namesOtherHost := !named.IsLoopback() && !strings.EqualFold(host, "localhost")
	if isRemote || namesOtherHost {
		return errors.New("served to this machine only, at localhost or 127.0.0.1")
	}
	site := r.Header.Get("Sec-Fetch-Site")
	origin := r.Header.Get("Origin")
	scheme := "http://"
	if r.TLS != nil {
		scheme = "https://"
	}
	isOtherSite := site == "cross-site" || site == "same-site"
	isOtherOrigin := origin != "" && origin != scheme+r.Host
	if isOtherSite || isOtherOrigin {
		return errors.New("this address is not served to the pages of other sites")
	}
	return nil
}

// Server is a running HTTP server. See Start.
type Server struct {
	opts       Options
	addr       string
	http       *http.Server
	isLoopback bool
	done       chan struct{} // closed when Serve has returned
}

// Start opens the port and serves in the background until Close. If the address is Off, it returns
// an inactive server.
func Start(opts Options) (*Server, error) {
	s := &Server{opts: opts, done: make(chan struct{})}
	if opts.Addr == Off {
		close(s.done)
		return s, nil
	}
	config := net.ListenConfig{Control: deferAccept}
	config.SetMultipathTCP(false)
	ln, err := config.Listen(context.Background(), "tcp", opts.Addr)
	if err != nil {
		return nil, err
	}
	s.addr = ln.Addr().String()
	s.isLoopback = ln.Addr().(*net.TCPAddr).IP.IsLoopback()
	conns := &connTable{limit: opts.Connections, clients: map[net.Conn]*connState{}}
	logger := cmp.Or(opts.Logger, slog.New(slog.DiscardHandler))
	s.http = &http.Server{
		Handler:           s.routes(),
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       readHeaderTimeout,
		IdleTimeout:       idleTimeout,
		WriteTimeout:      responseTimeout,
		MaxHeaderBytes:    headerBytesMax,
		ConnState:         conns.update,
		ConnContext:       conns.open,
		ErrorLog:          slog.NewLogLogger(logger.Handler(), slog.LevelDebug),
	}
	go func() {
		defer close(s.done)
		listener := opts.TLS.PermissiveListener(proxiedListener{ln.(*net.TCPListener)})
		if err := s.http.Serve(listener); err != nil && !errors.Is(err, http.ErrServerClosed) {
			logger.Error("HTTP server stopped", "addr", s.addr, "err", err)
		}
	}()
	return s, nil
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

// servesHost prevents DNS rebinding: a web page can point its own name at a loopback address, and
// read what was meant for this machine. It cannot do so with an address.
func (s *Server) servesHost(r *http.Request) bool {
	host := (&url.URL{Host: r.Host}).Hostname()
	if _, err := netip.ParseAddr(host); err == nil || host == "" || !s.isLoopback {
		return true
	}
	configured, _, _ := net.SplitHostPort(s.opts.Addr)
	matches := func(name string) bool { return strings.EqualFold(strings.TrimSpace(name), host) }
	return matches("localhost") || matches(configured) || slices.ContainsFunc(s.opts.Hosts, matches)
}

func (s *Server) routes() http.Handler {
	mux := http.NewServeMux() // the default mux would expose pprof to everyone
	for _, route := range s.opts.Routes {
		mux.HandleFunc(cmp.Or(route.Method, http.MethodGet)+" "+route.Path, func(w http.ResponseWriter, r *http.Request) {
			if !s.servesHost(r) {
				http.Error(w, "served at localhost or 127.0.0.1; list other names in peregrine.httpHosts", http.StatusForbidden)
				return
			}
			if c, ok := r.Context().Value(connKey{}).(*connState); ok {
				// Make a shallow copy, because a handler must not modify the request that net/http
				// passes to it.
				r = r.WithContext(r.Context())
				r.TLS = c.conn.(*tlsconfig.Conn).TLS()
			}
			if r.TLS == nil && s.opts.TLS.Required() && !route.Probe {
				http.Error(w, "tls.server.mode is enforcing; use https", http.StatusForbidden)
				return
			}
			if err := route.Access(r); err != nil {
				rejection := StatusError{Status: http.StatusForbidden}
				if errors.As(err, &rejection) && rejection.Status == http.StatusUnauthorized {
					w.Header().Set("WWW-Authenticate", `Basic realm="peregrine", charset="UTF-8"`)
				}
				if rejection.Status != http.StatusForbidden && r.Header.Get("Authorization") != "" {
					// Close the connection after wrong credentials, so that each guess of a
					// password costs a new connection.
					w.Header().Set("Connection", "close")
				}
				http.Error(w, err.Error(), rejection.Status)
				return
			}
			route.Handler(w, r)
		})
	}
	return mux
}

// Profiles serves the paths below /debug/pprof/. Profiles expose memory contents and cost CPU.
func Profiles() http.HandlerFunc {
	special := map[string]http.HandlerFunc{ // pprof extends the write deadline for timed profiles
		"block": sampled("block", func(on bool) { runtime.SetBlockProfileRate(map[bool]int{true: blockProfileNs}[on]) }),
		"mutex": sampled("mutex", func(on bool) { runtime.SetMutexProfileFraction(map[bool]int{true: mutexProfileOneIn}[on]) }),

		// There is no cmdline, because arguments can hold passwords.
		"profile": pprof.Profile, "trace": pprof.Trace, "symbol": pprof.Symbol,
	}
	return func(w http.ResponseWriter, r *http.Request) {
		if seconds, _ := strconv.ParseFloat(r.FormValue("seconds"), 64); seconds > profileSecondsMax {
			http.Error(w, fmt.Sprintf("at most %d seconds", profileSecondsMax), http.StatusBadRequest)
		} else if serve := special[strings.TrimPrefix(r.URL.Path, "/debug/pprof/")]; serve != nil {
			serve(w, r)
		} else {
			pprof.Index(w, r)
		}
	}
}

// sampled serves a profile whose sampling is normally off. Sampling is enabled for the duration of
// a timed request, and such requests are serialized.
func sampled(name string, enable func(on bool)) http.HandlerFunc {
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

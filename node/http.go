package node

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"syscall"

	"peregrine/broker/tables/acl"
	"peregrine/internal/allowlist"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/tlsconfig"
	"peregrine/node/console"
	"peregrine/perf"
)

// endpoints are what a process serves over HTTP.
type endpoints struct {
	metrics *perf.Registry
	live    func() error
	ready   func() perf.Readiness
	users   func() *acl.Table // nil without access control; it returns nil during startup
	tls     *tlsconfig.Server

	networks *allowlist.Networks // nil with access control
	proxies  []netip.Prefix      // peregrine.trustedProxies; startHTTP sets it

	console  *console.Console // nil for a name server
	messages perf.Access
	changes  perf.Access
	hold     func(http.HandlerFunc) http.HandlerFunc // see Node.holdBroker; may be nil
}

func (e endpoints) routes() (routes []perf.Route) {
	for _, r := range e.table() {
		// Holding the broker delays a change of role, so two kinds of route do not. A profile takes
		// long and needs no broker. The console's API holds the broker itself, and only while it
		// reads from it.
		if e.hold != nil && r.path != profilesPath && !strings.HasPrefix(r.path, "/api/") {
			r.handler = e.hold(r.handler)
		}
		routes = append(routes, e.guard(r))
	}
	return routes
}

const (
	profilesPath = "/debug/pprof/"
	changesPath  = "/api/changes/{action}" // the only route for POST
)

// table lists all HTTP routes. The first is also served by the Prometheus exporter.
func (e endpoints) table() []route {
	routes := []route{
		{"/metrics", "Get cluster", perf.Anyone, e.metrics.ServeHTTP},
		{"/livez", "open", perf.Anyone, perf.Livez(e.live)},
		{"/readyz", "open", perf.Anyone, perf.Readyz(e.ready)},
		{profilesPath, "super", perf.ThisMachine, perf.Profiles()},
	}
	if e.console == nil {
		return append(routes, route{"/{$}", "Get cluster", perf.Anyone, listPaths})
	}
	return append(routes, []route{
		{"/{$}", console.Need, perf.Anyone, e.console.Page},
		{"/console/{file}", console.Need, perf.Anyone, e.console.Page},
		{"/api/overview", console.Need, perf.Anyone, e.console.Watching(console.Overview)},
		{"/api/topics", console.Need, perf.Anyone, e.console.Listing(console.Topics)},
		{"/api/queues", console.Need, perf.Anyone, e.console.Listing(console.Queues)},
		{"/api/groups", console.Need, perf.Anyone, e.console.Listing(console.Groups)},
		{"/api/subscriptions", console.Need, perf.Anyone, e.console.Listing(console.Subscriptions)},
		{"/api/offsets", console.Need, perf.Anyone, e.console.Listing(console.Offsets)},
		{"/api/connections", console.Need, perf.Anyone, e.console.Listing(console.Connections)},
		{"/api/brokers", "Get cluster", perf.Anyone, e.console.Listing(console.Brokers)},
		{"/api/cluster", "Get cluster", perf.Anyone, e.console.Surveying(console.Cluster)},
		{"/api/settings", console.Need, perf.Anyone, e.console.Listing(console.Settings)},
		{"/api/trend", console.Need, perf.Anyone, e.console.Listing(console.Trend)},
		{"/api/group-settings", console.Need, perf.Anyone, e.console.Listing(console.GroupSettings)},
		{"/api/diagnosis", console.Need, perf.Anyone, e.console.Listing(console.Diagnosis)},
		{"/api/lite-topics", console.Need, perf.Anyone, e.console.Listing(console.LiteTopics)},
		// The handlers below only send Remoting requests with the user's credentials, so the
		// brokers check the permissions for the details.
		{"/api/users", "Get cluster", perf.Anyone, e.console.Searching(console.Users)},
		{"/api/quotas", "Get cluster", perf.Anyone, e.console.Searching(console.Quotas)},
		{"/api/messages", console.Need, e.messages, e.console.Searching(console.Messages)},
		{"/api/history", console.Need, e.messages, e.console.Searching(console.History)},
		{"/api/stack", console.Need, e.messages, e.console.Searching(console.Stack)},
		{"/api/timers", "Get cluster", e.messages, e.console.Searching(console.Timers)},
		{"/api/transactions", "Get cluster", e.messages, e.console.Searching(console.Transactions)},
		{changesPath, console.Need, e.changes, e.console.Change},
	}...)
}

// endpoints returns what a broker serves.
func (n *Node) endpoints() endpoints {
	e := endpoints{metrics: perf.NewRegistry(), live: n.liveness, ready: n.readiness, messages: n.mayReadMessages, tls: n.tls,
		users: n.users(), hold: n.holdBroker, changes: n.mayChange, networks: n.security.Networks}
	n.registerMetrics(e.metrics)
	n.console = n.newConsole()
	e.console = n.console
	return e
}

// mayReadMessages applies peregrine.consoleMessages.
func (n *Node) mayReadMessages(r *http.Request) error {
	switch n.cfg.ConsoleMessages {
	case "all":
		if err := n.checkOwnPage(r); err != nil {
			return fmt.Errorf("messages are %w", err)
		}
		return nil
	case config.Off:
		return errors.New("messages are not served, because peregrine.consoleMessages is off")
	}
	if err := perf.ThisMachine(r); err != nil {
		return fmt.Errorf("messages are %w; use an SSH tunnel, or set peregrine.consoleMessages=all", err)
	}
	return nil
}

// consoleURL returns the address at which a browser on this machine finds the console.
func (n *Node) consoleURL(listening string) string {
	host, port, _ := net.SplitHostPort(listening)
	if ip := net.ParseIP(host); ip.IsUnspecified() {
		host = "127.0.0.1"
	}
	if n.tls.Required() {
		return "https://" + net.JoinHostPort(host, port) + "/"
	}
	return "http://" + net.JoinHostPort(host, port) + "/"
}

func listPaths(w http.ResponseWriter, _ *http.Request) {
	_, _ = io.WriteString(w, "peregrine\n/metrics  /livez  /readyz  /debug/pprof/ (from this machine only)\n")
}

// exporterConnections is the exporter's part of the descriptors for HTTP.
func exporterConnections(cfg *config.Config) int {
	if _, on := cfg.ExporterAddr(); !on {
		return 0
	}
	return budget.Files().HTTP / 2
}

// startHTTP starts the HTTP server. An Apache configuration does not mention its port, so a
// conflict on the default port, as with two brokers on one host, is only a warning.
func (n *Node) startHTTP(e endpoints) (*perf.Server, error) {
	if n.cfg.Authenticates() && e.users == nil {
		panic("BUG: HTTP routes without access control")
	}
	addr, on := n.cfg.HTTPAddr()
	if !on {
		addr = perf.Off
	}
	e.proxies, _ = n.cfg.TrustedProxyPrefixes() // the configuration has been checked
	web, err := perf.Start(perf.Options{Addr: addr, Routes: e.routes(), Connections: budget.Files().HTTP - exporterConnections(n.cfg),
		Hosts: strings.Split(n.cfg.HTTPHosts, ","), TLS: e.tls, Logger: n.logger})
	switch {
	case err == nil:
		return web, nil
	case !errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("cannot listen on the HTTP address %q; --http and peregrine.http expect host:port or off: %w", addr, err)
	case n.explicit("peregrine.http"):
		return nil, fmt.Errorf("the HTTP address %s, for the console and metrics, is already in use; stop the process using it or "+
			"choose another with --http or peregrine.http (port 0 picks a free port, off disables it): %w", addr, syscall.EADDRINUSE)
	}
	n.logger.Warn("default HTTP port is in use; metrics and health checks are off", "addr", addr, "hint", "set --http PORT")
	return perf.Start(perf.Options{Addr: perf.Off})
}

// startExporter opens the port for metricsExporterType=PROM. It is usually public, so it serves
// only the metrics: at /metrics and, like Apache RocketMQ, at /.
func startExporter(cfg *config.Config, e endpoints, logger *slog.Logger) (*perf.Server, error) {
	addr, on := cfg.ExporterAddr()
	if !on {
		return perf.Start(perf.Options{Addr: perf.Off})
	}
	metrics := e.routes()[0]
	root := metrics
	root.Path = "/{$}"
	exporter, err := perf.Start(perf.Options{Addr: addr, Routes: []perf.Route{metrics, root}, Connections: exporterConnections(cfg),
		Hosts: strings.Split(cfg.HTTPHosts, ","), TLS: e.tls, Logger: logger})
	if err != nil {
		return nil, fmt.Errorf("cannot open the Prometheus exporter: %w; change metricsPromExporterHost or metricsPromExporterPort", err)
	}
	logger.Info("serving metrics", "addr", exporter.Addr())
	return exporter, nil
}

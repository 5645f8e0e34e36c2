// Package console is the web console: one embedded page, and the JSON API behind it. Between
// requests it only samples its broker for the charts.
//
// It reads its own broker's part of a list directly. For all else it is a Remoting client with the
// password and the address of its user: for the parts of other nodes, for messages, and for
// changes, which go through package admin. So the brokers apply their policies, quotas and
// audit log as they do for any client.
//
// The page in assets/ is plain JavaScript without a build step. It loads nothing from other hosts,
// and its content security policy makes the browser reject any attempt to turn a string into
// markup. docs/reference/console-api.md describes the API.
//
// The paths and access rules of the handlers are in the process's route table. Where that admits
// every user, the views leave out what the user may not see; see rights.go.
//
// Most of its tests are node/console*_test.go and node/browser_test.go.
package console

import (
	"cmp"
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"peregrine/admin"
	"peregrine/broker"
	"peregrine/broker/monitor"
	"peregrine/broker/replica/replicas"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/uplot"
	"peregrine/perf"
)

//go:embed assets
var assets embed.FS

// Options are the dependencies of a Console. All are required.
type Options struct {
	// HoldBroker keeps the broker from being replaced until release. b is nil while it starts or
	// stops.
	HoldBroker func() (b *broker.Broker, release func())
	// Ready and NameServers are called only while the broker is held or serves a request.
	Ready       func() perf.Readiness
	NameServers func() []string
	// DescribeCluster asks the controllers. It returns the zero value if there are none.
	DescribeCluster func(context.Context) (replicas.Cluster, error)
	// MayChange is the rule of the route of Change. The page shows its error.
	MayChange perf.Access
	Ledgers   *budget.Ledgers // for the charts
	Logger    *slog.Logger
	Version   string
}

// Console has the handlers. They are safe for concurrent use.
type Console struct {
	o       Options
	started time.Time
	history history
	trends  trends
	seen    seenNodes

	listing, surveying, watching, searching, changing workers
	sending                                           *account.Semaphore
}

// workers serve one kind of request, so that a long search or change does not stop the lists.
type workers struct {
	admission *account.Semaphore
	timeout   time.Duration // of each Remoting request
}

// New returns a Console.
func New(o Options) *Console {
	return &Console{o: o, started: time.Now(), sending: account.NewSemaphore(largeMax),
		trends:    trends{memory: o.Ledgers.Open(budget.Charts), bySource: map[monitor.Subscription]*trend{}},
		listing:   workers{account.NewSemaphore(requestsMax), listTimeout},
		surveying: workers{account.NewSemaphore(requestsMax), listTimeout},
		watching:  workers{account.NewSemaphore(requestsMax), listTimeout},
		searching: workers{account.NewSemaphore(requestsMax), commandTimeout},
		changing:  workers{account.NewSemaphore(requestsMax), commandTimeout}}
}

// withBroker calls use, which must not wait for the network: it would hold up a change of role.
func (c *Console) withBroker(use func(*broker.Broker)) error {
	b, release := c.o.HoldBroker()
	defer release()
	if b == nil {
		return failure{http.StatusServiceUnavailable, "the broker is " + c.o.Ready().Reason}
	}
	use(b)
	return nil
}

const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

func secure(w http.ResponseWriter) {
	h := w.Header()
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-store")
}

// Page serves the file named by the path value "file" or, without one, the page itself.
func (c *Console) Page(w http.ResponseWriter, r *http.Request) {
	secure(w)
	switch name := r.PathValue("file"); name {
	case "uplot.js":
		http.ServeContent(w, r, name, time.Time{}, strings.NewReader(uplot.Script))
	case "uplot.css":
		http.ServeContent(w, r, name, time.Time{}, strings.NewReader(uplot.Style))
	case "":
		http.ServeFileFS(w, r, assets, "assets/page.html")
	default:
		http.ServeFileFS(w, r, assets, "assets/"+name)
	}
}

// failure is an error with an HTTP status.
type failure struct {
	status int
	text   string
}

func (f failure) Error() string { return f.text }

func invalid(format string, args ...any) error {
	return failure{http.StatusBadRequest, fmt.Sprintf(format, args...)}
}

func forbidden(format string, args ...any) error {
	return failure{http.StatusForbidden, fmt.Sprintf(format, args...)}
}

func notFound(format string, args ...any) error {
	return failure{http.StatusNotFound, fmt.Sprintf(format, args...)}
}

func statusOf(err error) int {
	f, isOwn := errors.AsType[failure](err)
	switch {
	case isOwn:
		return f.status
	case admin.IsInvalid(err):
		return http.StatusBadRequest
	case admin.IsDenied(err):
		return http.StatusForbidden
	case admin.IsMissing(err):
		return http.StatusNotFound
	}
	return http.StatusUnprocessableEntity
}

// A Query computes the response to a request of the API. The response is sent as JSON.
type Query func(*Request) (any, error)

// Listing returns the handler of a query that reads the tables of the brokers.
func (c *Console) Listing(q Query) http.HandlerFunc { return c.handler(&c.listing, q) }

// Surveying returns the handler of a query that asks the controllers and name servers.
func (c *Console) Surveying(q Query) http.HandlerFunc { return c.handler(&c.surveying, q) }

// Watching returns the handler of the query by which a page tells whether this node responds. That
// query must not wait behind other queries, which are slow while another node does not respond.
func (c *Console) Watching(q Query) http.HandlerFunc { return c.handler(&c.watching, q) }

// Searching returns the handler of a query that may take longer, such as a search for messages.
func (c *Console) Searching(q Query) http.HandlerFunc { return c.handler(&c.searching, q) }

func (c *Console) handler(by *workers, q Query) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { c.serve(w, r, *by, q) }
}

// serve responds with the result of compute as JSON.
func (c *Console) serve(w http.ResponseWriter, r *http.Request, by workers, compute Query) {
	// Clear the write deadline while the result is computed. respond sets a new deadline.
	_ = http.NewResponseController(w).SetWriteDeadline(time.Time{})
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeMax)
	defer cancel()
	body, err := c.encode(r.WithContext(ctx), by, compute)
	c.respond(w, r, body, err)
}

// respond sends body, or {"error": text}. A client that reads slowly holds up only other large
// responses.
func (c *Console) respond(w http.ResponseWriter, r *http.Request, body []byte, err error) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(writeTimeMax))
	if len(body) > largeBytes {
		if release := c.sending.TryAcquire(perf.Account(r)); release != nil {
			defer release()
		} else {
			err = failure{http.StatusServiceUnavailable, "too many large responses are being sent; try again"}
		}
	}
	secure(w)
	w.Header().Set("Content-Type", "application/json")
	if err != nil {
		w.WriteHeader(statusOf(err))
		body, _ = json.Marshal(map[string]string{"error": withoutFlags(err.Error())})
	}
	_, _ = w.Write(append(body, '\n')) // fails only if the client is gone
}

// encode returns the result of compute as JSON.
func (c *Console) encode(r *http.Request, by workers, compute Query) ([]byte, error) {
	release := by.admission.Acquire(perf.Account(r), r.Context().Done())
	if release == nil {
		return nil, failure{http.StatusServiceUnavailable, "the console is busy; try again"}
	}
	defer release()
	req := &Request{Request: r, console: c, query: r.URL.Query()}
	var denial error
	err := c.withBroker(func(b *broker.Broker) { denial = req.open(b, by.timeout) })
	if err = cmp.Or(err, denial); err != nil {
		return nil, err
	}
	defer req.session.Close()
	result, err := compute(req)
	if err = cmp.Or(req.err, err); err != nil {
		return nil, err
	}
	return json.Marshal(result)
}

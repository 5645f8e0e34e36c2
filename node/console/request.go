package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/admin"
	"peregrine/broker"
	"peregrine/broker/monitor"
	"peregrine/internal/output"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// Request is one API request.
type Request struct {
	*http.Request
	console *Console
	query   url.Values
	user    string // "" without access control
	rights  rights
	self    admin.Node
	session *admin.Session

	notes   []string
	failed  []string // the broker names that have not given their part of a list
	leftOut int
	err     error // of the first invalid or forbidden parameter; it replaces the result
}

// open prepares the session. Its connections and the password last only as long as the request.
func (r *Request) open(b *broker.Broker, timeout time.Duration) (err error) {
	r.rights, err = authenticate(b.Access(), r.Request)
	if err != nil {
		return err
	}
	cfg, gateway := b.Monitor().Config(), b.Gateway()
	var credentials wire.Credentials
	// Without access control, any credentials in the request are meant for a reverse proxy, and are
	// not passed on.
	if cfg.Authenticates() {
		credentials.AccessKey, credentials.SecretKey, _ = r.BasicAuth()
	}
	peer, _ := netip.ParseAddrPort(r.RemoteAddr)
	source := netip.AddrPortFrom(peer.Addr().Unmap().WithZone(""), peer.Port())
	r.user = credentials.AccessKey
	r.self = admin.Node{Broker: cfg.BrokerName, ID: -1, Addr: gateway.Addr()}
	r.session = admin.NewSession(admin.SessionOptions{
		Cluster: cfg.BrokerClusterName, Broker: r.query.Get("broker"), NameServers: r.console.o.NameServers(),
		Credentials: credentials, Timeout: timeout, IsTenant: !r.rights.cluster,
		DialBroker: func(ctx context.Context, network sysio.Network, addr string) (net.Conn, error) {
			if err := r.Context().Err(); err != nil && r.Method != http.MethodPost {
				return nil, err // the browser has left, or the time is up
			}
			return gateway.DialBrokerFor(ctx, network, addr, source)
		},
		DialNamesrv: func(ctx context.Context, network sysio.Network, addr string) (net.Conn, error) {
			return gateway.DialNamesrvFor(ctx, network, addr, source)
		},
	})
	return nil
}

// note says what a list lacks.
func (r *Request) note(format string, args ...any) {
	r.notes = append(r.notes, withoutFlags(fmt.Sprintf(format, args...)))
}

// sessionNotes returns the warnings of the session, with control characters escaped.
func (r *Request) sessionNotes() []string {
	notes := r.session.Notes()
	for i, note := range notes {
		notes[i] = withoutFlags(output.Printable(note))
	}
	return notes
}

// allNotes returns the notes of the request and of its session. Only the session knows of a broker
// name that has left the name servers.
func (r *Request) allNotes() []string { return slices.Concat(r.notes, r.sessionNotes()) }

// missingBrokers returns, sorted, the broker names that the list which was gathered lacks.
func (r *Request) missingBrokers() []string {
	var view admin.View
	// Without a warning no broker name is down, and the name servers need not be asked again.
	if len(r.session.Notes()) > 0 {
		view, _ = r.session.NameServerView(r.Context()) // Request.nodes has reported the error
	}
	return slices.Sorted(slices.Values(slices.Concat(r.failed, view.Absent())))
}

// flagAdvice matches a clause, other than the first, that names a flag.
var flagAdvice = regexp.MustCompile(`(; |, or )([^;]* )?(--[a-z]|-n )[^;]*`)

// withoutFlags removes the advice that package admin gives to users of the command line.
func withoutFlags(text string) string { return flagAdvice.ReplaceAllString(text, "") }

// require fails unless the request has the parameters.
func (r *Request) require(names ...string) error {
	for _, name := range names {
		if r.query.Get(name) == "" {
			return invalid("%s is required", name)
		}
	}
	return nil
}

// local is the input of a view.
type local struct {
	console *Console
	query   url.Values
	rights  rights
	broker  *broker.Broker
	view    *monitor.Monitor
	name    string // of the broker
}

func (c *Console) local(b *broker.Broker, query url.Values, user rights) *local {
	return &local{console: c, query: query, rights: user, broker: b, view: b.Monitor(), name: b.Monitor().Config().BrokerName}
}

// number returns a parameter from 0 to most, or otherwise if it is absent or invalid.
func (r *Request) number(name string, otherwise, most int64) int64 {
	text := r.query.Get(name)
	if text == "" {
		return otherwise
	}
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || n < 0 || n > most {
		r.err = cmp.Or(r.err, invalid("%s must be a number from 0 to %d", name, most))
		return otherwise
	}
	return n
}

// matches reports whether one of texts contains the parameter q, ignoring case.
func (l *local) matches(texts ...string) bool {
	q := l.query.Get("q")
	return q == "" || slices.ContainsFunc(texts, func(text string) bool { return contains(text, q) })
}

func contains(text, part string) bool {
	return len(part) <= len(text) && strings.Contains(strings.ToLower(text), strings.ToLower(part))
}

// page is a part of a list.
type page[T any] struct {
	Time    int64    `json:"time"` // epoch ms, for computing rates
	Total   int      `json:"total"`
	Offset  int      `json:"offset"`
	Items   []T      `json:"items"`
	LeftOut int      `json:"leftOut,omitempty"` // subscriptions whose lag is missing because of a limit
	Notes   []string `json:"notes,omitempty"`   // what else is missing
}

// pageOf applies the parameters sort, offset and limit. sort names one of keys and orders by it,
// largest first. Without it, all keeps its order.
func pageOf[T any](r *Request, all []T, keys map[string]func(T) int64) *page[T] {
	if name := r.query.Get("sort"); keys[name] != nil {
		key := keys[name]
		slices.SortStableFunc(all, func(a, b T) int { return cmp.Compare(key(b), key(a)) })
	} else if name != "" {
		r.err = cmp.Or(r.err, invalid("sort must be one of %v", slices.Sorted(maps.Keys(keys))))
	}
	from := min(int(r.number("offset", 0, math.MaxInt32)), len(all))
	to := min(from+int(r.number("limit", itemsDefault, itemsMax)), len(all))
	return &page[T]{Time: time.Now().UnixMilli(), Total: len(all), Offset: from, Items: append([]T{}, all[from:to]...),
		LeftOut: r.leftOut, Notes: r.allNotes()}
}

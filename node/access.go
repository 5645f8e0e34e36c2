package node

import (
	"errors"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"peregrine/broker"
	"peregrine/broker/tables/acl"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/perf"
)

// route is an HTTP route with the permission that it needs if access control is on, as in
// wire.SupportedCode.Need.
type route struct {
	path    string
	need    string
	access  perf.Access // applies in any case
	handler http.HandlerFunc
}

func (r route) method() string {
	if r.path == changesPath {
		return http.MethodPost
	}
	return http.MethodGet
}

// addressesOf returns the client that a PROXY header names, and the address for access control.
// They are netio.Conn's Remote and Source.
func (e endpoints) addressesOf(request *http.Request) (client, source netip.AddrPort) {
	source, _ = netip.ParseAddrPort(request.RemoteAddr)
	client, _ = perf.ProxyHeader(request)
	if !client.IsValid() {
		return source, source
	}
	if slices.ContainsFunc(e.proxies, func(p netip.Prefix) bool { return p.Contains(source.Addr().Unmap()) }) {
		return client, client
	}
	return client, source
}

// guard returns the route with HTTP Basic authentication against the users of the access control.
// Without access control, the route is served only to the trusted networks.
func (e endpoints) guard(r route) perf.Route {
	guarded := perf.Route{Method: r.method(), Path: r.path, Access: r.access, Handler: r.handler, Probe: r.need == "open"}
	if r.need == "open" {
		// The probes are served to any address, because the health checks of a cloud's load
		// balancer may come from public addresses.
		return guarded
	}
	guarded.Access = func(request *http.Request) error {
		client, source := e.addressesOf(request)
		if err := e.networks.Check(e.networks.Stranger(client.Addr(), source.Addr()), r.path); err != nil {
			return err
		}
		if err := r.access(request); err != nil || e.users == nil {
			return err
		}
		users := e.users()
		if users == nil {
			return perf.StatusError{Status: http.StatusServiceUnavailable, Err: errors.New("this node has not loaded its users yet, " +
				"so it cannot check a login")}
		}
		name, password, _ := request.BasicAuth()
		rule := users.Rule(r.method()+" "+r.path, r.path, r.need)
		check := rule.Password
		if r.path == changesPath {
			check = rule.Login
		}
		known, err := check(name, password, source, perf.Account(request))
		if known {
			perf.SetAccount(request, account.User(name))
		} else {
			perf.SetAccount(request, account.Address(source.Addr()))
		}
		switch {
		case err == acl.ErrGuessing:
			return perf.StatusError{Status: http.StatusTooManyRequests, Err: err}
		case err == nil && (known || r.path != changesPath):
			// A change needs a valid login even if a whitelist would admit the request without one.
			return nil
		case known:
			return err
		}
		return perf.StatusError{Status: http.StatusUnauthorized, Err: errors.New("a valid username and password are required")}
	}
	return guarded
}

// users returns a function that gives the HTTP routes the users of the running broker, or nil while
// no broker runs. Without access control, users itself returns nil.
func (n *Node) users() func() *acl.Table {
	if !n.cfg.Authenticates() {
		return nil
	}
	return func() (users *acl.Table) {
		n.withBroker(func(b *broker.Broker) { users = b.Access() })
		return users
	}
}

// startAccess returns the access control of a process without a broker, or nil if it is off. Its
// users are those of the configuration and of plain_acl.yml.
func (n *Node) startAccess(changed func()) (*acl.Table, error) {
	users, err := acl.Open(acl.Options{Config: n.cfg, FS: sysio.OS{}, Logger: n.logger, Peers: n.security.Peers, Changed: changed,
		Now: func() message.Millis { return message.Millis(time.Now().UnixMilli()) }})
	if err != nil {
		return nil, err
	}
	users.Start()
	return users, nil
}

// fixedUsers is Node.users for a process without a broker, whose table of users, the result of
// startAccess, is never replaced. It returns nil without access control.
func fixedUsers(users *acl.Table) func() *acl.Table {
	if users == nil {
		return nil
	}
	return func() *acl.Table { return users }
}

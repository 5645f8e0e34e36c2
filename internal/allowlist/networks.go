package allowlist

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// unrouted are the ranges, besides the private ones, that the internet does not route. Providers,
// container runtimes and Kubernetes networks use them for their own machines.
var unrouted = []netip.Prefix{
	netip.MustParsePrefix("100.64.0.0/10"),
	netip.MustParsePrefix("198.18.0.0/15"),
	netip.MustParsePrefix("240.0.0.0/4"),
}

// isPublic reports whether a machine anywhere on the internet could have this address.
func isPublic(ip netip.Addr) bool {
	ip = ip.Unmap()
	isUnrouted := slices.ContainsFunc(unrouted, func(p netip.Prefix) bool { return p.Contains(ip) })
	return ip.IsGlobalUnicast() && !ip.IsPrivate() && !isUnrouted
}

// localDomains are the endings of names that public DNS cannot have.
var localDomains = []string{".local", ".internal", ".svc", ".localdomain", ".localhost", ".lan", ".home.arpa"}

// nameLookupMax is how long MayBePublic waits for DNS.
const nameLookupMax = 2 * time.Second

// MayBePublic reports whether an advertised HOST or HOST:PORT may be meant for clients on the
// internet. A name that public DNS can have counts whatever it resolves to here, because the name
// of a cloud machine has a private address inside its cloud and a public address elsewhere. Any
// other name counts only if it resolves to a public address, so the call may wait for DNS.
func MayBePublic(ctx context.Context, lookup Lookup, advertised string) bool {
	host, _, err := net.SplitHostPort(advertised)
	if err != nil {
		host = strings.Trim(advertised, "[]")
	}
	if ip, err := netip.ParseAddr(host); err == nil {
		return isPublic(ip)
	}
	name := strings.ToLower(strings.TrimSuffix(host, "."))
	if name == "" || name == "localhost" {
		return false
	}
	isLocal := slices.ContainsFunc(localDomains, func(domain string) bool { return strings.HasSuffix(name, domain) })
	if strings.Contains(name, ".") && !isLocal {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, nameLookupMax)
	defer cancel()
	addrs, _ := lookup(ctx, "ip", host) // a name that does not resolve lets no stranger in
	return slices.ContainsFunc(addrs, isPublic)
}

// Networks decides which peers a server without access control serves: those that are not on the
// internet, and those that the operator has listed. A nil *Networks, which is that of a server with
// access control, trusts every address. It is safe for concurrent use.
type Networks struct {
	Listed []*List
	Logger *slog.Logger

	servesPublic atomic.Bool
}

// Trusts reports whether a peer may send any request.
//
// hot: 0 allocs unless ip is public.
func (n *Networks) Trusts(ip netip.Addr) bool {
	return n == nil || !isPublic(ip) || slices.ContainsFunc(n.Listed, func(l *List) bool { return l.Contains(ip) })
}

// Stranger returns the address by which a connection is judged if it is not trusted, and else the
// zero address, which is trusted. client is what a PROXY header names. source is the peer, or that
// client if the peer is in peregrine.trustedProxies.
//
// The header of a peer that is not trusted counts for nothing. The header of a trusted peer always
// counts, or a load balancer on a private network would let everyone in.
func (n *Networks) Stranger(client, source netip.Addr) netip.Addr {
	switch {
	case !n.Trusts(source):
		return source
	case !n.Trusts(client):
		return client
	}
	return netip.Addr{}
}

// ServesPublic reports whether the peers that are not trusted may still produce and consume.
//
// hot: 0 allocs.
func (n *Networks) ServesPublic() bool { return n == nil || n.servesPublic.Load() }

// SetServesPublic changes the result of ServesPublic, also for the connections that are open.
func (n *Networks) SetServesPublic(serves bool) {
	if n != nil {
		n.servesPublic.Store(serves)
	}
}

// Check returns nil for a trusted peer. For another peer it logs the rejection of a request, and
// returns the error to send. The logger limits the rate and does not block.
func (n *Networks) Check(ip netip.Addr, request string) error {
	if n.Trusts(ip) {
		return nil
	}
	ip = ip.Unmap()
	n.Logger.Warn("refused a peer with a public address", "remote", ip, "request", request,
		"hint", "add the address to peregrine.trustedNetworks, or turn on access control")
	consequence := "is refused"
	if n.ServesPublic() {
		consequence = "may only produce and consume"
	}
	return fmt.Errorf("%s is a public address, which %s because this server has no access control; "+
		"add the address to peregrine.trustedNetworks in the server's configuration, or turn on access control", ip, consequence)
}

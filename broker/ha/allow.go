package ha

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"peregrine/internal/loop"
)

// lookupInterval is the pause between two lookups of a host in an AllowList.
const lookupInterval = time.Second

// AllowList is peregrine.haAllow. It is safe for concurrent use. A nil or empty list allows anyone.
//
// Host names are for containers, which get a new address with each start. They are resolved in the
// background, so that strangers cause no lookups and a failover does not wait for DNS, whose server
// may have been on the machine that failed.
type AllowList struct {
	Prefixes []netip.Prefix
	Hosts    []string

	resolved sync.Map // a host's []netip.Addr
}

// Lookup is net.Resolver.LookupNetIP.
type Lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)

// FollowDNS keeps the addresses of the hosts current until stop is called.
func (a *AllowList) FollowDNS(lookup Lookup, logger *slog.Logger) (stop func()) {
	loops := loop.NewGroup(context.Background())
	for _, host := range a.Hosts {
		loops.Go(func(ctx context.Context) {
			failing := false
			for pause := time.Duration(0); loop.Sleep(ctx, pause); pause = lookupInterval {
				err := a.resolve(ctx, lookup, host)
				if err != nil && !failing && ctx.Err() == nil {
					logger.Warn("cannot resolve a host of peregrine.haAllow; retrying", "host", host, "err", err)
				}
				failing = err != nil
			}
		})
	}
	return loops.Stop
}

func (a *AllowList) resolve(ctx context.Context, lookup Lookup, host string) error {
	addrs, err := lookup(ctx, "ip", host)
	if err == nil {
		a.resolved.Store(host, addrs)
	} else if answer, ok := errors.AsType[*net.DNSError](err); ok && answer.IsNotFound {
		// Unlike an outage of DNS, this means that the address may soon belong to someone else.
		a.resolved.Delete(host)
	}
	return err
}

func (a *AllowList) allows(ip netip.Addr) bool {
	if a == nil || len(a.Prefixes)+len(a.Hosts) == 0 {
		return true
	}
	// A listener on all addresses reports an IPv4 peer in IPv6 form, which no IPv4 prefix contains.
	ip = ip.Unmap().WithZone("")
	for _, addrs := range a.resolved.Range {
		if slices.ContainsFunc(addrs.([]netip.Addr), func(addr netip.Addr) bool { return addr.Unmap().WithZone("") == ip }) {
			return true
		}
	}
	return slices.ContainsFunc(a.Prefixes, func(p netip.Prefix) bool { return p.Contains(ip) })
}

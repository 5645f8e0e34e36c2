package allowlist

import (
	"context"
	"net"
	"net/netip"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestNetworksTrustOnlyPrivateAndListedAddresses(t *testing.T) {
	listed := &List{Prefixes: []netip.Prefix{netip.MustParsePrefix("198.51.100.0/28"), netip.MustParsePrefix("2001:db8:1::/48")}}
	networks := &Networks{Listed: []*List{listed}}
	for addr, want := range map[string]bool{
		"127.0.0.1": true, "::1": true, "10.1.2.3": true, "172.16.0.1": true, "172.31.255.255": true, "192.168.0.1": true,
		"169.254.1.1": true, "fe80::1%eth0": true, "fd00::1": true, "100.64.0.0": true, "100.127.255.255": true, "198.19.0.1": true,
		"240.0.0.1": true, "::ffff:10.0.0.1": true, "::ffff:100.64.0.1": true,
		"198.51.100.15": true, "::ffff:198.51.100.15": true, "2001:db8:1::7": true,

		"198.51.100.16": false, "203.0.113.1": false, "::ffff:203.0.113.1": false, "172.32.0.1": false, "100.63.255.255": false,
		"100.128.0.0": false, "11.0.0.1": false, "2001:db8:2::7": false, "64:ff9b::a00:1": false, "2002:a00:1::": false,
	} {
		testutil.Equal(t, "trust in "+addr, networks.Trusts(netip.MustParseAddr(addr)), want)
	}
}

func TestAdvertisedAddressesThatMayBePublic(t *testing.T) {
	lookup := func(_ context.Context, _, host string) ([]netip.Addr, error) {
		switch {
		case strings.HasPrefix(host, "public"):
			return []netip.Addr{netip.MustParseAddr("10.0.0.5"), netip.MustParseAddr("2001:db8::1")}, nil
		case strings.HasPrefix(host, "unknown"):
			return nil, &net.DNSError{IsNotFound: true}
		}
		return []netip.Addr{netip.MustParseAddr("10.0.0.5")}, nil
	}
	for addr, want := range map[string]bool{
		"203.0.113.1": true, "203.0.113.1:10911": true, "[2001:db8::1]:10911": true, "[2001:db8::1]": true, "2001:db8::1": true,
		"mq.example.com": true, "unknown.example.com": true, "mq.internal.example.com": true, "public0:8081": true, "public.local": true,

		"": false, "localhost": false, "LOCALHOST:10911": false, "127.0.0.1": false, "10.0.0.5:10911": false, "[fd00::1]:1": false,
		"0.0.0.0": false, "mq0:8081": false, "unknown": false, "mq0.local": false, "ip-10-0-0-5.ec2.Internal.": false,
		"mq-0.mq.prod.svc:10911": false, "mq-0.mq.prod.svc.cluster.local": false,
	} {
		testutil.Equal(t, "whether "+addr+" may be public", MayBePublic(t.Context(), lookup, addr), want)
	}
}

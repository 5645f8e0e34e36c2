package acl

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// addressList is a white list of plain_acl.yml.
type addressList []addressRange

// addressRange is an inclusive range of addresses of one family.
type addressRange struct{ first, last netip.Addr }

// hot: 0 allocs.
func (l addressList) contains(addr netip.Addr) bool {
	if len(l) == 0 {
		return false
	}
	addr = addr.Unmap().WithZone("")
	return slices.ContainsFunc(l, func(r addressRange) bool { return r.first.Compare(addr) <= 0 && addr.Compare(r.last) <= 0 })
}

// parseAddresses parses the patterns of RemoteAddressStrategyFactory in Apache RocketMQ 4.9: "*",
// "a,b", "10.0.0.{1,2}", "10.0.*.*" and "10.0.1-5.*", and the same for IPv6.
func parseAddresses(text string) (list addressList, err error) {
	text = strings.TrimSpace(text)
	items := strings.Split(text, ",")
	if start, choices, ok := strings.Cut(text, "{"); ok && strings.HasSuffix(choices, "}") {
		items = strings.Split(strings.TrimSuffix(choices, "}"), ",")
		for i := range items {
			items[i] = start + strings.TrimSpace(items[i])
		}
	}
	for _, item := range items {
		switch item = strings.TrimSpace(item); item {
		case "":
		case "*", "*.*.*.*", "*:*:*:*:*:*:*:*":
			list = append(list, addressRange{netip.IPv4Unspecified(), netip.MustParseAddr(strings.Repeat("ffff:", 7) + "ffff")})
		default:
			r, ok := parseRange(item)
			if !ok {
				return nil, fmt.Errorf("address %s: expected a form like 10.0.0.1, 10.0.*.*, 10.0.0.1-9 or 10.0.0.{1,2}", quote(text))
			}
			list = append(list, r)
		}
	}
	return list, nil
}

// parseRange parses an address in which one part may be a range or *, and the later ones *.
func parseRange(text string) (r addressRange, ok bool) {
	separator, most := ".", "255"
	if strings.Contains(text, ":") {
		separator, most = ":", "ffff"
	}
	first := strings.Split(text, separator)
	last, varies := slices.Clone(first), false
	for i, part := range first {
		low, high, isRange := strings.Cut(part, "-")
		switch {
		case part == "*":
			first[i] = "0"
			last[i] = most
			varies = true
		case varies:
			return r, false
		case isRange:
			first[i] = low
			last[i] = high
			varies = true
		}
	}
	r.first, _ = netip.ParseAddr(strings.Join(first, separator))
	r.last, _ = netip.ParseAddr(strings.Join(last, separator))
	r.first = r.first.Unmap()
	r.last = r.last.Unmap()
	return r, r.first.IsValid() && r.first.BitLen() == r.last.BitLen() && r.first.Compare(r.last) <= 0
}

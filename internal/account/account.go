// Package account names the principals that share a broker, and divides a limit among them.
//
// Connections and groups cost nothing to create, so a share for each of those is no limit.
// Whatever a request holds is therefore charged to its user, or before authentication to its
// address. Shares divides any limit among accounts, Ranking their connections, and Queue the time
// of workers. Package budget applies Shares to memory.
package account

import (
	"net/netip"
	"unique"
)

// ID names a principal. It is comparable, and as cheap to copy and hash as a pointer.
//
// The zero value is None.
type ID struct{ handle unique.Handle[identity] }

// RouteAttribute is an attribute that a topic has only in a registration with a name server. Its
// value is the same for all topics of one account.
const RouteAttribute = "peregrine.account"

type identity struct {
	kind kind
	name string
}

type kind uint8

const (
	kindNone kind = iota
	kindUser
	kindAddress
	kindCluster
)

var (
	// None is every client of a broker without access control, and owns what no tenant has created.
	// Only the limit itself applies to it.
	None ID
	// Cluster is the other nodes. It may use the part of a limit that tenants must leave free, and
	// is evicted last.
	Cluster = ID{unique.Make(identity{kindCluster, "the cluster"})}
	// Strangers is all addresses together; see ID.Class.
	Strangers = ID{unique.Make(identity{kindAddress, "*"})}
)

// User returns the account of a user, or None for an empty name. It may allocate.
func User(name string) ID {
	if name == "" {
		return None
	}
	return ID{unique.Make(identity{kindUser, name})}
}

// Address returns the account of a peer that has not authenticated. An IPv6 host chooses its own
// last 64 bits, so those do not count. It allocates.
func Address(addr netip.Addr) ID {
	addr = addr.Unmap().WithZone("")
	name := addr.String()
	if addr.Is6() {
		name = netip.PrefixFrom(addr, 64).Masked().String()
	}
	return ID{unique.Make(identity{kindAddress, name})}
}

func (id ID) identity() identity {
	if id == None {
		return identity{kindNone, "all clients"}
	}
	return id.handle.Value()
}

// IsAddress reports whether id is a peer that has not authenticated.
func (id ID) IsAddress() bool { return id.identity().kind == kindAddress }

// Class returns Strangers for an address, and otherwise id. A peer may have any number of
// addresses, so they compete with the users as one.
func (id ID) Class() ID {
	if id.IsAddress() {
		return Strangers
	}
	return id
}

// IsTenant reports whether id is a user or an address, and so gets only a share of each limit.
func (id ID) IsTenant() bool { return id != None && id != Cluster }

// Username returns the argument of User, or "" if id is not a user.
func (id ID) Username() string {
	if who := id.identity(); who.kind == kindUser {
		return who.name
	}
	return ""
}

// String describes id for a log line or an error, as in "user billing" or "address 10.0.0.7".
func (id ID) String() string {
	who := id.identity()
	switch who.kind {
	case kindUser:
		return "user " + who.name
	case kindAddress:
		return "address " + who.name
	}
	return who.name
}

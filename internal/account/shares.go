package account

// Shares records how much of one limit each account holds, in any unit. Only Limit needs to be
// set. It has no lock, since the table or queue that it belongs to has one.
type Shares struct {
	Limit int64
	// Generous lets one user hold seven eighths of the limit instead of half. It is for what stays,
	// and for a limit that the operator has set: many brokers have one user for all applications.
	Generous bool
	// Undivided lets one user hold the whole limit. Peers without credentials still get only a
	// share.
	Undivided bool

	used      int64
	tenants   int64        // the sum over held
	addresses int64        // the part of used that peers without credentials hold
	held      map[ID]int64 // of tenants only; it has no zeros
}

// Room returns how much more id may take. It is negative if id holds more than its share.
//
// A tenant may hold as much as remains free afterwards. So one alone gets half, the next a
// quarter, and there is always room for a newcomer. With Generous, a user may hold seven times what
// remains free. Addresses are cheap, so all of them together are held to the first rule, and each
// gets half of that.
//
// hot: 0 allocs.
func (s *Shares) Room(id ID) int64 {
	free := s.Limit - s.used
	switch {
	case !id.IsTenant():
		return free
	case id.IsAddress():
		return min((free-2*s.held[id])/3, s.RoomOfAddresses())
	case s.Undivided:
		return free
	case s.Generous:
		return (7*free - s.held[id] + 7) / 8 // rounded up, so that a limit of 100 gives 88
	}
	return (free - s.held[id]) / 2
}

// RoomOfAddresses returns how much more all addresses together may take.
func (s *Shares) RoomOfAddresses() int64 { return (s.Limit - s.used - s.addresses) / 2 }

// Fits reports whether id has Room for n more.
func (s *Shares) Fits(id ID, n int64) bool { return n <= 0 || n <= s.Room(id) }

// Allows is Fits, except that a user who holds nothing may take one item of any size that the limit
// has room for.
//
// hot: 0 allocs.
func (s *Shares) Allows(id ID, n int64) bool {
	isFirst := !id.IsAddress() && s.held[id] == 0
	return n <= s.Room(id) || (isFirst && s.used+n <= s.Limit)
}

// Take adds n to id if Allows it, and reports whether it did.
//
// hot: 0 allocs once the map has grown.
func (s *Shares) Take(id ID, n int64) bool {
	if !s.Allows(id, n) {
		return false
	}
	s.Add(id, n)
	return true
}

// Add changes what id holds by n, whatever the limit. A negative n gives back.
//
// hot: 0 allocs once the map has grown.
func (s *Shares) Add(id ID, n int64) {
	s.used += n
	if !id.IsTenant() {
		return
	}
	s.tenants += n
	if id.IsAddress() {
		s.addresses += n
	}
	held := s.held[id] + n
	if held == 0 {
		delete(s.held, id)
		return
	}
	if s.held == nil {
		s.held = map[ID]int64{}
	}
	s.held[id] = held
}

// Used returns what all accounts hold together.
func (s *Shares) Used() int64 { return s.used }

// Held returns what a tenant holds. It is 0 for None and Cluster.
func (s *Shares) Held(id ID) int64 { return s.held[id] }

// Of is Held, except that None and Cluster each get what both hold together.
func (s *Shares) Of(id ID) int64 {
	if !id.IsTenant() {
		return s.used - s.tenants
	}
	return s.held[id]
}

// All iterates over None and the tenants, with the result of Of. They may give back meanwhile.
func (s *Shares) All(yield func(ID, int64) bool) {
	for id, n := range s.held {
		if !yield(id, n) {
			return
		}
	}
	yield(None, s.Of(None))
}

// Largest returns the tenant that must give way when the limit is exceeded, or None if no tenant
// holds anything. All addresses count as one against the users, so that a stranger gains nothing
// by using many. It takes time in proportion to the number of holders.
func (s *Shares) Largest() ID {
	var user, address ID
	for id := range s.held {
		if id.IsAddress() {
			address = s.larger(address, id)
		} else {
			user = s.larger(user, id)
		}
	}
	if s.addresses >= s.held[user] {
		return address
	}
	return user
}

// larger breaks ties by name, so that a simulated run does not depend on the order of a map.
func (s *Shares) larger(a, b ID) ID {
	if s.held[a] > s.held[b] || (s.held[a] == s.held[b] && a.identity().name < b.identity().name) {
		return a
	}
	return b
}

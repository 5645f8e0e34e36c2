package budget

import (
	"net/netip"
	"testing"

	"peregrine/internal/account"
)

func TestGreedyConnectionsLeaveRoomForOthers(t *testing.T) {
	const limit = 64 << 20
	address := func(i int) account.ID { return account.Address(netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)})) }
	for name, c := range map[string]struct {
		conns  int
		greedy func(int) account.ID
		modest account.ID
		needs  int64
	}{
		"no access control": {500, func(int) account.ID { return account.None }, account.None, smallHoldingBytes},
		"another user":      {20_000, func(int) account.ID { return account.User("a") }, account.User("b"), 4 << 20},
		"another address":   {20_000, func(int) account.ID { return address(0) }, address(1), 1 << 20},
		"many addresses":    {20_000, address, account.User("b"), 4 << 20},
	} {
		shared := Limited(limit).Open(AwaitingMaster)
		for i := range c.conns {
			greedy, id := Holding{Pool: shared}, c.greedy(i)
			for bytes := int64(32 << 20); bytes > 0; bytes /= 2 {
				greedy.Take(id, bytes)
			}
			if i == 0 && !id.IsAddress() && greedy.Used() != limit/2 {
				t.Errorf("%s: the first connection has got %d bytes", name, greedy.Used())
			}
		}
		if modest := (Holding{Pool: shared}); !modest.Take(c.modest, c.needs) {
			t.Errorf("%s: %d bytes are left", name, limit-shared.Used())
		}
	}
}

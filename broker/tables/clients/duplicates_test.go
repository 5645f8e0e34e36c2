package clients

import (
	"log/slog"
	"net/netip"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestDuplicatesAreNeitherReconnectionsNorForwardedCopies(t *testing.T) {
	here, there := netip.MustParseAddrPort("10.0.0.1:1"), netip.MustParseAddrPort("10.0.0.2:1")
	first, second := Client{Conn: 1, Remote: here}, Client{Conn: 2, Remote: here}
	copied, distant := Client{Conn: 3, Remote: here, Forwarded: true}, Client{Conn: 4, Remote: there, Forwarded: true}
	for name, c := range map[string]struct {
		heartbeats []Client
		want       bool
	}{
		"a reconnection":            {[]Client{first, first, second, second}, false},
		"one client of two nodes":   {[]Client{first, copied, first, copied}, false},
		"two processes of one host": {[]Client{first, second, first, copied}, true},
		"two hosts behind a slave":  {[]Client{copied, distant, copied}, true},
	} {
		r := NewRegistry(Options{Logger: slog.New(slog.DiscardHandler)})
		for i, client := range c.heartbeats {
			client.ID = "app"
			client.LastSeen = message.Millis(i)
			r.Heartbeat(&Heartbeat{Client: client, Consumers: []wire.ConsumerData{{GroupName: "G"}}})
		}
		members, _ := r.Members("G")
		testutil.Equal(t, "duplicates after "+name, members[0].Duplicates != nil, c.want)
	}
}

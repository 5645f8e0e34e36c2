package commands

import (
	"net/netip"
	"strings"
	"testing"

	"peregrine/admin/admintest"
	"peregrine/internal/message"
	"peregrine/wire"
)

func TestAnOffsetIDOutlivesAChangeOfThePort(t *testing.T) {
	host := message.HostOf(netip.MustParseAddrPort("10.0.0.1:1"))
	r := message.Record{Topic: []byte("T"), Body: []byte("the body"), BornHost: host, StoreHost: host}
	stored := make([]byte, r.Size())
	r.EncodeTo(stored)
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestViewMessageByID: {Body: stored}})
	var stdout strings.Builder
	stderr, _ := execute("message id T "+string(host.AppendMsgID(nil, 0))+flagsFor(s), "", &stdout)
	if !strings.Contains(stdout.String(), "the body") {
		t.Error(stderr)
	}
}

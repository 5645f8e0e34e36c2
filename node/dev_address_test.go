package node

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"testing"
)

func TestAContainerTellsNeighboursFromPublishedPorts(t *testing.T) {
	gateway := binary.NativeEndian.Uint32([]byte{172, 17, 0, 1})
	routes := fmt.Sprintf("Iface\tDestination\tGateway\neth0\t00000000\t%08X\neth0\t000011AC\t00000000\n", gateway)
	network := containerNetwork{gateways: parseGateways(routes),
		own: []netip.Prefix{netip.MustParsePrefix("172.17.0.2/16"), netip.MustParsePrefix("10.1.0.7/24")}}
	for client, want := range map[string]string{
		"127.0.0.1": "127.0.0.1", "::1": "127.0.0.1", "172.17.0.3": "172.17.0.2", "::ffff:10.1.0.8": "10.1.0.7",
		"172.17.0.1": "", "172.17.0.2": "", "192.168.65.1": "",
	} {
		wanted, _ := netip.ParseAddr(want)
		if got := network.reachedAt(netip.MustParseAddr(client)); got != wanted {
			t.Errorf("%s has reached %s, want %q", client, got, want)
		}
	}
}

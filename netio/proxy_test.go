package netio

import (
	"bytes"
	"net/netip"
	"slices"
	"strings"
	"testing"
)

const proxyV2Signature = "\r\n\r\n\x00\r\nQUIT\n"

const proxyV2IPv4 = "\xc0\x00\x02\x09\xc0\x00\x02\x01\x00\x07\x00\x08"

// proxyHeaders maps a header to the client that it names, "peer" or "closed".
var proxyHeaders = map[string]string{
	"":                                           "peer",
	"PROXY TCP4 192.0.2.9 192.0.2.1 7 8\r\n":     "192.0.2.9:7",
	"PROXY TCP6 2001:db8::9 ::1 7 8\r\n":         "[2001:db8::9]:7",
	"PROXY UNKNOWN\r\n":                          "peer",
	"PROXY UNKNOWN\r\nPROXY UNKNOWN\r\n":         "closed",
	"PROXY TCP4 ::1 ::1 7 8\r\n":                 "closed",
	"PROXY TCP4 192.0.2.9 192.0.2.1 65536 8\r\n": "closed",
	"PROXY " + strings.Repeat("x", 200):          "closed",

	proxyV2Signature + "\x21\x11\x00\x0c" + proxyV2IPv4:                            "192.0.2.9:7",
	proxyV2Signature + "\x21\x11\x01\x0c" + proxyV2IPv4 + strings.Repeat("x", 256): "192.0.2.9:7",
	proxyV2Signature + "\x21\x21\x00\x24\x20\x01" + strings.Repeat("\x00", 34):     "[2001::]:0",
	proxyV2Signature + "\x20\x00\x00\x00":                                          "peer",
	proxyV2Signature + "\x21\x21\x00\x0c" + proxyV2IPv4:                            "closed",
	proxyV2Signature + "\x31\x11\x00\x0c" + proxyV2IPv4:                            "closed",
}

var proxyPeer = netip.MustParseAddrPort("198.51.100.1:1")

// feed delivers data from proxyPeer in reads of the given size, and returns the echo.
func feed(t *testing.T, data []byte, size int, trusted string) (*Conn, []byte) {
	l, c, gc := bareLoop(t, &scripted{})
	l.srv.opts.TrustedProxies = []netip.Prefix{netip.MustParsePrefix(trusted)}
	c.Remote, c.Source = proxyPeer, proxyPeer
	for read := range slices.Chunk(data, size) {
		if !c.Closed() {
			l.receive(c, read)
			l.flush()
		}
	}
	return c, gc.out
}

func TestProxyHeaders(t *testing.T) {
	frame := appendFrame(nil, frameOf(1, 200))
	for header, want := range proxyHeaders {
		c, echo := feed(t, append([]byte(header), frame...), 1000, "198.51.100.0/24")
		got := strings.Replace(c.Remote.String(), proxyPeer.String(), "peer", 1)
		if c.reason == ErrProxyProtocol {
			got = "closed"
		}
		if got != want || c.Source != c.Remote || bytes.Equal(echo, frame) == c.Closed() {
			t.Errorf("%q: %s, want %s; source %v, %d bytes echoed", header, got, want, c.Source, len(echo))
		}
	}
}

// Read boundaries do not matter, and an untrusted peer cannot change its Source.
func FuzzProxyHeader(f *testing.F) {
	for header := range proxyHeaders {
		f.Add(appendFrame([]byte(header), frameOf(1, 8)), uint8(0))
		f.Add(appendFrame([]byte(header), frameOf(1, 8)), uint8(12))
	}
	f.Fuzz(func(t *testing.T, data []byte, size uint8) {
		whole, want := feed(t, data, len(data)+1, "192.0.2.0/24")
		c, got := feed(t, data, int(size)+1, "192.0.2.0/24")
		if !bytes.Equal(got, want) || c.Remote != whole.Remote || c.Closed() != whole.Closed() || c.Source != proxyPeer {
			t.Fatalf("in pieces: %+v, whole: %+v", c, whole)
		}
	})
}

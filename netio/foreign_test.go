package netio

import (
	"strings"
	"testing"
)

var foreign = []struct {
	name, bytes string
	want        *Reason
	wantText    string
}{
	{"HTTP/2 preface", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", ErrHTTP2, "gRPC"},
	{"GET", "GET / HTTP/1.1\r\nHost: x\r\n\r\n", ErrHTTP, "HTTP request"},
	{"POST", "POST /x HTTP/1.1\r\n", ErrHTTP, "HTTP request"},
	{"HEAD", "HEAD / HTTP/1.1\r\n", ErrHTTP, "HTTP request"},
	{"PUT", "PUT / HTTP/1.1\r\n", ErrHTTP, "HTTP request"},
	{"OPTIONS", "OPTIONS / HTTP/1.1\r\n", ErrHTTP, "HTTP request"},
	{"CONNECT", "CONNECT x:1 HTTP/1.1\r\n", ErrHTTP, "HTTP request"},
	{"TLS ClientHello", "\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", ErrTLS, "TLS"},
	{"invalid PROXY header", "PROXY TCP4 192.0.2 192.0.2.2 1 2\r\n", ErrProxyProtocol, "PROXY"},
	{"noise", "\xde\xad\xbe\xef", ErrFrameLength, "frame length"},
}

func TestForeignProtocolsAreNamed(t *testing.T) {
	for _, f := range foreign {
		t.Run(f.name, func(t *testing.T) {
			s := startServer(t, &scripted{}, nil)
			for _, whole := range []bool{true, false} {
				c := dial(t, s.addr)
				if whole {
					c.send([]byte(f.bytes))
				} else {
					for i := range len(f.bytes) {
						if _, err := c.Write([]byte{f.bytes[i]}); err != nil {
							break // already rejected
						}
					}
				}
				c.expectClosedOrReset()
			}
			if got := s.Stats().Closed[f.want.Label()]; got != 2 {
				t.Errorf("counted %v", s.Stats().Closed)
			}
			if log := s.log.String(); !strings.Contains(log, f.wantText) || strings.Count(log, "\n") != 1 {
				t.Errorf("want one line containing %q, got:\n%s", f.wantText, log)
			}
		})
	}
}

package tlsconfig_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"testing"
	"testing/synctest"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
)

// connFrom is a connection from 10.0.0.host.
type connFrom struct {
	net.Conn
	host byte
}

func (c connFrom) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, c.host), Port: 1} }

func TestAFloodOfHandshakesLeavesRoomForNodesAndOtherAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, peers := tlstest.Node(t, tlstest.ClusterSecret)
		start := func(ctx context.Context, host byte, config *tls.Config) <-chan error {
			client, server := net.Pipe()
			result := make(chan error, 1)
			go func() { _, _ = io.Copy(io.Discard, tls.Client(client, config)) }()
			go func() {
				defer server.Close()
				_, err := s.Handshake(ctx, connFrom{server, host})
				result <- err
			}()
			synctest.Wait()
			return result
		}
		client := &tls.Config{InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12}
		release := s.OccupyCPUs()
		flood, endFlood := context.WithCancel(t.Context())
		for range tlsconfig.HandshakesMax {
			start(flood, 1, client)
		}
		expect(t, "one more", fmt.Sprint(<-start(flood, 1, client)), "already running")
		node, err := peers.ClientConfig()
		testutil.Must(t, err)
		testutil.Must(t, <-start(t.Context(), 1, node))
		other := start(t.Context(), 2, client)
		endFlood()
		release()
		testutil.Must(t, <-other)
	})
}

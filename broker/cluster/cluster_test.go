package cluster

import (
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

// nameServer answers every request with a route that lists the broker name, unless it is down.
func nameServer(t *testing.T, name string, down *atomic.Bool) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			socket, err := listener.Accept()
			if err != nil {
				return
			}
			go func() {
				defer socket.Close()
				conn := client.NewConn(socket, wire.EncodingJSON)
				for {
					request, err := conn.ReadCommand(time.Minute)
					if err != nil || down.Load() {
						return
					}
					socket.Write(wire.AppendReply(nil, wire.EncodingJSON, request.Opaque,
						&wire.Reply{Body: fmt.Appendf(nil, `{"queueDatas":[{"brokerName":%q}]}`, name)}))
				}
			}()
		}
	}()
	return listener.Addr().String()
}

// The embedded name server comes last and may know only its own broker.
func TestReturnsToThePreferredNameServer(t *testing.T) {
	var down atomic.Bool
	preferred, last := nameServer(t, "all", &down), nameServer(t, "own", new(atomic.Bool))
	c := New(func() []string { return []string{preferred, last} }, client.Security{})
	expect := func(want string) {
		t.Helper()
		if route, err := c.Route("T"); err != nil || route.QueueDatas[0].BrokerName != want {
			t.Fatalf("got %v, %v; want %s", route, err, want)
		}
	}
	down.Store(true)
	expect("own")
	down.Store(false)
	expect("own")
	c.noteFailure(preferred, time.Now().Add(-avoidFor))
	expect("all")
	c.Close()
	if _, err := c.Route("T"); err == nil {
		t.Error("a request succeeded after Close")
	}
}

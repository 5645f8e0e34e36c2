//go:build full

package embedded

import (
	"net"
	"net/url"
	"sync"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestCloseWithClientsConnected(t *testing.T) {
	defer checkLeaks(t)()
	b := ForTest(t, Options{Topics: []Topic{{Name: "busy"}, {Name: "idle"}}})
	console, err := url.Parse(b.ConsoleURL())
	testutil.Must(t, err)
	for _, addr := range []string{b.Addr(), b.NameServer(), b.Endpoint(), console.Host} {
		silent, err := net.Dial("tcp", addr)
		testutil.Must(t, err)
		defer silent.Close()
	}

	send := client.Send(&wire.SendMessageHeader{ProducerGroup: []byte("p"), Topic: []byte("busy"), DefaultTopic: []byte("TBW102")},
		[]byte("x"))
	pull := client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte("g"), Topic: []byte("idle"), MaxMsgNums: 1,
		SysFlag: wire.PullSysFlagSubscription | wire.PullSysFlagSuspend, Subscription: []byte("*"), SuspendTimeoutMillis: 30_000})
	var clients sync.WaitGroup
	for _, request := range []client.Request{pull, send} {
		conn, err := client.Dial(b.Addr(), wire.EncodingJSON, time.Minute)
		testutil.Must(t, err)
		clients.Go(func() {
			defer conn.Close()
			for err == nil {
				_, err = conn.Do(request, time.Minute)
			}
		})
	}
	expect(t, b, "consume busy --follow --from beginning --count 1", "broker-a")
	testutil.Must(t, b.Close())
	clients.Wait()
}

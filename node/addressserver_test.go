package node

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// listsBroker reports whether the name server of s knows a broker name.
func (s *testServer) listsBroker(name string) bool {
	conn, err := client.Security{}.Dial(context.Background(), s.nameServer, wire.EncodingJSON)
	s.check(err)
	c := client.New(conn, client.Options{})
	defer c.Close()
	response, err := c.Call(context.Background(), wire.RequestGetBrokerClusterInfo, nil, nil)
	s.check(err)
	return strings.Contains(string(response.Body), name)
}

func TestBrokerFollowsItsAddressServer(t *testing.T) {
	first, second := startServer(t), startServer(t)
	var page atomic.Value
	var requests atomic.Int64
	page.Store("")
	addresses := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/rocketmq/east" {
			_, _ = io.WriteString(w, page.Load().(string))
			requests.Add(1)
		}
	}))
	defer addresses.Close()
	serve := func(text string) {
		page.Store(text)
		before := requests.Load()
		testutil.Eventually(t, "the broker has read it twice", func() bool { return requests.Load() > before+3 })
	}

	s := startServer(t, "brokerName=follower", "fetchNamesrvAddrByAddressServer=true", "fetchNamesrvAddrInterval=100",
		"rmqAddressServerDomain="+addresses.Listener.Addr().String(), "rmqAddressServerSubGroup=east")
	serve(first.nameServer + "\r\n")
	testutil.Eventually(t, "the first registration", func() bool { return first.listsBroker("follower") })

	warnings := s.log.Count("gives no name servers")
	serve("<html>Bad gateway</html>")
	if got := s.log.Count("gives no name servers") - warnings; got != 1 || !first.listsBroker("follower") {
		t.Errorf("%d warnings, or the registration has ended: %s", got, s.log.String())
	}

	serve(second.nameServer)
	testutil.Eventually(t, "the move", func() bool { return second.listsBroker("follower") && !first.listsBroker("follower") })
}

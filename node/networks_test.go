package node

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// These tests stand in for a load balancer on loopback, whose PROXY header names a public client.
// interop/cluster has the tests with peers in other network namespaces.

const (
	publicV4   = "203.0.113.7"
	publicV6   = "2001:db8::7"
	trustedKey = "peregrine.trustedNetworks"
)

// dialFor connects to addr on behalf of a client at source.
func (s *testServer) dialFor(source, addr string) net.Conn {
	s.t.Helper()
	socket, err := net.Dial("tcp", addr)
	s.check(err)
	s.t.Cleanup(func() { socket.Close() })
	header := "PROXY TCP4 %s 127.0.0.1 4000 80\r\n"
	if strings.Contains(source, ":") {
		header = "PROXY TCP6 %s ::1 4000 80\r\n"
	}
	_, err = fmt.Fprintf(socket, header, source)
	s.check(err)
	return socket
}

// refuses reports whether the server at addr refuses a request because of the client's address.
func (s *testServer) refuses(source, addr string, r client.Request) bool {
	s.t.Helper()
	socket := s.dialFor(source, addr)
	defer socket.Close()
	response, err := client.NewConn(socket, wire.EncodingJSON).Do(r, time.Minute)
	s.check(err)
	remark := string(response.Remark)
	return wire.ResponseCode(response.Code) == wire.ResponseNoPermission && strings.Contains(remark, source) &&
		strings.Contains(remark, trustedKey)
}

// refusesGRPC is refuses for a heartbeat of gRPC.
func (s *testServer) refusesGRPC(source, addr string) bool {
	s.t.Helper()
	socket := s.dialFor(source, addr)
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return socket, nil }))
	s.check(err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "x-mq-client-id", "id", "x-mq-language", "JAVA")
	_, err = pb.NewMessagingServiceClient(conn).Heartbeat(ctx, &pb.HeartbeatRequest{ClientType: pb.ClientType_PRODUCER})
	if err != nil && !strings.Contains(err.Error(), trustedKey) {
		s.t.Fatal(err)
	}
	return err != nil
}

var routeRequest = client.Request{Code: wire.RequestGetRouteInfoByTopic, Header: wire.GetRouteInfoRequestHeader{Topic: "TBW102"}}

func TestPublicPeerGetsOnlyWhatTheAdvertisedAddressOffers(t *testing.T) {
	lookups := []string{"GET_BROKER_CLUSTER_INFO", "GET_TOPIC_STATS_INFO", "GET_SUBSCRIPTIONGROUP_CONFIG"}
	for _, tt := range []struct {
		setting       string
		servesClients bool
	}{
		{"brokerIP1=127.0.0.1", false}, {"remotingAccessAddr=10.0.0.5", false},
		{"remotingAccessAddr=198.51.100.1", true}, {"peregrine.grpcAdvertise=mq.example:8081", true},
	} {
		l, port := listenAnywhere(t)
		l.Close()
		s := startServer(t, "remotingListenPort="+port, tt.setting)
		grpcAddr := s.printed(&s.log, `"serving gRPC" addr=(\S+)`)
		for _, source := range []string{publicV4, publicV6} {
			for _, row := range wire.SupportedCodes() {
				isForClients := row.Has(wire.ForClients) || slices.Contains(lookups, row.Name)
				want := !tt.servesClients || !isForClients
				for _, addr := range []string{s.addr, s.nameServer, "127.0.0.1:" + port} {
					if got := s.refuses(source, addr, client.Request{Code: row.Code}); got != want {
						t.Errorf("%s: %s from %s at %s is refused: %v, want %v", tt.setting, row.Name, source, addr, got, want)
					}
				}
			}
			testutil.Equal(t, tt.setting+": gRPC is refused", s.refusesGRPC(source, grpcAddr), !tt.servesClients)
		}
		logged := s.printed(&s.log, `(refused a peer with a public address.*)`)
		testutil.Contains(t, "the log", logged, "remote=", trustedKey)
		if lines := s.log.Count("refused a peer with a public address"); lines > 150 {
			t.Errorf("%d lines of the log are about rejections", lines)
		}
	}
}

func TestTrustedPeersMayAdminister(t *testing.T) {
	request := client.Request{Code: wire.RequestGetBrokerConfig}
	s := startServer(t, trustedKey+"=203.0.113.0/29,2001:db8::/64", "peregrine.forwardAllow=192.0.2.1")
	for source, want := range map[string]bool{
		publicV4: false, publicV6: false, "10.0.0.7": false, "192.0.2.1": false,
		"203.0.113.8": true, "2001:db8:1::7": true,
	} {
		testutil.Equal(t, source+" is refused", s.refuses(source, s.addr, request), want)
	}

	secured := startServer(t, "authenticationEnabled=true", "peregrine.trustedProxies=127.0.0.1")
	testutil.Equal(t, "a route is refused despite access control", secured.refuses(publicV4, secured.nameServer, routeRequest), false)
}

func TestPublicClientsFollowAChangeOfTheAdvertisedAddress(t *testing.T) {
	s := startServer(t)
	for _, host := range []string{"198.51.100.1", "127.0.0.1"} {
		s.call(wire.RequestUpdateBrokerConfig, nil, "brokerIP1="+host)
		testutil.Equal(t, "a route is refused with brokerIP1="+host, s.refuses(publicV4, s.nameServer, routeRequest), host == "127.0.0.1")
	}
}

func TestPublicPeerGetsOnlyTheProbesOverHTTP(t *testing.T) {
	s := startServer(t, "peregrine.consoleMessages=all", "peregrine.grpcAdvertise=mq.example:8081", trustedKey+"=192.0.2.0/24")
	served := s.node.endpoints()
	for _, r := range served.table() {
		request := httptest.NewRequest(r.method(), "http://127.0.0.1/", nil)
		for source, isPublic := range map[string]bool{publicV4: true, publicV6: true, "10.0.0.7": false, "192.0.2.1": false} {
			request.RemoteAddr = net.JoinHostPort(source, "4000")
			err := served.guard(r).Access(request)
			isRefused := strings.Contains(fmt.Sprint(err), trustedKey)
			testutil.Equal(t, r.path+" is refused to "+source, isRefused, isPublic && r.path != "/livez" && r.path != "/readyz")
		}
	}
	response, _ := s.get("/metrics")
	testutil.Equal(t, "the status of the metrics on this machine", response.StatusCode, http.StatusOK)
}

func TestHTTPPortJudgesTheClientInAProxyHeader(t *testing.T) {
	s := startServer(t)
	for source, want := range map[string]int{publicV4: http.StatusForbidden, publicV6: http.StatusForbidden, "10.0.0.7": http.StatusOK} {
		socket := s.dialFor(source, strings.TrimPrefix(s.url, "http://"))
		responses := bufio.NewReader(socket)
		for path, want := range map[string]int{"/metrics": want, "/livez": http.StatusOK} {
			fmt.Fprintf(socket, "GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n", path)
			response, err := http.ReadResponse(responses, nil)
			s.check(err)
			_, err = io.Copy(io.Discard, response.Body)
			s.check(err)
			testutil.Equal(t, "the status of "+path+" for "+source, response.StatusCode, want)
		}
	}
}

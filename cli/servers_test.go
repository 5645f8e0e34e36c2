package cli

import (
	"net"
	"regexp"
	"strings"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/node"
	"peregrine/wire"
	"peregrine/wire/client"
)

// testServer is `peregrine serve` in this process, with a Remoting connection to it.
type testServer struct {
	t          testing.TB
	log        testutil.Log
	addr, url  string
	nameServer string
	conn       *client.Conn
}

func startServer(t testing.TB, settings ...string) *testServer {
	t.Helper()
	return startServerIn(t, t.TempDir(), settings...)
}

func startServerIn(t testing.TB, store string, settings ...string) *testServer {
	t.Helper()
	s := &testServer{t: t}
	flags := map[string]string{"store": store, "bind": "127.0.0.1", "http": "127.0.0.1:0"}
	settings = append([]string{"listenPort=0",
		"brokerIP1=127.0.0.1", "brokerName=broker-a", "peregrine.namesrvListen=127.0.0.1:0", "peregrine.grpcListen=127.0.0.1:0",
		"mappedFileSizeCommitLog=16777216", "mappedFileSizeConsumeQueue=60000", "maxHashSlotNum=1000", "maxIndexNum=20000"}, settings...)
	server, err := node.Start(config.Arguments{Flags: flags, Settings: settings}, &s.log)
	s.check(err)
	t.Cleanup(func() {
		if err := server.Stop(); err != nil || t.Failed() {
			t.Errorf("stopped with %v: %s", err, s.log.String())
		}
	})
	s.addr = server.Addrs().Broker
	s.nameServer = server.Addrs().NameServer
	s.url = strings.TrimSuffix(strings.Replace(server.Addrs().ConsoleURL, "https:", "http:", 1), "/")
	s.conn = s.dial()
	return s
}

// printed waits for output that matches pattern and returns the group of its last match.
func (s *testServer) printed(output *testutil.Log, pattern string) string {
	s.t.Helper()
	var matches [][]string
	testutil.Eventually(s.t, pattern, func() bool {
		matches = regexp.MustCompile(pattern).FindAllStringSubmatch(output.String(), -1)
		return matches != nil
	})
	return matches[len(matches)-1][1]
}

func (s *testServer) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *testServer) dial() *client.Conn {
	conn, err := client.Dial(s.addr, wire.EncodingJSON, time.Minute)
	s.check(err)
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

func (s *testServer) do(conn *client.Conn, r client.Request) *wire.Command {
	s.t.Helper()
	response, err := conn.Do(r, time.Minute)
	s.check(err)
	s.check(client.Check(r.Code, response))
	return response
}

func (s *testServer) call(code wire.RequestCode, header any, body string) *wire.Command {
	s.t.Helper()
	return s.do(s.conn, client.Request{Code: code, Header: header, Body: []byte(body)})
}

func pullRequest(group, topic string, queue int32, offset int64, count int32) client.Request {
	return client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte(group), Topic: []byte(topic), QueueID: queue, QueueOffset: offset,
		MaxMsgNums: count, SysFlag: wire.PullSysFlagSubscription | wire.PullSysFlagSuspend, SuspendTimeoutMillis: 30_000,
		Subscription: []byte("*"), ExpressionType: []byte("TAG")})
}

// listenAnywhere occupies a loopback port until the end of the test.
func listenAnywhere(t testing.TB) (l net.Listener, port string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	_, port, _ = net.SplitHostPort(l.Addr().String())
	return l, port
}

func TestMetricsSettingsAreExplained(t *testing.T) {
	_, port := listenAnywhere(t)
	for _, c := range []struct {
		args   string
		starts bool
		want   string
	}{
		{"-p metricsExporterType=OTLP_GRPC", true, "no metrics are pushed"},
		{"-p metricsExporterType=LOG", true, "no metrics are pushed"},
		{"-p metricsLabel=topic:x", false, "the label topic exists already"},
		{"-p metricsLabel=x", false, "expected name:value"},
		{"-p metricsExporterType=PROM metricsPromExporterPort=10911", false, "already used by the broker"},
		{"--http off metricsExporterType=PROM metricsPromExporterPort=" + port, false, "change metricsPromExporterHost"},
		{"--http " + port, false, "already in use; stop the process using it or choose another with --http"},
	} {
		var out, log testutil.Log
		code := Main("test", strings.Fields("serve --bind 127.0.0.1 brokerIP1=127.0.0.1 --store "+t.TempDir()+" "+c.args), &out, &log)
		if (code == 0) != c.starts || log.Count(c.want) != 1 {
			t.Errorf("%s: exit code %d: %s", c.args, code, log.String())
		}
	}
}

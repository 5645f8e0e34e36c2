//go:build integration

package clients

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	benchreport "peregrine/bench/report"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"peregrine/bench"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// grpcRoute returns the status of a route query and its queues as "broker@address type".
func grpcRoute(t *testing.T, addr string, security credentials.TransportCredentials, topic string) string {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(security))
	interop.Must(t, err)
	defer conn.Close()
	used := &pb.Endpoints{Addresses: []*pb.Address{{Host: "used", Port: 1}}}
	response, err := pb.NewMessagingServiceClient(conn).QueryRoute(metadata.AppendToOutgoingContext(context.Background(),
		"x-mq-client-id", "c"),
		&pb.QueryRouteRequest{Topic: &pb.Resource{Name: topic}, Endpoints: used})
	interop.Must(t, err)
	text := response.Status.Code.String()
	for _, q := range response.MessageQueues {
		if a := q.Broker.Endpoints.Addresses[0]; q.Id == 0 {
			text += fmt.Sprintf(" %s@%s:%d %v", q.Broker.Name, a.Host, a.Port, q.AcceptMessageTypes)
		}
	}
	return text
}

func TestGRPCRoutesListAllPeregrineBrokers(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	a := interop.StartBroker(t, interop.BrokerConfig{Name: "a", Values: map[string]string{"brokerName": "a"}}, true).(*interop.Peregrine)
	join := func(name, key, value string) *interop.Peregrine {
		return interop.StartBroker(t, interop.BrokerConfig{Name: name, Values: map[string]string{"brokerName": name,
			"namesrvAddr":             a.NameServer(),
			"peregrine.namesrvListen": "off", key: value}}, true).(*interop.Peregrine)
	}
	await := func(via *interop.Peregrine, topic, want string) {
		t.Helper()
		testutil.Eventually(t, want, func() bool { return grpcRoute(t, via.GRPCAddr(), insecure.NewCredentials(), topic) == want })
	}
	without := join("without", "peregrine.grpcListen", "off")
	interop.PrepareSDKScenarios(t, a.Addr(), []string{"push"})
	interop.PrepareSDKScenarios(t, without.Addr(), []string{"push"})
	interop.AwaitRoute(t, a.NameServer(), "push", map[string]int32{"a": 6, "without": 6})
	await(a, "push", "OK a@used:1 [NORMAL] without@used:1 [NORMAL]")

	b := join("b", "peregrine.grpcAdvertise", "b.example:18081")
	interop.PrepareSDKScenarios(t, b.Addr(), []string{"push", "fifo"})
	for _, via := range []*interop.Peregrine{a, b} {
		await(via, "push", "OK a@"+a.GRPCAddr()+" [NORMAL] b@b.example:18081 [NORMAL] without@"+a.GRPCAddr()+" [NORMAL]")
		await(via, "fifo", "OK b@b.example:18081 [FIFO]")
		await(via, "missing", "TOPIC_NOT_FOUND")
	}
	// Remoting assignments cover all brokers, with or without gRPC.
	assignment := func(via *interop.Peregrine, topic string) string {
		var got struct {
			MessageQueueAssignments []struct{ MessageQueue wire.MessageQueue }
		}
		interop.Must(t, json.Unmarshal(interop.MustCall(t, via.Addr(), wire.RequestQueryAssignment, nil,
			fmt.Sprintf(`{"topic":%q,"consumerGroup":"G","messageModel":"BROADCASTING"}`, topic)).Body, &got))
		counts := map[string]int{}
		for _, a := range got.MessageQueueAssignments {
			counts[a.MessageQueue.BrokerName]++
		}
		return fmt.Sprint(slices.Sorted(maps.Keys(counts)))
	}
	for _, via := range []*interop.Peregrine{a, without} {
		if got := assignment(via, "push") + assignment(via, "fifo"); got != "[a b without][b]" {
			t.Errorf("assigned %s", got)
		}
	}
	interop.Must(t, b.Stop(syscall.SIGTERM))
	await(a, "push", "OK a@used:1 [NORMAL] without@used:1 [NORMAL]")
}

func TestGRPCUsesTheConfiguredCertificate(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	source := httptest.NewTLSServer(nil) // has a certificate for the loopback address
	source.Close()
	key, err := x509.MarshalPKCS8PrivateKey(source.TLS.Certificates[0].PrivateKey)
	interop.Must(t, err)
	file := filepath.Join(t.TempDir(), "tls.pem")
	interop.Must(t, os.WriteFile(file, append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: source.Certificate().Raw}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...), 0o600))
	p := interop.StartBroker(t, interop.BrokerConfig{Name: "tls", Values: map[string]string{"tlsCertPath": file, "tlsKeyPath": file}},
		true).(*interop.Peregrine)
	roots := x509.NewCertPool()
	roots.AddCert(source.Certificate())
	if got := grpcRoute(t, p.GRPCAddr(), credentials.NewTLS(&tls.Config{RootCAs: roots}), "T"); got != "TOPIC_NOT_FOUND" {
		t.Error(got)
	}
	for _, setting := range []string{"tlsTestModeEnable=false", "tlsCertPath=" + file} {
		if line := interop.FailedStart(t, nil, 2, "serve", "--store", t.TempDir(), setting); !strings.Contains(line, "tls.server.keyPath") {
			t.Errorf("%s: %s", setting, line)
		}
	}
}

func TestBrokerRunsWithoutItsDefaultGRPCPort(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	const host = "127.0.81.1" // no other test binds it
	taken, err := net.Listen("tcp", host+":8081")
	interop.Must(t, err)
	defer taken.Close()
	port := fmt.Sprint(interop.FreeBrokerPort(t))
	p, _ := interop.Launch(t, t.TempDir(), nil, "--enable-proxy", "--bind", host, "--port", port, "--http", "off",
		"peregrine.namesrvListen=off")
	info := interop.MustCall(t, host+":"+port, wire.RequestGetBrokerRuntimeInfo, nil, "")
	interop.StopCleanly(t, p)
	if log := interop.LogTail(p.LogFile); !strings.Contains(log, "default gRPC port is in use") ||
		!strings.Contains(string(info.Body), wire.RuntimeGRPCAddr+`":"off"`) {
		t.Errorf("%s\n%s", info.Body, log)
	}
}

func TestBenchDrivesGRPC(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	p := interop.StartBroker(t, interop.BrokerConfig{Name: "bench", Values: nil}, true).(*interop.Peregrine)
	var stdout, stderr strings.Builder
	line := "e2e --protocol grpc --grpc-tls --rate 0 --warmup 0s --duration 200ms --inflight 2 --json --addr " + p.Addr()
	code := exit.Run(bench.Command(), strings.Fields(line), &stdout, &stderr)
	var report benchreport.Report
	if err := json.Unmarshal([]byte(stdout.String()), &report); code != 0 || err != nil {
		t.Fatalf("exit code %d, %v: %s", code, err, stderr.String())
	}
	metrics, _ := p.Fetch("/metrics")
	if n := report.Acked; n == 0 || report.Consume.Groups[0].Received != n ||
		!strings.Contains(metrics, fmt.Sprint("pop_acked_total ", n, "\n")) {
		t.Errorf("%+v\n%s", report, metrics)
	}
}

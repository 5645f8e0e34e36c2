package otlp

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	service "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/grpc"

	"peregrine/internal/testutil"
)

// collector hands each request to the test, which decides its outcome.
type collector struct {
	service.UnimplementedMetricsServiceServer
	requests chan string
	outcomes chan error
}

func (c *collector) Export(ctx context.Context, r *service.ExportMetricsServiceRequest) (*service.ExportMetricsServiceResponse, error) {
	var lines []string
	for _, m := range r.ResourceMetrics[0].ScopeMetrics[0].Metrics {
		for _, p := range append(m.GetSum().GetDataPoints(), m.GetGauge().GetDataPoints()...) {
			lines = append(lines, fmt.Sprintf("%s[%s] %v", m.Name, m.Unit, p.GetAsDouble()))
		}
		for _, p := range m.GetHistogram().GetDataPoints() {
			lines = append(lines, fmt.Sprintf("%s[%s] %v %v %v", m.Name, m.Unit, p.ExplicitBounds, p.BucketCounts, p.GetSum()))
		}
	}
	select {
	case c.requests <- strings.Join(lines, ", "):
		return &service.ExportMetricsServiceResponse{}, <-c.outcomes
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

const pageFormat = `# HELP rocketmq_messages_in_total sent
# TYPE rocketmq_messages_in_total counter
rocketmq_messages_in_total{topic="a\n# HELP \"b"} %[1]d
# HELP rocketmq_storage_size_bytes stored
# TYPE rocketmq_storage_size_bytes gauge
rocketmq_storage_size_bytes %[1]d
# HELP rocketmq_rpc_latency_milliseconds calls
# TYPE rocketmq_rpc_latency_milliseconds histogram
rocketmq_rpc_latency_milliseconds_bucket{le="5"} %[1]d
rocketmq_rpc_latency_milliseconds_bucket{le="+Inf"} %[2]d
rocketmq_rpc_latency_milliseconds_sum %[2]d
rocketmq_rpc_latency_milliseconds_count %[2]d
go_threads 7
`

func TestDifferencesSurviveFailuresAndRestartedTotals(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c := &collector{requests: make(chan string), outcomes: make(chan error)}
	server := grpc.NewServer()
	service.RegisterMetricsServiceServer(server, c)
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()

	var log testutil.Log
	totals := []int{10, 11, 12, 15, 2}
	stop, err := Start(Options{URL: "http://" + listener.Addr().String(), Interval: time.Millisecond, Timeout: time.Hour, BatchMax: 2,
		Delta: true, Logger: log.Logger(), Write: func(w io.Writer) error {
			_, err := fmt.Fprintf(w, pageFormat, totals[0], 3*totals[0])
			totals = totals[min(1, len(totals)-1):]
			return err
		}})
	if err != nil {
		t.Fatal(err)
	}
	defer stop() // while the collector is silent

	down := errors.New("down")
	for _, step := range []struct {
		want    string
		outcome error
	}{
		{"rocketmq_messages_in_total[] 10, rocketmq_storage_size[bytes] 10", nil},
		{"rocketmq_rpc_latency[milliseconds] [5] [10 20] 30", nil},
		{"rocketmq_messages_in_total[] 1, rocketmq_storage_size[bytes] 11", down},
		{"rocketmq_messages_in_total[] 2, rocketmq_storage_size[bytes] 12", down},
		{"rocketmq_messages_in_total[] 5, rocketmq_storage_size[bytes] 15", nil},
		{"rocketmq_rpc_latency[milliseconds] [5] [5 10] 15", nil},
		{"rocketmq_messages_in_total[] 2, rocketmq_storage_size[bytes] 2", nil},
		{"rocketmq_rpc_latency[milliseconds] [5] [2 4] 6", nil},
	} {
		if got := <-c.requests; got != step.want {
			t.Errorf("got %s, want %s", got, step.want)
		}
		c.outcomes <- step.outcome
	}
	if log.Count("pushing the metrics failed") != 1 || log.Count("succeeds again") != 1 {
		t.Errorf("the log has:\n%s", log.String())
	}
}

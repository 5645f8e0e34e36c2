package otlp

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	service "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	metrics "go.opentelemetry.io/proto/otlp/metrics/v1"
	"google.golang.org/grpc"

	"peregrine/internal/testutil"
)

// collector hands each request to the test, which decides its outcome.
type collector struct {
	service.UnimplementedMetricsServiceServer
	requests chan string
	outcomes chan error
	// counter is the counter's point in the last request that had one.
	counter atomic.Pointer[metrics.NumberDataPoint]
}

// errWarning is the outcome that makes the collector accept a request with a warning.
var errWarning = errors.New("too many labels")

func (c *collector) Export(ctx context.Context, r *service.ExportMetricsServiceRequest) (*service.ExportMetricsServiceResponse, error) {
	var lines []string
	for _, m := range r.ResourceMetrics[0].ScopeMetrics[0].Metrics {
		for _, p := range append(m.GetSum().GetDataPoints(), m.GetGauge().GetDataPoints()...) {
			lines = append(lines, fmt.Sprintf("%s[%s] %v", m.Name, m.Unit, p.GetAsDouble()))
		}
		for _, p := range m.GetSum().GetDataPoints() {
			c.counter.Store(p)
		}
		for _, p := range m.GetHistogram().GetDataPoints() {
			lines = append(lines, fmt.Sprintf("%s[%s] %v %v %v", m.Name, m.Unit, p.ExplicitBounds, p.BucketCounts, p.GetSum()))
		}
	}
	select {
	case c.requests <- strings.Join(lines, ", "):
		if err := <-c.outcomes; err != errWarning {
			return &service.ExportMetricsServiceResponse{}, err
		}
		warning := &service.ExportMetricsPartialSuccess{ErrorMessage: errWarning.Error()}
		return &service.ExportMetricsServiceResponse{PartialSuccess: warning}, nil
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

// startPushing pushes a page for each of the totals, and then repeats the last page. With a
// negative total, the page has only a gauge.
func startPushing(t *testing.T, delta bool, totals ...int) (*collector, *testutil.Log) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c := &collector{requests: make(chan string), outcomes: make(chan error)}
	server := grpc.NewServer()
	service.RegisterMetricsServiceServer(server, c)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)

	log := new(testutil.Log)
	stop, err := Start(Options{URL: "http://" + listener.Addr().String(), Interval: time.Millisecond, Timeout: time.Hour, BatchMax: 2,
		Delta: delta, Logger: log.Logger(), Write: func(w io.Writer) error {
			page := fmt.Sprintf(pageFormat, totals[0], 3*totals[0])
			if totals[0] < 0 {
				page = "# HELP peregrine_up up\n# TYPE peregrine_up gauge\nperegrine_up 1\n"
			}
			_, err := io.WriteString(w, page)
			totals = totals[min(1, len(totals)-1):]
			return err
		}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(stop) // while the collector is silent
	return c, log
}

func TestDifferencesSurviveFailuresAndRestartedTotals(t *testing.T) {
	c, log := startPushing(t, true, 10, 11, 12, 15, 2)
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

func TestPartialSuccessIsNotRepeated(t *testing.T) {
	c, log := startPushing(t, true, 10, 11)
	for _, want := range []string{"total[] 10,", "[10 20] 30", "total[] 1,", "[1 2] 3", "total[] 0,"} {
		testutil.Contains(t, "the request", <-c.requests, want)
		c.outcomes <- errWarning
	}
	if log.Count("will retry") != 0 || log.Count(errWarning.Error()) != 1 {
		t.Errorf("the log has:\n%s", log.String())
	}
}

func TestRestartedTotalGetsANewStartTime(t *testing.T) {
	c, _ := startPushing(t, false, 3, 4, 1, 2, -1, 5)
	var points []*metrics.NumberDataPoint
	for len(points) < 5 {
		if strings.Contains(<-c.requests, "rocketmq_messages_in_total") {
			points = append(points, c.counter.Load())
		}
		c.outcomes <- nil
	}
	var got []string
	for i, p := range points[1:] {
		switch before := points[i]; {
		case p.StartTimeUnixNano == before.StartTimeUnixNano:
			got = append(got, fmt.Sprint("continues at ", p.GetAsDouble()))
		case p.StartTimeUnixNano >= before.TimeUnixNano:
			got = append(got, fmt.Sprint("restarts at ", p.GetAsDouble()))
		}
	}
	testutil.Equal(t, "the counter", got, []string{"continues at 4", "restarts at 1", "continues at 2", "restarts at 5"})
}

//go:build full

package tools

import (
	"encoding/json"
	"maps"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"peregrine/interop"
)

// pushedPoint is a line of the program in collector/.
type pushedPoint struct {
	Sender, Name, Unit, Type string
	Attributes               map[string]any
	Value                    float64
}

// otlpCollector keeps the latest point of each metric, by sender. Those of the topic T come first.
type otlpCollector struct {
	mu     sync.Mutex
	points map[string]map[string]pushedPoint
}

func (c *otlpCollector) note(line []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var p pushedPoint
	if json.Unmarshal(line, &p) == nil && (p.Attributes["topic"] == "T" || c.points[p.Sender][p.Name].Attributes["topic"] != "T") {
		c.points[p.Sender][p.Name] = p
	}
}

func (c *otlpCollector) awaitAll(t *testing.T, sender string) (points map[string]pushedPoint) {
	interop.Await(t, "the metrics of "+sender, func() error {
		c.mu.Lock()
		defer c.mu.Unlock()
		points = maps.Clone(c.points[sender])
		hasTraffic := points["rocketmq_consumer_connections"].Value > 0 && points["rocketmq_rpc_latency"].Value > 0
		return interop.Unless(hasTraffic, "%d metrics", len(points))
	})
	return points
}

// The broker starts while its collector is down. Then that gets the same metrics as from Apache.
func TestPushedMetricsMatchApache(t *testing.T) {
	interop.PeregrineOnly(t)
	// The build comes first, since it can outlast the heartbeat of the consumer.
	program := interop.Need(t, "the collector", func() (string, error) { return interop.Tools.BuildGo("collector", interop.SuiteDir) })
	target := interop.Address(interop.FreeBrokerPort(t))
	exporter := func(sender string) map[string]string {
		return map[string]string{"brokerName": "broker-a", "metricsExporterType": "OTLP_GRPC", "metricsLabel": "zone:east",
			"metricsGrpcExporterTarget": "http://" + target, "metricsGrpcExporterHeader": "x-sender:" + sender,
			"metricGrpcExporterIntervalInMills": "500"}
	}
	driveMetrics(t, interop.StartBroker(t, interop.BrokerConfig{Values: exporter("peregrine")}, true))

	c := &otlpCollector{points: map[string]map[string]pushedPoint{"peregrine": {}, "apache": {}}}
	dir := t.TempDir()
	process, err := interop.StartProcess("collector", filepath.Join(dir, "collector.log"), interop.Command(dir, program, target), c.note)
	interop.Must(t, err)
	t.Cleanup(process.Kill)
	apache, err := interop.StartTestApache(t.TempDir(), exporter("apache"))
	interop.Must(t, err)
	defer apache.Stop(syscall.SIGKILL)
	driveMetrics(t, apache)

	ours, theirs := c.awaitAll(t, "peregrine"), c.awaitAll(t, "apache")
	compared := 0
	for name, p := range ours {
		if other := theirs[name]; strings.HasPrefix(name, "rocketmq_") {
			compared++
			if p.Unit != other.Unit || p.Type != other.Type {
				t.Errorf("%s:\nperegrine %+v\nApache    %+v", name, p, other)
			}
		}
	}
	for _, name := range []string{"rocketmq_consumer_lag_messages", "rocketmq_topic_number"} {
		if !maps.Equal(ours[name].Attributes, theirs[name].Attributes) {
			t.Errorf("%s:\nperegrine %+v\nApache    %+v", name, ours[name], theirs[name])
		}
	}
	if compared < 29 || ours["rocketmq_commit_messages_total"].Value != 1 || ours["peregrine_disk_used_percent"].Type != "Gauge" {
		t.Errorf("%d of Apache's metrics: %v", compared, ours)
	}
}

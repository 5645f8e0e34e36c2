//go:build integration && full

package tools

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// driveMetrics gives each metric a series.
func driveMetrics(t *testing.T, broker interop.Broker) {
	interop.Must(t, interop.CreateTopic(broker.Addr(), "T", 1))
	c, err := interop.DialRaw(broker.Addr())
	interop.Must(t, err)
	defer c.Close()
	ok := func(response *wire.Command, err error) *wire.Command {
		t.Helper()
		if err != nil || response.Code != 0 {
			t.Fatal(response, err)
		}
		return response
	}
	send := func(properties string) (id string, position int64) {
		text, _ := ok(c.Send(interop.SendHeader("T", 0, properties), []byte("body"))).GetExt("msgId")
		_, at, err := message.ParseOffsetMsgID(text)
		interop.Must(t, err)
		return string(text), int64(at)
	}
	_, first := send("")
	send("TIMER_DELAY_SEC\x013600\x02")
	send("TIMER_DELAY_SEC\x011\x02")
	for n, decision := range []int32{message.SysFlagTransactionCommit, message.SysFlagTransactionRollback} {
		id, position := send(fmt.Sprintf("TRAN_MSG\x01true\x02PGROUP\x01p\x02UNIQ_KEY\x01%032d\x02", n))
		ok(c.Call(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{ProducerGroup: "p", TranStateTableOffset: int64(n),
			CommitLogOffset: position, CommitOrRollback: decision, MsgID: id}, nil))
	}
	ok(c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, []byte(`{"groupName":"g"}`)))
	ok(c.Call(wire.RequestUpdateConsumerOffset, &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T"}, nil))
	ok(c.Call(wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Offset: first, Group: "g", OriginTopic: "T", DelayLevel: -1}, nil))
	interop.Must(t, interop.Retry(time.Minute, func() error { // until the first timer is due
		h := interop.PullHeader("T", 0, 2)
		h.ConsumerGroup = []byte("g")
		if response, err := c.Pull(h); err != nil || response.Code != 0 {
			return fmt.Errorf("%v %w", response, err)
		}
		return nil
	}))
	// The broker sends a notification on this connection, so it is used only once.
	member, err := interop.DialRaw(broker.Addr())
	interop.Must(t, err)
	t.Cleanup(func() { member.Close() })
	ok(member.Call(wire.RequestHeartBeat, nil, wire.EncodeBody(wire.HeartbeatData{ClientID: "c",
		ProducerDataSet: []wire.ProducerData{{GroupName: "p"}},
		ConsumerDataSet: []wire.ConsumerData{{GroupName: "g", ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
			ConsumeFromWhere:    wire.ConsumeFromFirstOffset,
			SubscriptionDataSet: []wire.SubscriptionData{{Topic: "T", SubString: "*", ExpressionType: "TAG"}}}}})))
}

// exportedSeries drives some traffic and returns the series of the broker's Prometheus exporter, as
// their labels by metric name.
func exportedSeries(t *testing.T, broker interop.Broker, port int) map[string][]map[string]string {
	driveMetrics(t, broker)
	page, err := (&interop.Peregrine{ReadyLine: "http on " + interop.Address(port)}).Fetch("/metrics")
	interop.Must(t, err)
	all, label := map[string][]map[string]string{}, regexp.MustCompile(`(\w+)="([^"]*)"`)
	for _, series := range regexp.MustCompile(`(?m)^(rocketmq_\w+)\{(.*)\}`).FindAllStringSubmatch(page, -1) {
		labels := map[string]string{}
		for _, m := range label.FindAllStringSubmatch(series[2], -1) {
			if !strings.HasPrefix(m[1], "otel_") {
				labels[m[1]] = strings.TrimSuffix(m[2], ".0")
			}
		}
		all[series[1]] = append(all[series[1]], labels)
	}
	return all
}

// After the same traffic, each of our rocketmq_ metrics has a series that Apache RocketMQ has too.
func TestMetricNamesAndLabelsMatchApache(t *testing.T) {
	interop.PeregrineOnly(t)
	exporter := func(port int) map[string]string {
		return map[string]string{"brokerName": "broker-a", "metricsExporterType": "PROM", "metricsPromExporterPort": fmt.Sprint(port)}
	}
	port := interop.FreeBrokerPort(t)
	ours := exportedSeries(t, interop.StartBroker(t, interop.BrokerConfig{Values: exporter(port)}, true), port)
	port = interop.FreeBrokerPort(t)
	apache, err := interop.StartTestApache(t.TempDir(), exporter(port))
	interop.Must(t, err)
	defer apache.Stop(syscall.SIGKILL)
	theirs := exportedSeries(t, apache, port)

	// See "Metrics" in docs/reference/differences.md.
	differing := map[string]string{"rocketmq_messages_out_total": "is_retry", "rocketmq_throughput_out_total": "is_retry",
		"rocketmq_send_to_dlq_messages_total": "is_retry", "rocketmq_timer_enqueue_total": "topic", "rocketmq_timer_dequeue_total": "topic"}
	for _, name := range slices.Sorted(maps.Keys(ours)) {
		for _, labels := range slices.Concat(ours[name], theirs[name]) {
			delete(labels, differing[name])
		}
		if !slices.ContainsFunc(ours[name], func(a map[string]string) bool {
			return a["le"] != "+Inf" && slices.ContainsFunc(theirs[name], func(b map[string]string) bool { return maps.Equal(a, b) })
		}) {
			t.Errorf("%s:\nperegrine %v\nApache    %v", name, ours[name][0], theirs[name][:min(len(theirs[name]), 3)])
		}
	}
	if maps.DeleteFunc(theirs, func(name string, _ []map[string]string) bool { return ours[name] != nil }); len(ours) < 30 {
		t.Errorf("only %d metrics", len(ours))
	}
	t.Logf("only Apache RocketMQ has %v", slices.Sorted(maps.Keys(theirs)))
}

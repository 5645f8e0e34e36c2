package node

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
)

const nodeLabels = `cluster="DefaultCluster",node_id="broker-a",node_type="broker"`

// scrape returns the series of /metrics without nodeLabels. It fails on a duplicate.
func (s *testServer) scrape() map[string]float64 {
	s.t.Helper()
	_, page := s.get("/metrics")
	values := map[string]float64{}
	for line := range strings.Lines(page) {
		if line[0] == '#' {
			continue
		}
		if strings.HasPrefix(line, "rocketmq_") && !strings.Contains(line, "{"+nodeLabels) {
			s.t.Fatalf("no node labels: %s", line)
		}
		line = strings.NewReplacer(nodeLabels+",", "", "{"+nodeLabels+"}", "").Replace(line[:len(line)-1])
		at := strings.LastIndexByte(line, ' ')
		value, err := strconv.ParseFloat(line[at+1:], 64)
		if _, twice := values[line[:at]]; twice || err != nil {
			s.t.Fatalf("duplicate or malformed: %s", line)
		}
		values[line[:at]] = value
	}
	return values
}

// awaitSeries waits until the series have the given values.
func (s *testServer) awaitSeries(want map[string]float64) (got map[string]float64) {
	s.t.Helper()
	for deadline := time.Now().Add(20 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		var wrong []string
		got = s.scrape()
		for series, value := range want {
			if v, ok := got[series]; !ok || v != value {
				wrong = append(wrong, fmt.Sprintf("%s is %v (present: %v), want %v", series, v, ok, value))
			}
		}
		if wrong == nil {
			return got
		}
		if time.Now().After(deadline) {
			s.t.Fatal(strings.Join(wrong, "\n"))
		}
	}
}

func ofGroup(name, group, topic string) string {
	return fmt.Sprintf(`rocketmq_%s{consumer_group=%q,is_retry="false",is_system="false",topic=%q}`, name, group, topic)
}

func ofTopic(name, kind, topic string) string {
	return fmt.Sprintf(`rocketmq_%s{is_system="false",message_type=%q,topic=%q}`, name, kind, topic)
}

func (s *testServer) position(id string) int64 {
	_, at, err := message.ParseOffsetMsgID([]byte(id))
	s.check(err)
	return int64(at)
}

// endTransaction sends the n-th half message of the broker and ends it.
func (s *testServer) endTransaction(topic string, n int64, decision int32) {
	id := s.send(topic, 3, "half", "TRAN_MSG", "true", "PGROUP", "producers")
	s.call(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{ProducerGroup: "producers", TranStateTableOffset: n,
		CommitLogOffset: s.position(id), CommitOrRollback: decision, MsgID: id}, "")
}

func (s *testServer) deadLetter(group, id string) {
	s.call(wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Offset: s.position(id), Group: group, DelayLevel: -1}, "")
}

func TestMetricsByTopicAndGroup(t *testing.T) {
	s := startServer(t)
	s.createTopics("Orders", "Pops", "Kinds")
	first := s.send("Orders", 0, "small")
	s.send("Orders", 0, "small")
	s.send("Orders", 0, strings.Repeat("x", 2000))
	s.send("Kinds", 0, "x", "DELAY", "18")
	s.send("Kinds", 0, "x", "TIMER_DELAY_SEC", "3600")
	s.send("Kinds", 0, "x", "__SHARDINGKEY", "k")
	s.endTransaction("Kinds", 0, message.SysFlagTransactionCommit)
	s.endTransaction("Kinds", 1, message.SysFlagTransactionRollback)
	s.join("one", "pullers", "Orders", "*")
	s.commit("pullers", "Orders", 0, 0)
	s.awaitSeries(map[string]float64{ofGroup("consumer_ready_messages", "pullers", "Orders"): 3})
	pulled := len(s.do(s.conn, pullRequest("pullers", "Orders", 0, 0, 2)).Body)
	s.commit("pullers", "Orders", 0, 1)
	s.deadLetter("pullers", first)
	s.grpcRoundTrip("two", "grpcers", "Pops")
	s.call(wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: "poppers", Topic: "Pops", QueueID: -1, MaxMsgNums: 32,
		InvisibleTime: 3600_000, PollTime: 20_000}, "")
	time.Sleep(2 * time.Millisecond) // so that ages are positive

	const rpc = `rocketmq_rpc_latency_milliseconds_count{is_long_polling="false",protocol_type=%q,request_code=%q,response_code=%q,` +
		`result="success"}`
	const consumers = `rocketmq_consumer_connections{language=%q,protocol_type=%q,version=%q,consume_mode=%q,consumer_group=%q,` +
		`is_system="false"}`
	got := s.awaitSeries(map[string]float64{
		ofTopic("messages_in_total", "normal", "Orders"):     3,
		ofTopic("messages_in_total", "normal", "Pops"):       1,
		ofTopic("messages_in_total", "delay", "Kinds"):       2,
		ofTopic("messages_in_total", "fifo", "Kinds"):        1,
		ofTopic("messages_in_total", "transaction", "Kinds"): 2,

		`rocketmq_message_size_bucket{is_system="false",message_type="normal",topic="Orders",le="1024"}`: 2,
		`rocketmq_message_size_bucket{is_system="false",message_type="normal",topic="Orders",le="4096"}`: 3,

		`rocketmq_commit_messages_total{topic="Kinds"}`:                                      1,
		`rocketmq_rollback_messages_total{topic="Kinds"}`:                                    1,
		`rocketmq_timing_messages{storage_medium="disk",storage_type="local",topic="Kinds"}`: 1,

		ofGroup("messages_out_total", "pullers", "Orders"):         2,
		ofGroup("throughput_out_total", "pullers", "Orders"):       float64(pulled),
		ofGroup("send_to_dlq_messages_total", "pullers", "Orders"): 1,
		ofGroup("consumer_lag_messages", "pullers", "Orders"):      2,
		ofGroup("consumer_ready_messages", "pullers", "Orders"):    1,
		ofGroup("consumer_inflight_messages", "pullers", "Orders"): 1,
		ofGroup("messages_out_total", "grpcers", "Pops"):           1,
		ofGroup("consumer_inflight_messages", "grpcers", "Pops"):   1,
		ofGroup("messages_out_total", "poppers", "Pops"):           1,
		ofGroup("consumer_lag_messages", "poppers", "Pops"):        1,

		ofGroup("consumer_queueing_latency_milliseconds", "poppers", "Pops"): 0,

		fmt.Sprintf(rpc, "remoting", "send_message_v2", "success"):            8,
		fmt.Sprintf(rpc, "remoting", "update_consumer_offset", "success"):     2,
		fmt.Sprintf(rpc, "grpc", "send_message", "ok"):                        1,
		fmt.Sprintf(consumers, "go", "remoting", "v5_5_0", "push", "pullers"): 1,
		fmt.Sprintf(consumers, "java", "grpc", "v5_0_7", "pull", "grpcers"):   1,

		`rocketmq_producer_connections{language="go",protocol_type="remoting",version="v5_5_0"}`: 1,

		`peregrine_group_rebalances_total{group="pullers"}`: 1,
		`rocketmq_broker_permission`:                        6,
		`peregrine_series_left_out`:                         0,
	})
	lagAge := got[ofGroup("consumer_lag_latency_milliseconds", "pullers", "Orders")]
	if readyAge := got[ofGroup("consumer_queueing_latency_milliseconds", "pullers", "Orders")]; readyAge <= 0 || lagAge < readyAge {
		t.Errorf("the oldest unconsumed message is %v ms old, the oldest undelivered one %v ms", lagAge, readyAge)
	}
	if n := got[ofTopic("throughput_in_total", "normal", "Orders")]; n < float64(pulled)+2000 || got["peregrine_queue_files"] < 3 {
		t.Errorf("%v bytes in, %v queue files", n, got["peregrine_queue_files"])
	}

	s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Orders"}, "")
	s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Kinds"}, "")
	s.call(wire.RequestDeleteSubscriptionGroup, &wire.DeleteSubscriptionGroupRequestHeader{GroupName: "grpcers"}, "") // keeps its offsets
	for series := range s.scrape() {
		if strings.Contains(series, "Orders") || strings.Contains(series, "Kinds") || strings.Contains(series, "grpcers") {
			t.Errorf("after the deletion: %s", series)
		}
	}
	s.send("Orders", 0, "again")
	s.awaitSeries(map[string]float64{ofTopic("messages_in_total", "normal", "Orders"): 1})
}

func TestRetriesOfPopCountForTheirTopic(t *testing.T) {
	s := startServer(t)
	s.send("T", 0, "x")
	h := &wire.PopMessageRequestHeader{ConsumerGroup: "g", Topic: "T", QueueID: -1, MaxMsgNums: 1, InvisibleTime: 50, PollTime: 20_000}
	s.call(wire.RequestPopMessage, h, "")
	h.InvisibleTime = 3600_000
	s.call(wire.RequestPopMessage, h, "")
	retry := strings.NewReplacer(`is_retry="false"`, `is_retry="true"`).Replace
	s.awaitSeries(map[string]float64{
		ofGroup("messages_out_total", "g", "T"): 1, retry(ofGroup("messages_out_total", "g", "T")): 1,
		ofGroup("consumer_lag_messages", "g", "T"): 0, retry(ofGroup("consumer_lag_messages", "g", "T")): 1,
	})
}

func TestExporterPortLabelsAndLimit(t *testing.T) {
	s := startServer(t, "metricsExporterType=PROM", "metricsPromExporterPort=0", `metricsLabel=zone:eu"1,k8s.pod:a`,
		"metricsOtelCardinalityLimit=2")
	for _, topic := range []string{"A", "B", "C"} {
		s.send(topic, 0, "x")
	}
	exporter := "http://" + s.printed(&s.log, `"serving metrics" addr=(127.0.0.1:\d+)`)
	for _, path := range []string{"/metrics", "/"} {
		_, page := s.get(exporter + path)
		if strings.Count(page, "\nrocketmq_messages_in_total{"+nodeLabels+`,zone="eu\"1",k8s_pod="a",`) != 2 ||
			strings.Contains(page, "\nperegrine_series_left_out 0") {
			t.Errorf("%s: %s", path, page)
		}
	}
	for _, path := range []string{"/debug/pprof/", "/api/overview", "/api/messages"} {
		if response, _ := s.get(exporter + path); response.StatusCode != http.StatusNotFound {
			t.Errorf("%s: %s", path, response.Status)
		}
	}
}

// BenchmarkScrape scrapes 2,000 topics with 4 queues and 3 groups, each of which lags in every
// queue. It should take less than 300 ms, including the first time.
func BenchmarkScrape(b *testing.B) {
	s := startServer(b)
	topics, groups := make([]string, 2000), []string{"billing", "shipping", "analytics"}
	for i := range topics {
		topics[i] = fmt.Sprintf("orders-region-%04d", i)
	}
	s.createTopics(topics...)
	for _, topic := range topics {
		for i := range int32(12) {
			s.send(topic, i%4, "x")
		}
	}
	for _, topic := range topics {
		for behind, group := range groups {
			s.do(s.conn, pullRequest(group, topic, 0, int64(behind), 1))
			for queue := range int32(4) {
				s.commit(group, topic, queue, int64(behind))
			}
		}
	}
	cpu := func() time.Duration {
		var usage syscall.Rusage
		s.check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
		return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}
	var first time.Duration
	var page bytes.Buffer
	page.Write(make([]byte, 16<<20)) // so that the client takes no page faults
	cpuBefore := cpu()
	for began := time.Now(); b.Loop(); first = cmp.Or(first, time.Since(began)) {
		response, err := http.Get(s.url + "/metrics")
		s.check(err)
		page.Reset()
		_, err = page.ReadFrom(response.Body)
		s.check(errors.Join(err, response.Body.Close()))
	}
	b.ReportMetric(float64((cpu()-cpuBefore).Milliseconds())/float64(b.N), "cpu-ms/op")
	b.ReportMetric(float64(first.Milliseconds()), "first-ms")
	b.ReportMetric(float64(strings.Count(page.String(), "\n")), "lines")
	if n := strings.Count(page.String(), "\nrocketmq_consumer_lag_latency_milliseconds{"); n != 6000 && b.N > 5 {
		b.Errorf("%d ages", n)
	}
}

package node

import (
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"peregrine/broker"
	"peregrine/broker/front/grpc"
	"peregrine/broker/monitor"
	"peregrine/broker/stats"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/diagnosis"
	"peregrine/perf"
	"peregrine/store"
	"peregrine/wire"
)

// scrape writes the metrics that have Apache RocketMQ's names (BrokerMetricsManager,
// RemotingMetricsManager and DefaultStoreMetricsManager), and our own that are labelled by group.
type scrape struct {
	page    *perf.Page
	broker  *broker.Broker // nil until the ports are open; only the descriptions are written then
	view    *monitor.Monitor
	node    string // the labels of every rocketmq_ series
	limit   int    // label sets per metric
	leftOut int
	// isMaster is set on a master. Only a master writes the series about state that every replica
	// has, so that a sum over all nodes counts that state once.
	isMaster bool
}

// row is one label set and the source of its values.
type row[T any] struct {
	labels string
	of     T
	owner  account.ID
}

func (n *Node) writeByTopicAndGroup(page *perf.Page) {
	c := &scrape{page: page}
	if n.running.Load() {
		cfg := n.live.Get()
		extra, _ := cfg.MetricsLabels() // checked when the configuration was loaded
		c.broker = n.broker
		c.view = n.broker.Monitor()
		c.isMaster = c.view.IsMaster()
		c.limit = cfg.MetricsOtelCardinalityLimit
		c.node = perf.Labels(perf.Labels("", "cluster", cfg.BrokerClusterName, "node_id", cfg.BrokerName, "node_type", "broker"), extra...)
	}
	c.writeBroker()
	c.writeSends()
	c.writeDeliveries()
	c.writeProgress()
	c.writeClients()
	c.writeCalls()
	c.writeGroups()
	c.writeHolds()
	c.writeDiagnoses()
	c.writeTier()
	c.writeQuotas()
	page.Family("peregrine_series_left_out", "label sets that this scrape omits (metricsOtelCardinalityLimit, or no time for ages)",
		perf.Gauge)
	page.Sample("", float64(c.leftOut))
}

// collect returns the label sets of one metric with their values, as list adds them. If there are
// more than metricsOtelCardinalityLimit, the accounts with the most rows lose their last rows
// first. base and labels are the arguments of perf.Labels.
func collect[T any](c *scrape, list func(add func(of T, base string, labels ...string))) (rows []row[T]) {
	if c.broker == nil {
		return nil
	}
	total := 0
	counts := map[account.ID]int{}
	list(func(of T, base string, labels ...string) {
		total++
		owner := c.ownerOf(labels)
		if counts[owner] < c.limit {
			counts[owner]++
			rows = append(rows, row[T]{perf.Labels(base, labels...), of, owner})
		}
	})
	rows = owners.Trim(rows, int64(c.limit), func(r row[T]) (account.ID, int64) { return r.owner, 1 })
	c.leftOut += total - len(rows)
	return rows
}

// ownerOf returns the account of the group and topic among labels.
func (c *scrape) ownerOf(labels []string) account.ID {
	if !c.view.Config().HasPolicies() {
		return account.None
	}
	var group, topic string
	for label := range slices.Chunk(labels, 2) {
		switch label[0] {
		case "consumer_group", "group":
			group = label[1]
		case "topic":
			topic = label[1]
		}
	}
	return c.broker.OwnerOf(group, topic)
}

// write writes a gauge or, if its name ends in _total, a counter. It omits negative values.
func write[T any](c *scrape, rows []row[T], name, help string, value func(T) int64) {
	kind := perf.Gauge
	if strings.HasSuffix(name, "_total") {
		kind = perf.Counter
	}
	c.page.Family(name, help, kind)
	for _, r := range rows {
		if v := value(r.of); v >= 0 {
			c.page.Sample(r.labels, float64(v))
		}
	}
}

// writeHistogram writes a histogram whose bounds and sums are divided by unit.
func writeHistogram(c *scrape, rows []row[*stats.Counts], name, help string, bounds stats.Bounds, unit float64) {
	scaled := scaleBounds(bounds, unit)
	c.page.Family(name, help, perf.Histogram)
	for _, r := range rows {
		c.page.Buckets(r.labels, scaled, r.of.Buckets[:], float64(r.of.Sum)/unit)
	}
}

// scaleBounds returns bounds divided by unit.
func scaleBounds(bounds stats.Bounds, unit float64) []float64 {
	scaled := make([]float64, len(bounds))
	for i, bound := range bounds {
		scaled[i] = float64(bound) / unit
	}
	return scaled
}

func itself(n int64) int64 { return n }

func countOf(c *stats.Counts) int64 { return int64(c.Count) }

func countsOf(h *stats.Histogram) *stats.Counts {
	counts := new(stats.Counts)
	h.AddTo(counts)
	return counts
}

func (c *scrape) storeLabels() string {
	return perf.Labels(c.node, "storage_medium", "disk", "storage_type", "local")
}

func (c *scrape) writeBroker() {
	type snapshot = *broker.Stats
	node := collect(c, func(add func(snapshot, string, ...string)) { add(new(c.broker.Stats()), c.node) })
	write(c, node, "rocketmq_topic_number", "topics", func(s snapshot) int64 { return int64(s.Topics) })
	write(c, node, "rocketmq_consumer_group_number", "subscription groups", func(s snapshot) int64 { return int64(s.Groups) })
	write(c, node, "rocketmq_broker_permission", "brokerPermission",
		func(snapshot) int64 { return int64(c.view.Config().BrokerPermission) })

	store := collect(c, func(add func(snapshot, string, ...string)) { add(node[0].of, c.storeLabels()) })
	write(c, store, "rocketmq_storage_size_bytes", "used bytes of the log's partition", func(snapshot) int64 {
		if usage, err := c.view.DiskUsage(); err == nil {
			return usage.Used
		}
		return -1
	})
	write(c, collect(c, func(add func(int64, string, ...string)) {
		if usage, err := c.view.DiskUsage(); err == nil {
			add(usage.Usable, c.node)
		}
	}), "peregrine_disk_free_bytes", "free bytes of the log's emptiest partition; absent if unknown", itself)
	write(c, store, "rocketmq_storage_flush_behind_bytes", "bytes stored but not yet synced",
		func(s snapshot) int64 { return max(0, int64(s.Wrote-s.Flushed)) })
	write(c, store, "rocketmq_storage_dispatch_behind_bytes", "bytes stored but not yet visible to consumers",
		func(s snapshot) int64 { return s.Dispatch.LagBytes })
	write(c, store, "rocketmq_storage_message_reserve_time_milliseconds", "age of the oldest message in the log", oldestAgeMillis)
	write(c, store, "rocketmq_timer_enqueue_lag", "timer messages not yet scheduled", func(s snapshot) int64 { return s.Timers.Uncopied })
	write(c, store, "rocketmq_timer_dequeue_latency_milliseconds", "how long the next timer message is overdue",
		func(s snapshot) int64 { return int64(s.Timers.Behind) })
	write(c, store, "rocketmq_timer_enqueue_total", "timer messages scheduled", func(s snapshot) int64 { return int64(s.Timers.Enqueued) })
	write(c, store, "rocketmq_timer_dequeue_total", "timer messages delivered", func(s snapshot) int64 { return int64(s.Timers.Delivered) })
	write(c, collect(c, func(add func(int64, string, ...string)) {
		if !c.isMaster {
			return
		}
		pending, base := c.view.PendingTimers(), c.storeLabels()
		for _, t := range c.view.Topics() {
			if n := pending[t.Name()]; n > 0 {
				add(n, base, "topic", t.Name())
			}
		}
	}), "rocketmq_timing_messages", "timer messages not yet due, by topic; only on a master", itself)

	own := collect(c, func(add func(*monitor.Monitor, string, ...string)) { add(c.view, "") })
	write(c, own, "peregrine_queue_files", "ConsumeQueue files in use", (*monitor.Monitor).QueueFiles)
	write(c, own, "peregrine_traffic_uncounted_total", "updates of counters by topic and group that were dropped for lack of memory",
		func(m *monitor.Monitor) int64 { return int64(m.Uncounted()) })
}

func (c *scrape) writeSends() {
	sends := collect(c, func(add func(*stats.Counts, string, ...string)) {
		for _, t := range c.view.Topics() {
			for kind := range stats.MessageTypes {
				if h := t.Traffic.Received[kind].Load(); h != nil {
					add(countsOf(h), c.node, "is_system", c.isSystem(t.Name(), ""), "message_type", kind.String(), "topic", t.Name())
				}
			}
		}
	})
	write(c, sends, "rocketmq_messages_in_total", "messages that clients sent, by topic and message type", countOf)
	write(c, sends, "rocketmq_throughput_in_total", "bytes of their records", func(c *stats.Counts) int64 { return c.Sum })
	writeHistogram(c, sends, "rocketmq_message_size", "sizes of their records in bytes", stats.SizeBounds, 1)

	commits := collect(c, func(add func(*stats.Counts, string, ...string)) {
		for _, t := range c.view.Topics() {
			if h := t.Traffic.Committed.Load(); h != nil {
				add(countsOf(h), c.node, "topic", t.Name())
			}
		}
	})
	write(c, commits, "rocketmq_commit_messages_total", "transactions committed, by topic", countOf)
	writeHistogram(c, commits, "rocketmq_finish_message_latency_milliseconds",
		"time from a half message to its commit, by topic; in seconds despite the name, as in Apache RocketMQ", stats.TransactionBounds, 1)
	write(c, collect(c, func(add func(int64, string, ...string)) {
		for _, t := range c.view.Topics() {
			if n := t.Traffic.RolledBack.Load(); n > 0 {
				add(int64(n), c.node, "topic", t.Name())
			}
		}
	}), "rocketmq_rollback_messages_total", "transactions rolled back, by topic", itself)
}

func (c *scrape) isSystem(topic, group string) string {
	return strconv.FormatBool(c.view.IsSystem(topic, group))
}

func (c *scrape) labelsOf(s monitor.Subscription) []string {
	return []string{"consumer_group", s.Group, "is_retry", strconv.FormatBool(s.Retry), "is_system", c.isSystem(s.Topic, s.Group),
		"topic", s.Topic}
}

func (c *scrape) writeDeliveries() {
	type traffic = *monitor.Traffic
	rows := collect(c, func(add func(traffic, string, ...string)) {
		all := c.view.Traffic()
		for i := range all {
			add(&all[i], c.node, c.labelsOf(all[i].Subscription)...)
		}
	})
	write(c, rows, "rocketmq_messages_out_total", "messages pulled or popped, by topic and group",
		func(t traffic) int64 { return t.Messages })
	write(c, rows, "rocketmq_throughput_out_total", "bytes of their records", func(t traffic) int64 { return t.Bytes })
	// Write this series even while it is 0. If it first appeared with the value 1, Prometheus's
	// increase() would miss the first dead letter.
	write(c, rows, "rocketmq_send_to_dlq_messages_total", "messages moved to the dead letter queue, by topic and group",
		func(t traffic) int64 { return t.DeadLetters })
}

func (c *scrape) writeProgress() {
	type progress = *monitor.Progress
	rows := collect(c, func(add func(progress, string, ...string)) {
		if !c.isMaster {
			return
		}
		all, leftOut := c.view.Progress(nil)
		c.leftOut += leftOut + c.view.AddAges(all[:min(len(all), c.limit)])
		for i := range all {
			add(&all[i], c.node, c.labelsOf(all[i].Subscription)...)
		}
	})
	age := func(p progress, ms int64) int64 {
		if !p.HasAges {
			return -1
		}
		return ms
	}
	write(c, rows, "rocketmq_consumer_lag_messages", "messages that a group has not consumed, by topic and group; only on a master",
		progress.Lag)
	write(c, rows, "rocketmq_consumer_ready_messages", "of these, not yet delivered", func(p progress) int64 { return p.Ready })
	write(c, rows, "rocketmq_consumer_inflight_messages", "of these, delivered but not yet committed or acknowledged",
		func(p progress) int64 { return p.InFlight })
	write(c, rows, "rocketmq_consumer_lag_latency_milliseconds", "age of the oldest unconsumed message, or 0",
		func(p progress) int64 { return age(p, int64(p.LagAge)) })
	write(c, rows, "rocketmq_consumer_queueing_latency_milliseconds", "age of the oldest undelivered message, or 0",
		func(p progress) int64 { return age(p, int64(p.ReadyAge)) })
}

func (c *scrape) writeClients() {
	// By the labels that follow c.node.
	producers, consumers := map[string]int64{}, map[string]int64{}
	if c.isMaster {
		modes := map[string]string{}
		for _, g := range c.view.Groups() {
			modes[g.Name] = g.Mode()
		}
		for _, client := range withoutRepeats(c.view.Clients()) {
			labels := perf.Labels("", "language", strings.ToLower(client.Language.String()), "protocol_type", client.Protocol(),
				"version", versionLabel(client.Release()))
			if n := int64(len(client.Producers)); n > 0 {
				if client.SDK != "" {
					// The producer groups of a gRPC client are just its topics, so count it as one
					// producer.
					n = 1
				}
				producers[labels] += n
			}
			for _, group := range client.Consumers {
				if mode, exists := modes[group]; exists {
					consumers[perf.Labels(labels, "consume_mode", mode, "consumer_group", group, "is_system", c.isSystem("", group))]++
				}
			}
		}
	}
	sorted := func(counts map[string]int64) []row[int64] {
		return collect(c, func(add func(int64, string, ...string)) {
			for _, labels := range slices.Sorted(maps.Keys(counts)) {
				add(counts[labels], c.node+","+labels)
			}
		})
	}
	write(c, sorted(producers), "rocketmq_producer_connections", "producers, by language, version and protocol; only on a master", itself)
	write(c, sorted(consumers), "rocketmq_consumer_connections", "consumers, also by group and consume mode", itself)
}

// withoutRepeats drops the registrations that slaves have forwarded for clients which are known
// already. A consumer sends its heartbeats to every replica.
func withoutRepeats(all []monitor.Client) []monitor.Client {
	known := map[string]bool{}
	for _, client := range all {
		if !client.Forwarded {
			known[client.ID] = true
		}
	}
	return slices.DeleteFunc(all, func(client monitor.Client) bool {
		repeats := client.Forwarded && known[client.ID]
		known[client.ID] = true
		return repeats
	})
}

// versionLabel turns 5.5.0 into v5_5_0.
func versionLabel(release string) string {
	if unicode.IsDigit(rune(release[0])) {
		release = "v" + release
	}
	return strings.NewReplacer(".", "_", "-", "_").Replace(strings.ToLower(release))
}

func (c *scrape) writeCalls() {
	rows := collect(c, func(add func(*stats.Counts, string, ...string)) {
		for call, counts := range c.view.Calls() {
			protocol := "remoting"
			request := call.Request
			response := wire.ResponseCode(call.Response).Name()
			result := "success"
			if call.GRPC {
				protocol = "grpc"
				request = snakeCase(call.Request)
				response = grpc.CodeName(call.Response)
			}
			if call.Oneway {
				result = "oneway"
			}
			add(&counts, c.node, "is_long_polling", strconv.FormatBool(call.Held), "protocol_type", protocol,
				"request_code", strings.ToLower(request), "response_code", strings.ToLower(response), "result", result)
		}
	})
	slices.SortFunc(rows, func(a, b row[*stats.Counts]) int { return strings.Compare(a.labels, b.labels) })
	writeHistogram(c, rows, "rocketmq_rpc_latency_milliseconds",
		"duration of requests other than pulls and gRPC streams; Remoting sends appear as send_message_v2 if they succeed",
		stats.CallBounds, 1e6)
}

// snakeCase turns SendMessage into Send_Message.
func snakeCase(name string) string {
	var b strings.Builder
	for i, r := range name {
		if i > 0 && unicode.IsUpper(r) {
			b.WriteByte('_')
		}
		b.WriteRune(r)
	}
	return b.String()
}

func (c *scrape) writeGroups() {
	var problems broker.GroupStats
	if c.isMaster {
		problems = c.broker.GroupStats()
	}
	byGroup := func(series []broker.GroupSeries) []row[int64] {
		return collect(c, func(add func(int64, string, ...string)) {
			for _, s := range series {
				add(int64(s.Value), "", "group", s.Group)
			}
		})
	}
	write(c, byGroup(problems.Lost), "peregrine_group_messages_lost_total",
		"messages that retention deleted before the group consumed them", itself)
	write(c, byGroup(problems.Conflicts), "peregrine_group_different_subscriptions",
		"distinct subscriptions in a group whose members disagree", itself)
	write(c, collect(c, func(add func(int64, string, ...string)) {
		for _, g := range c.view.Groups() {
			if c.isMaster && g.Online != nil {
				add(int64(g.Online.Rebalances()), "", "group", g.Name)
			}
		}
	}), "peregrine_group_rebalances_total", "changes of a group's members or topics since it came online", itself)
}

func (c *scrape) writeHolds() {
	holds := collect(c, func(add func(store.Hold, string, ...string)) {
		for _, h := range c.broker.Stats().Retention.Holds {
			add(h, "", "group", h.Group, "kind", h.Kind.String())
		}
	})
	write(c, holds, "peregrine_retention_held_bytes", "estimated bytes of the messages that are kept for a group, or of one kind",
		func(h store.Hold) int64 { return h.Bytes })
	write(c, holds, "peregrine_retention_sends_stop_seconds", "time until that hold fills the disk at its present rate, if it does",
		func(h store.Hold) int64 { return int64(math.Floor(h.StopsSendsIn.Seconds())) })
}

func (c *scrape) writeDiagnoses() {
	var reports []diagnosis.Report
	if c.isMaster {
		reports = c.view.DiagnoseAll(nil)
	}
	write(c, collect(c, func(add func(int64, string, ...string)) {
		for _, r := range reports {
			for i, f := range r.Findings {
				// The findings are sorted by cause, so this adds each cause once.
				if i == 0 || f.Cause != r.Findings[i-1].Cause {
					add(1, "", "cause", string(f.Cause), "group", r.Group)
				}
			}
		}
	}), "peregrine_group_problem", "1 for each cause that peregrine group why names; only on a master", itself)
	write(c, collect(c, func(add func(int64, string, ...string)) {
		for _, r := range reports {
			if c.view.Topic(wire.DLQPrefix+r.Group) != nil {
				add(r.DeadLetters, "", "group", r.Group)
			}
		}
	}), "peregrine_group_dead_letters", "dead letters that are neither redriven nor skipped; only on a master", itself)
}

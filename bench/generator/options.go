package generator

import (
	"cmp"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/broker/filter"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/wire"
	"peregrine/wire/client"
)

// DefaultTopic is the default topic. The generator creates and fills only topics with this prefix.
const DefaultTopic = "PeregrineBench"

func IsBenchTopic(topic string) bool { return strings.HasPrefix(topic, DefaultTopic) }

// Options describes a workload. Start from DefaultOptions or OptionsOf; the zero value is not
// valid.
type Options struct {
	Mode     string // the command: send, pull …
	Addr     string // broker, used if Namesrv is empty
	Namesrv  string // name servers separated by ; or , and tried in order
	Security client.Security

	Protocol string
	GRPCAddr string // of the broker or its proxy; if it is empty, the broker is asked for its port
	GRPCTLS  bool   // gRPC uses TLS with any certificate, unless Security has TLS

	Topic       string // with several Topics, they are Topic-0, Topic-1 …
	Topics      int
	Group       string           // producer group
	Queues      int              // of each topic; each connection sends to them round-robin
	Connections int              // producer connections
	Inflight    int              // closed loop: requests in flight per connection
	MaxInflight int              // open loop: total pending requests; further arrivals are skipped
	Rate        float64          // messages/s in an open loop; 0 selects a closed loop
	Poisson     bool             // open loop: random instead of evenly spaced arrivals
	Size        int              // body bytes of a message
	SizeMix     workload.SizeMix // overrides Size
	Compression float64          // target ratio for bodies of at least requests.CompressBytesMin; 0 disables
	Batch       int              // messages in a request
	Tags        string           // requests.AmountPlaceholder stands for the message's amount
	Keys        bool             // a unique key per message
	Key         string           // one key for all messages; excludes Keys
	Properties  int              // user properties per message
	Encoding    wire.Encoding
	Threads     int // 0 uses half the cores; at most one per connection

	// Consumers; see the modes pull, e2e, mixed and catchup.
	Groups          int
	PullConnections int     // per group
	PullBatch       int     // maximum messages per pull
	Backlog         int     // messages required before the run; with producers, only the last group reads them
	Delayed         float64 // share of messages with DelayLevel, 0 to 1
	DelayLevel      int
	Filter          string // a list of tags or an SQL92 expression; see isSQL
	Consumes        ConsumeKind
	MessageLimit    int // closed loop: total messages, rounded up to whole batches; 0 is unlimited

	Warmup   time.Duration // not measured
	Duration time.Duration // measured
	Drain    time.Duration // maximum wait after the last send

	CheckDispatch bool

	PID int // of a local broker, to measure its CPU time; 0 asks the brokers

	Keep    bool     // --keep
	cleanup *cleanup // see CleanUpLater

	ProfileDir  string // if set, broker profiles are saved here
	ProfileHTTP string // address of the broker's /debug/pprof/; empty asks a local broker
	// ProfileUser must be a Super user if the broker has access control. The default is the load's.
	ProfileUser wire.Credentials

	ProbeDir      string // if set, its device is measured before the run
	HistogramFile string // if set, receives an HdrHistogram log

	Started func() // if set, called after all preparations, just before the first request
	// OmitsSeries makes the measurement one interval, which an interrupt cannot shorten. Otherwise
	// the histograms are merged each second, and that takes a core for several milliseconds.
	OmitsSeries bool

	// The following come from a workload file; see workload.Stream.

	Kind          workload.Kind
	Delay         time.Duration
	Processing    time.Duration
	Shape         workload.Shape
	laggingGroups int // how many of the last groups read Backlog beside the producers

	// The following have no flags. They are for the workloads of interop/compare.

	TopicNames []string // if set, replaces the names that Topic and Topics give
	// ChooseQueue, if set, returns the queue of each send, as id × Topics + topic. It needs Threads
	// 1.
	ChooseQueue func() int
	// StartOf, if set, says whether a group reads a topic, and what share of the backlog it skips.
	StartOf func(group, topic int) (skipped float64, reads bool)
	// Invisible, if set, replaces the invisible time of the official push consumers.
	Invisible time.Duration
	Progress  *Progress // if set, is kept up to date during the run

	// checkFilter derives these from Filter.
	expression wire.SubscriptionData
	matcher    *filter.Matcher
	selected   measure.Selection

	// IsNeighbour gives the workers the lowest priority. It is for the last stream of a workload.
	// The other streams count only the messages that were due while this stream had its full
	// strength.
	IsNeighbour bool
}

// Progress lets another goroutine follow a run.
type Progress struct {
	Messages   atomic.Int64 // received by all groups or, without consumers, acknowledged
	IsComplete atomic.Bool  // the groups have received the whole backlog, or all of MessageLimit
}

// DefaultOptions returns a short closed-loop workload of small messages for a local broker.
func DefaultOptions() Options {
	return Options{
		Mode: "send", Addr: "127.0.0.1:10911", Protocol: workload.ProtocolPull, Topic: DefaultTopic, Topics: 1, Group: wire.BenchGroup,
		Queues: 8, Connections: 4, Inflight: 32, MaxInflight: 10_000,
		Size: 128, Batch: 1, Tags: "TagA", Encoding: wire.EncodingJSON, PullConnections: 4, PullBatch: 32, DelayLevel: 1,
		Kind: workload.Normal, laggingGroups: 1, Warmup: 2 * time.Second, Duration: 10 * time.Second, Drain: 10 * time.Second,
	}
}

// Check validates o and fills in derived defaults. Errors name the offending flag.
func (o *Options) Check() error {
	// Later checks rely on the ranges: delayOf, for example, indexes a table with DelayLevel.
	checks := []func() error{o.checkRanges, o.checkAddresses, o.checkProtocol, o.checkWorkload, o.checkTiming, o.checkMessages,
		o.checkFilter}
	for _, check := range checks {
		if err := check(); err != nil {
			return err
		}
	}

	if o.Consumes != ConsumeNothing && o.Groups == 0 {
		o.Groups = 1
	}
	o.Threads = cmp.Or(o.Threads, max(1, sysio.CPUCount()/2))
	o.Threads = min(o.Threads, o.Connections+o.Groups*o.PullConnections)
	return nil
}

func CheckRange(flag string, v, low, high int) error {
	if v < low || v > high {
		return fmt.Errorf("--%s %d: expected %d to %d", flag, v, low, high)
	}
	return nil
}

func (o *Options) checkRanges() error {
	return cmp.Or(
		CheckRange("connections", o.Connections, 0, connectionsMax),
		CheckRange("pull-connections", o.PullConnections, 0, connectionsMax),
		CheckRange("groups", o.Groups, 0, groupsMax),
		CheckRange("pull-batch", o.PullBatch, 0, pullBatchMax),
		CheckRange("backlog", o.Backlog, 0, backlogMax),
		CheckRange("delay-level", o.DelayLevel, 0, delayLevelMax),
		CheckRange("queues", o.Queues, 1, queuesMax),
		CheckRange("topics", o.Topics, 1, queuesMax),
		CheckRange("queues times --topics", o.Queues*o.Topics, 1, queuesMax),
		CheckRange("queues times --topics times --groups", o.Queues*o.Topics*o.Groups, 0, cursorsMax),
		CheckRange("pull-connections times --groups", o.PullConnections*o.Groups, 0, consumersMax),
		CheckRange("inflight", o.Inflight, 1, inflightPerMax),
		CheckRange("inflight times --connections", o.Inflight*o.Connections, 0, inflightSumMax),
		CheckRange("queues times --topics times --connections", o.Queues*o.Topics*o.Connections, 0, streamsMax),
		CheckRange("max-inflight", o.MaxInflight, 1, inflightSumMax),
		CheckRange("size", o.Size, 1, workload.BodyBytesMax),
		CheckRange("batch", o.Batch, 1, batchMax),
		CheckRange("properties", o.Properties, 0, propertiesMax),
		CheckRange("pid", o.PID, 0, math.MaxInt32),
		CheckRange("threads", o.Threads, 0, threadsMax),
	)
}

func (o *Options) checkAddresses() error {
	if o.Namesrv == "" {
		if err := CheckAddress("addr", o.Addr); err != nil {
			return err
		}
	}
	for _, addr := range nameServers(o.Namesrv) {
		if err := CheckAddress("namesrv", addr); err != nil {
			return err
		}
	}
	return nil
}

func (o *Options) checkProtocol() error {
	isGRPC := o.Protocol == workload.ProtocolGRPC
	sendsByGRPC := isGRPC && o.Connections > 0
	switch {
	case !isGRPC && o.Protocol != workload.ProtocolPull && o.Protocol != workload.ProtocolPop:
		return fmt.Errorf("--protocol %q: expected pull, pop or grpc", o.Protocol)
	case !isGRPC && o.GRPCAddr != "":
		return fmt.Errorf("--grpc %s: needs --protocol grpc", o.GRPCAddr)
	case o.Pops() && o.PullBatch > popBatchMax:
		return fmt.Errorf("--pull-batch %d: by POP and gRPC, brokers deliver at most %d messages at once", o.PullBatch, popBatchMax)
	case sendsByGRPC && (o.Batch > 1 || o.Compression > 0):
		return fmt.Errorf("--batch, --compression: the gRPC SDKs send single, uncompressed messages; use --protocol pull or pop")
	case sendsByGRPC && o.Delayed > 0:
		return fmt.Errorf("--delayed %g: with gRPC, a topic cannot have both delayed and normal messages; use --delayed 0", o.Delayed)
	case isGRPC && !utf8.ValidString(o.Topic+o.Group+o.Tags+o.Key+o.Filter):
		return fmt.Errorf("--topic, --group, --tags, --key, --filter: gRPC needs valid UTF-8")
	case o.GRPCAddr != "":
		return CheckAddress("grpc", o.GRPCAddr)
	}
	return nil
}

func (o *Options) checkWorkload() error {
	consuming := o.Consumes != ConsumeNothing
	least, most := o.sizes().Bounds()
	cannotCompress := o.Batch > 1 || most < requests.CompressBytesMin
	cannotDelay := o.DelayLevel == 0 || o.Batch > 1
	switch {
	case o.Connections == 0 && (!consuming || o.Consumes == ConsumeArriving):
		return fmt.Errorf("--connections 0: nothing would be sent")
	case consuming && (o.PullConnections == 0 || o.PullBatch == 0):
		return fmt.Errorf("--pull-connections, --pull-batch: nothing would be consumed")
	case o.Consumes == ConsumeArriving && least < requests.StampBytes:
		return fmt.Errorf("--size %d: at least %d bytes are needed to identify messages", least, requests.StampBytes)
	case !isFraction(o.Compression) || (o.Compression > 0 && cannotCompress):
		return fmt.Errorf("--compression %g: must be 0 to 1, needs bodies of at least %d bytes and excludes --batch",
			o.Compression, requests.CompressBytesMin)
	case !isFraction(o.Delayed) || (o.Delayed > 0 && cannotDelay):
		return fmt.Errorf("--delayed %g: must be 0 to 1, needs --delay-level and excludes --batch", o.Delayed)
	}
	return nil
}

// isFraction is false for NaN.
func isFraction(f float64) bool { return f >= 0 && f <= 1 }

func (o *Options) checkTiming() error {
	switch {
	case !(o.Rate >= 0 && o.Rate <= RateMax): // the negated form also rejects NaN
		return fmt.Errorf("--rate %g: expected 0 (closed loop) to %d messages/s", o.Rate, RateMax)
	case o.Duration < 10*time.Millisecond || o.Duration > DurationMax:
		return fmt.Errorf("--duration %v: expected 10ms to %v", o.Duration, DurationMax)
	case o.Warmup < 0 || o.Warmup > time.Hour:
		return fmt.Errorf("--warmup %v: expected 0s to 1h", o.Warmup)
	case o.Warmup > 0 && o.Consumes == ConsumeOnce:
		return fmt.Errorf("--warmup %v: must be 0s when the backlog is read only once", o.Warmup)
	case o.Delayed > 0 && o.Drain <= delayOf(o.DelayLevel):
		return fmt.Errorf("--drain %v: must exceed the %v delay of --delay-level %d", o.Drain, delayOf(o.DelayLevel), o.DelayLevel)
	case o.Drain < 0 || o.Drain > drainMax:
		return fmt.Errorf("--drain %v: expected 0s to %v", o.Drain, drainMax)
	}
	return nil
}

func (o *Options) checkMessages() error {
	_, most := o.sizes().Bounds()
	switch {
	case o.Topic == "" || len(o.topicNames()[o.Topics-1]) > 127:
		return fmt.Errorf("--topic %q: expected 1 to 127 characters", o.Topic)
	case o.Batch > 1 && o.batchBytes(most) > workload.BodyBytesMax:
		return fmt.Errorf("--batch %d of --size %d: %d bytes with their properties, expected at most %d",
			o.Batch, most, o.batchBytes(most), workload.BodyBytesMax)
	case strings.ContainsAny(o.Tags, "\x01\x02"):
		return fmt.Errorf("--tags: must not contain the bytes 0x01 or 0x02")
	case len(o.Key) > keyBytesMax || strings.ContainsAny(o.Key, "\x01\x02 "):
		return fmt.Errorf("--key: expected at most %d bytes, without spaces or the bytes 0x01 and 0x02", keyBytesMax)
	case o.Keys && o.Key != "":
		return fmt.Errorf("--keys and --key are mutually exclusive")
	case o.Group == "":
		return fmt.Errorf("--group: must not be empty")
	}
	return nil
}

// batchBytes returns the encoded size of a batch whose bodies have size bytes.
func (o *Options) batchBytes(size int) int {
	spec := o.frameSpec(&target{})
	return o.Batch * (size + len(message.AppendBatchElement(nil, 0, nil, spec.Properties(0))))
}

func (o *Options) topicNames() []string {
	if o.TopicNames != nil {
		return o.TopicNames
	}
	if o.Topics == 1 {
		return []string{o.Topic}
	}
	names := make([]string, o.Topics)
	for i := range names {
		names[i] = fmt.Sprint(o.Topic, "-", i)
	}
	return names
}

func (o *Options) frameSpec(t *target) requests.Spec {
	return requests.Spec{
		Encoding: o.Encoding, Group: o.Group, Topics: o.topicNames(), BrokerName: t.brokerName, Queues: t.queues,
		BodyBytes: o.Size, Batch: o.Batch, Tags: o.Tags, Keys: o.Keys, Key: o.Key, DelayLevel: o.delayLevel(), Compress: o.Compression,
		UserProperties: o.Properties, HasAmount: o.isSQL(), IsGRPC: o.Protocol == workload.ProtocolGRPC, Kind: o.Kind, Delay: o.Delay,
	}
}

// delayLevel returns DelayLevel, or 0 if no messages are delayed.
func (o *Options) delayLevel() int {
	if o.Delayed == 0 {
		return 0
	}
	return o.DelayLevel
}

// delayOf returns the delay of a level under the default messageDelayLevel.
func delayOf(level int) time.Duration {
	delays := [delayLevelMax + 1]time.Duration{0, 1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200}
	return delays[level] * time.Second
}

// sizes returns SizeMix, or a mix that contains only Size.
func (o *Options) sizes() workload.SizeMix {
	if len(o.SizeMix) > 0 {
		return o.SizeMix
	}
	return workload.SizeMix{{Bytes: o.Size, Weight: 1}}
}

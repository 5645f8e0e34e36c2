package report

import (
	"cmp"
	"fmt"
	"time"

	"peregrine/bench/cpuprofile"
	"peregrine/bench/workload"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
)

// Report is the result of one run, as written by --json. Times are in nanoseconds unless the name
// says otherwise.
type Report struct {
	Conditions Conditions `json:"conditions"`

	Seconds     float64 `json:"seconds"`     // measured length
	Interrupted bool    `json:"interrupted"` // ended early by the user
	Rate        float64 `json:"rate"`        // acknowledged messages/s
	BytesRate   float64 `json:"bytesRate"`   // body bytes/s, after compression

	// The bytes per second on the load's connections, without the headers of TCP and IP.
	NetworkIn  float64 `json:"networkIn"` // to the brokers
	NetworkOut float64 `json:"networkOut"`

	Offered   uint64 `json:"offered,omitempty"` // open loop: scheduled messages
	Skipped   uint64 `json:"skipped,omitempty"` // open loop: dropped at the in-flight limit
	Sent      uint64 `json:"sent"`
	Acked     uint64 `json:"acked"` // includes the drain but not the warm-up
	Unmatched uint64 `json:"strange,omitempty"`

	Consume *ConsumeResult `json:"consume,omitempty"`

	BrokerCPU        *BrokerCPU          `json:"brokerCpu,omitempty"`
	BrokerCPUMissing string              `json:"brokerCpuMissing,omitempty"` // why BrokerCPU is nil
	Profile          *cpuprofile.Profile `json:"profile,omitempty"`          // with Options.ProfileDir

	Errors       []ErrorCount  `json:"errors,omitempty"` // of the whole run, warm-up included
	Reconnects   int           `json:"reconnects,omitempty"`
	OutageMax    time.Duration `json:"outageMaxNs,omitempty"` // longest time without a connection
	Response     *Latency      `json:"response,omitempty"`    // open loop: from the intended send time
	Service      *Latency      `json:"service"`               // from the actual send time
	GeneratorLag *Latency      `json:"generatorLag,omitempty"`
	Clamped      uint64        `json:"clamped,omitempty"` // latencies above the histogram's range
	Spikes       []Spike       `json:"spikes,omitempty"`  // the worst, the longest first

	GeneratorCores float64         `json:"generatorCores"` // the generator's average CPU use
	GeneratorBusy  float64         `json:"generatorBusy"`  // share of the time in which its busiest thread worked
	Dispatch       *DispatchResult `json:"dispatch,omitempty"`
	Series         []SeriesPoint   `json:"series"`
	Phases         []PhaseResult   `json:"phases,omitempty"`
	Warnings       []string        `json:"warnings,omitempty"`
	Failures       []string        `json:"failures,omitempty"` // any entry makes the exit code 1

	Internals `json:"-"`
}

// Internals is what the commands need to know of a run, and what is not in its JSON.
type Internals struct {
	Stored              uint64 // acknowledged messages, with the warm-up
	ProfileMissing      string // why Profile is nil or incomplete, if a profile was asked for
	Mishandled          string // the wrong deliveries that no overload explains; for commands that excuse the other failures
	HaveConsumersLagged bool   // only `bench plan` finds that out
	HaveSlowListeners   bool   // the stream's processing time allows less than its rate
	HasMissedRate       bool
	StreamKind          workload.Kind
	LagFailure          string // the element of Failures that is about generator lag, or ""

	// A stream of a workload was at its full strength from Began until FullUntil.
	Began, FullUntil, LastResponse time.Time
}

// Conditions describes the workload and environment of a run.
type Conditions struct {
	Machine     sysio.Machine    `json:"machine"`
	Time        time.Time        `json:"time"`
	Brokers     []Broker         `json:"brokers"`
	Probe       *Probe           `json:"probe,omitempty"`
	Command     string           `json:"command"`            // send, pull …
	Mode        string           `json:"mode"`               // "open loop" or "closed loop"
	Arrivals    string           `json:"arrivals,omitempty"` // open loop: "constant" or "Poisson"
	TargetRate  float64          `json:"targetRate,omitempty"`
	Protocol    string           `json:"protocol"`
	Topic       string           `json:"topic"`
	Topics      int              `json:"topics"`
	BodyBytes   int              `json:"bodyBytes,omitempty"` // 0 with SizeMix or without producers
	SizeMix     workload.SizeMix `json:"sizeMix,omitempty"`
	Compression float64          `json:"compression,omitempty"` // target compression ratio
	Batch       int              `json:"batch"`
	Connections int              `json:"connections"`
	Inflight    int              `json:"inflight"` // per connection (closed loop) or total (open loop)
	Encoding    string           `json:"encoding"`
	TLS         bool             `json:"tls,omitempty"`
	Signed      bool             `json:"signed,omitempty"`
	Tags        string           `json:"tags"`
	Keys        bool             `json:"keys"`
	Key         string           `json:"key,omitempty"`        // the same for all messages
	Properties  int              `json:"properties,omitempty"` // user properties per message
	Threads     int              `json:"threads"`
	Warmup      float64          `json:"warmupSeconds"`

	Groups          int     `json:"groups,omitempty"`
	PullConnections int     `json:"pullConnections,omitempty"` // of each group
	PullBatch       int     `json:"pullBatch,omitempty"`
	Filter          string  `json:"filter,omitempty"`
	Backlog         int     `json:"backlog,omitempty"`
	Delayed         float64 `json:"delayed,omitempty"` // share of messages

	// Details has what else shapes the load, for the comparison of two results.
	Details string `json:"details,omitempty"`
}

// Broker describes a broker under test. Fields that it does not report are empty.
type Broker struct {
	Addr     string            `json:"addr"`
	Name     string            `json:"name,omitempty"`
	Version  string            `json:"version,omitempty"`
	Settings map[string]string `json:"settings,omitempty"`
	Queues   int               `json:"queues"`
}

// ErrorCount is the number of messages that failed with one code.
type ErrorCount struct {
	Code   int32  `json:"code"`
	Name   string `json:"name"`
	Count  uint64 `json:"count"`
	Remark string `json:"remark,omitempty"` // an example
}

// Latency is a latency distribution in nanoseconds.
type Latency struct {
	Count  int64   `json:"count"`
	MeanNs float64 `json:"meanNs"`
	MinNs  int64   `json:"minNs"`
	P50Ns  int64   `json:"p50Ns"`
	P90Ns  int64   `json:"p90Ns"`
	P99Ns  int64   `json:"p99Ns"`
	P999Ns int64   `json:"p99_9Ns"`
	P9999  int64   `json:"p99_99Ns"`
	MaxNs  int64   `json:"maxNs"`

	Curve []float64 `json:"curveMs,omitempty"` // see curveOf in package measure
}

// Title describes the workload in one line.
func (c *Conditions) Title() string {
	load := fmt.Sprintf("closed loop, %d in flight each", c.Inflight)
	if c.TargetRate > 0 {
		load = fmt.Sprintf("open loop, %.0f messages/s, %s arrivals, at most %d in flight", c.TargetRate, c.Arrivals, c.Inflight)
	}
	batch := ""
	if c.Batch > 1 {
		batch = fmt.Sprintf(" in batches of %d", c.Batch)
	}
	many := "s"
	if c.Connections == 1 {
		many = ""
	}
	size := fmt.Sprint(c.BodyBytes)
	if len(c.SizeMix) > 0 {
		size = c.SizeMix.String()
	}
	if c.Compression > 0 {
		batch = fmt.Sprintf(" compressed to %.0f %%", 100*c.Compression)
	}
	framing := c.Encoding + " headers"
	if c.Protocol == workload.ProtocolGRPC {
		framing = "gRPC"
	}
	title := fmt.Sprintf("%s %s B%s, %d connection%s, %s, %s", c.Command, size, batch, c.Connections, many, load, framing)
	if c.Connections == 0 { // the size of existing messages is unknown
		title = c.Command + ", " + framing
	}
	if c.Signed {
		title += ", signed"
	}
	if c.TLS {
		title += ", TLS"
	}
	if c.Topics > 1 {
		title += fmt.Sprintf(", %d topics", c.Topics)
	}
	if c.Groups > 0 {
		title += fmt.Sprintf("; consumer groups: %d, with %d connections each, %d messages per %s",
			c.Groups, c.PullConnections, c.PullBatch, c.pollName())
	}
	if c.Filter != "" {
		title += fmt.Sprintf(", filter %q", c.Filter)
	}
	return title
}

// pollName returns the name of the request with which the consumers ask for messages.
func (c *Conditions) pollName() string {
	if c.Protocol == workload.ProtocolGRPC {
		return "receive"
	}
	return c.Protocol
}

// HadNoArrival reports whether a stream is so rare that, by chance, no message was due.
func (rep *Report) HadNoArrival() bool {
	return rep.Conditions.Arrivals == "Poisson" && rep.Offered == 0
}

// ConsumeResult holds the consumer results of a run.
type ConsumeResult struct {
	Rate      float64       `json:"rate"`               // messages/s over all groups in the measured period
	BytesRate float64       `json:"bytesRate"`          // body bytes/s
	Requests  uint64        `json:"requests"`           // completed pulls, pops or receives
	Delivery  *Latency      `json:"delivery,omitempty"` // since the intended send time; excludes backlog groups and delayed messages
	Pull      *Latency      `json:"pull,omitempty"`     // round trip of those that brought messages
	Groups    []GroupResult `json:"groups"`
}

// GroupResult holds one consumer group's message counts, including warm-up and drain.
type GroupResult struct {
	Name       string `json:"name"`
	Lagging    bool   `json:"behind,omitempty"` // started with the backlog
	Received   uint64 `json:"received"`
	Lost       uint64 `json:"lost"` // acknowledged but not received, or skipped in a backlog
	Duplicates uint64 `json:"duplicates"`
	Reordered  uint64 `json:"reordered"` // relative to the same connection and queue
	Corrupt    uint64 `json:"corrupt"`   // or delivered although the filter excludes it
	Foreign    uint64 `json:"foreign"`   // messages that this run did not send
}

// ReceivedRate returns the consumers' rate, or 0 if there are none.
func (rep *Report) ReceivedRate() float64 {
	if rep.Consume == nil {
		return 0
	}
	return rep.Consume.Rate
}

// DispatchResult describes how long the acknowledged messages took to become visible after a run.
type DispatchResult struct {
	CaughtUp     bool    `json:"level"`        // everything acknowledged is visible
	AfterSeconds float64 `json:"afterSeconds"` // time waited since the last response
	Grown        int64   `json:"grown"`        // growth of the maximum offsets
	Acknowledged uint64  `json:"acknowledged"` // expected growth
	InTime       bool    `json:"inTime"`       // caught up within generator.DispatchLagMax, so the rate is valid
}

// NeighbourLoad is what a neighbour achieved in one run, including the warm-up.
type NeighbourLoad struct {
	// It ran at its full strength from Began until Until.
	Began  time.Time `json:"began"`
	Until  time.Time `json:"until"`
	Rate   float64   `json:"rate"` // messages or handshakes per second
	Sent   uint64    `json:"sent"`
	Errors uint64    `json:"errors"`
	Remark string    `json:"remark,omitempty"` // an example of the errors

	Mishandled string `json:"-"` // as in Internals
}

// CountErrors returns how many messages or requests went wrong in any way, and an example.
func (rep *Report) CountErrors() (count uint64, example string) {
	if rep.Skipped > 0 {
		count = rep.Skipped
		example = "too many sends were in flight"
	}
	for _, e := range rep.Errors {
		count += e.Count
		example = fmt.Sprintf("%s (%s)", e.Name, e.Remark)
	}
	for _, g := range cmp.Or(rep.Consume, &ConsumeResult{}).Groups {
		if wrong := g.Lost + g.Duplicates + g.Corrupt; wrong > 0 {
			count += wrong
			example = fmt.Sprintf("%d not received, %d duplicates, %d corrupt", g.Lost, g.Duplicates, g.Corrupt)
		}
	}
	return count, example
}

// PhaseResult is what has happened to one stream during a phase. A latency counts for the phase in
// which it has ended. The last phase includes the drain.
type PhaseResult struct {
	Name       string   `json:"name"`
	Second     float64  `json:"second"` // its start, from the end of the warm-up
	Seconds    float64  `json:"seconds"`
	Rate       float64  `json:"rate"` // acknowledged messages/s
	Response   *Latency `json:"response"`
	Delivery   *Latency `json:"delivery,omitempty"`
	BacklogMax int64    `json:"backlogMax"`

	// EndsBurst means that the load falls after this phase. RecoverySeconds is then the time until
	// the stream was as before the burst, or nil if the run has ended earlier.
	EndsBurst       bool     `json:"endsBurst,omitempty"`
	RecoverySeconds *float64 `json:"recoverySeconds,omitempty"`
}

// Probe holds a device's raw performance for log-style writes and syncs.
type Probe struct {
	Dir         string   `json:"dir"`
	FileSystem  string   `json:"fileSystem"`
	SyncWritten *Latency `json:"syncWritten"` // write and fdatasync of 4 KiB over blocks that hold data
	SyncFresh   *Latency `json:"syncFresh"`   // the same into unwritten extents, which also updates metadata
	WriteRate   float64  `json:"writeRate"`   // sequential bytes/s, synced every 32 MiB
}

// SeriesPoint is one second of the run.
type SeriesPoint struct {
	Second     float64           `json:"second"` // start of the interval, from the end of the warm-up
	Length     float64           `json:"length"` // seconds
	Acked      uint64            `json:"acked"`
	Received   uint64            `json:"received,omitempty"`
	Offered    uint64            `json:"offered,omitempty"`
	Skipped    uint64            `json:"skipped,omitempty"`
	NetworkIn  uint64            `json:"-"` // see Report
	NetworkOut uint64            `json:"-"`
	Backlog    int64             `json:"backlog,omitempty"` // deliveries that are due at its end, of all groups
	Errors     map[string]uint64 `json:"errors,omitempty"`
	P50Ns      int64             `json:"p50Ns"` // see Report.MainLatency
	P99Ns      int64             `json:"p99Ns"`
	MaxNs      int64             `json:"maxNs"`
}

// Spike is the slowest request of a time in which Report.MainLatency was far above its median.
type Spike struct {
	Second    float64 `json:"second"` // when the request was due, from the end of the warm-up
	LatencyNs int64   `json:"latencyNs"`
	// Cause is that of the broker's stall during the request, and GeneratorLateNs is for how long
	// the generator was held up during the request. A spike can have both, or neither.
	Cause           stalls.Cause `json:"cause,omitempty"`
	GeneratorLateNs int64        `json:"generatorLateNs,omitempty"`
	Explanation     string       `json:"explanation"` // says that in words, and is safe for a terminal
}

package main

import (
	"context"
	"time"

	"peregrine/bench/generator"
)

// deployment says where the stores of a row are.
type deployment int

const (
	onVolume     deployment = iota
	onThreeNodes            // the nodes share a volume with three times the limits
	onLocalDisk
)

// durableLoad describes a row of "compare durable".
type durableLoad struct {
	deployment deployment
	measure    func(d *durableComparison, ctx context.Context, s *side, r *row, duration time.Duration) (sample, error)
	figures    []durableFigure
	hasFloor   bool

	senders      int     // for measureBlockingSenders
	deliveryRate float64 // of the small application, per second
	// isFromStart gives each run a new peregrine with small log files, and a control.
	isFromStart bool
}

func (l *durableLoad) hasSide(name string) bool {
	switch name {
	case floorName:
		return l.hasFloor
	case loneName:
		return l.deployment == onThreeNodes
	case apacheAsyncName: // six brokers of Apache would take the cores and the memory from each other
		return l.deployment != onThreeNodes
	}
	return true
}

func (l *durableLoad) limitsOf(s *side) limits {
	if l.deployment == onThreeNodes && s.name != loneName {
		return limits{"threefold", replicaCount * standard.operations, replicaCount * standard.megabytes}
	}
	return standard
}

// sendsOf returns a closed loop of sends, to a topic that the small application does not read.
func sendsOf(connections, inflight, size int) func(*generator.Options) {
	return func(o *generator.Options) {
		o.Topic += "Sends"
		o.Connections = connections
		o.Inflight = inflight
		o.Size = size
	}
}

// durableWarmup is the key in side.warmed for apacheWarmupLoads.
const durableWarmup = "sends and deliveries"

var (
	producerLoad = &row{mode: "send", change: sendsOf(8, 128, bodyBytes)}
	// The bodies of the warm-up are small, because Apache's image keeps them until its last row.
	apacheWarmupLoads = []*row{
		{mode: "send", change: sendsOf(4, 32, 128)},
		{mode: "e2e", change: func(o *generator.Options) { o.Rate = 10_000 }},
	}
)

// durableRows run in this order. Rows with the same deployment are consecutive, so that Apache
// starts once for them. The row third is the last on its volume, because it writes the most.
var durableRows = []*row{
	deliveryRow("delivery-1k", "delivery at 1,000/s", 1000),
	deliveryRow("delivery-10k", "delivery at 10,000/s", 10_000),
	sendersRow("1-sender", "one blocking sender", 1),
	sendersRow("16-senders", "16 blocking senders on one connection", 16),
	{name: "pipelined", title: "8 × 128 sends of 128 B in flight", mode: "send", change: sendsOf(8, 128, 128),
		durable: &durableLoad{measure: (*durableComparison).measureSends, figures: sendFigures, hasFloor: true}},
	{name: "pipelined-after", title: "8 × 128 sends of 128 B in flight, after other loads", mode: "send", change: sendsOf(8, 128, 128),
		durable: &durableLoad{measure: (*durableComparison).measureSendsAfterOtherLoads, figures: sendFigures}},
	{name: "beside-reader", title: "delivery at 1,000/s beside a reader of the disk",
		durable: &durableLoad{measure: (*durableComparison).measureBesideReader, deliveryRate: 1000, figures: []durableFigure{
			{"p50, ms", "p50", toAlone}, {"p50 alone, ms", "aloneP50", reference{}}, bandwidthFigure}}},
	{name: "beside-producer", title: "delivery at 1,000/s beside a saturating producer",
		durable: &durableLoad{measure: (*durableComparison).measureBesideProducer, deliveryRate: 1000, figures: []durableFigure{
			{"p99, ms", "p99", reference{}}, bandwidthFigure}}},
	{name: "third", title: "a third of the volume, from the start",
		durable: &durableLoad{measure: (*durableComparison).measureThird, deliveryRate: thirdRate, isFromStart: true,
			figures: []durableFigure{{"slowest delivery, ms", "slowest", toControl}}}},

	{name: "three-nodes", title: "three nodes, delivery at 1,000/s",
		durable: &durableLoad{deployment: onThreeNodes, measure: (*durableComparison).measureDelivery, deliveryRate: 1000,
			figures: []durableFigure{{"p50, ms", "p50", toLoneBroker}}}},

	localSendsRow("local-pipelined", "local, 4 × 32 sends of 128 B in flight", 4, 32),
	localSendsRow("local-connections", "local, 200 blocking connections", 200, 1),
	localApplicationRow(pullApplicationRow),
	localApplicationRow(popApplicationRow),
	localApplicationRow(grpcApplicationRow),
}

var (
	sendFigures     = []durableFigure{{"messages/s", "rate", toAsyncFlush}}
	bandwidthFigure = durableFigure{"the neighbour's share of the bandwidth", "bandwidthShare", reference{}}
)

func deliveryRow(name, title string, rate float64) *row {
	figures := []durableFigure{{"p50, ms", "p50", toFloor}, {"p99, ms", "p99", toFloor},
		{"bytes to the device per message", "deviceBytes", toFloor}}
	return &row{name: name, title: title,
		durable: &durableLoad{measure: (*durableComparison).measureDelivery, deliveryRate: rate, figures: figures, hasFloor: true}}
}

func sendersRow(name, title string, senders int) *row {
	return &row{name: name, title: title, durable: &durableLoad{measure: (*durableComparison).measureBlockingSenders, senders: senders,
		figures: []durableFigure{{"messages/s", "rate", toFloor}}, hasFloor: true}}
}

func localSendsRow(name, title string, connections, inflight int) *row {
	return &row{name: name, title: title, mode: "send", change: sendsOf(connections, inflight, 128),
		durable: &durableLoad{deployment: onLocalDisk, measure: (*durableComparison).measureSends, figures: sendFigures, hasFloor: true}}
}

func localApplicationRow(application *row) *row {
	r := *application
	r.title = "local, " + r.title
	r.durable = &durableLoad{deployment: onLocalDisk, measure: (*durableComparison).measureApplicationAndKernel,
		figures: []durableFigure{{"CPU per message, µs", "cpu", toAsyncFlush}, {"kernel threads, µs", "kernelCPU", reference{}}}}
	return &r
}

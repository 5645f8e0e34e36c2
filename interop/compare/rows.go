package main

import (
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"peregrine/bench"
	"peregrine/bench/generator"
	benchworkload "peregrine/bench/workload"
	"peregrine/wire"
)

// setup is a broker configuration.
type setup int

const (
	asyncFlush setup = iota
	syncFlush
	secured    // ACL 2.0 and TLS
	paired     // a SYNC_MASTER and its slave
	withGRPC   // Apache runs inside its proxy
	manyLoops  // the broker sizes its threads for 16 cores, which gives peregrine 8 event loops
	replicated // three replicas in controller mode
	lockedDown // both replicated and secured

	// These have the full store on a volume, and a cgroup that limits the page cache.
	volumeAsync // Apache runs inside its proxy
	volumeSync
	volumeTakeover // Apache has run last on the store
)

func (s setup) isOnVolume() bool   { return s >= volumeAsync }
func (s setup) isReplicated() bool { return s == replicated || s == lockedDown }
func (s setup) isSecured() bool    { return s == secured || s == lockedDown }

// row is a workload. Unless it says otherwise, 4 connections with 32 requests in flight each send
// 128 B bodies with binary headers to 8 queues.
type row struct {
	name, title string
	setup       setup
	mode        string // of the load generator; or the application's protocol
	change      func(*generator.Options)
	// applicationRate is in messages per second. If it is set, the load is Application.java.
	applicationRate int
	// neighbour is the name of a bench.Neighbour. If it is set, the load is `bench neighbours`.
	neighbour string
	// volumeLoad is the load if the setup is on a volume.
	volumeLoad
	// tail, if set, is the load. The store is then empty, and on a volume whatever the setup.
	tail *tailLoad
	// durable is set in the rows of "compare durable", in which each side has its own setup.
	durable *durableLoad
}

func (r *row) isApplication() bool { return r.applicationRate > 0 }
func (r *row) hasNeighbour() bool  { return r.neighbour != "" }

// isGenerated reports whether the whole load is the one that options returns.
func (r *row) isGenerated() bool {
	return !r.setup.isOnVolume() && !r.hasNeighbour() && !r.isApplication()
}

// kind is equal for rows that run mostly the same code in a broker.
func (r *row) kind() string {
	switch {
	case r.isApplication():
		return r.name
	case r.hasNeighbour():
		return "neighbours"
	case r.setup == withGRPC:
		return "grpc-" + r.mode
	}
	return r.mode
}

// Rows with producers and consumers run at a fixed rate, so that every broker does the same work.
var rows = slices.Concat(fewQueueRows, neighbourRows(), manyQueueRows)

// The rows that the README has too.
var (
	pullApplicationRow = &row{name: "app-pull", title: "application, Remoting pull, 3,000/s", setup: withGRPC,
		mode: "pull", applicationRate: 3000}
	popApplicationRow = &row{name: "app-pop", title: "application, Remoting POP, 2,000/s", setup: withGRPC,
		mode: "pop", applicationRate: 2000}
	grpcApplicationRow = &row{name: "app-grpc", title: "application, gRPC over TLS, 1,000/s", setup: withGRPC,
		mode: "grpc", applicationRate: 1000}
	pipelinedRow = &row{name: "4-queues", title: "pipelined send, 4 queues", mode: "send",
		change: func(o *generator.Options) { o.Queues = 4 }}
	syncRow = &row{name: "sync", title: "pipelined send, SYNC_FLUSH", setup: syncFlush, mode: "send",
		change: func(o *generator.Options) { o.Queues = 4 }}
)

var fewQueueRows = []*row{
	pullApplicationRow,
	popApplicationRow,
	grpcApplicationRow,
	{name: "grpc-send", title: "pipelined gRPC send", setup: withGRPC, mode: "send"},
	{name: "grpc-receive", title: "pipelined gRPC receive and acknowledge", setup: withGRPC, mode: "pull"},
	pipelinedRow,
	syncRow,
	{name: "secured", title: "pipelined send, ACL and TLS", setup: secured, mode: "send",
		change: func(o *generator.Options) { o.Queues = 4 }},
	{name: "pair", title: "pipelined send, SYNC_MASTER and slave", setup: paired, mode: "send",
		change: func(o *generator.Options) { o.Queues = 4 }},
	{name: "4k", title: "pipelined send, 4 KiB", mode: "send", change: func(o *generator.Options) { o.Size = 4096 }},
	{name: "json", title: "pipelined send, JSON, key, 5 properties", mode: "send", change: func(o *generator.Options) {
		o.Encoding, o.Keys, o.Properties = wire.EncodingJSON, true, 5
	}},
	{name: "connections", title: "send, 1,000 connections", mode: "send", change: func(o *generator.Options) {
		o.Connections, o.Inflight = 1000, 1
	}},
	{name: "pull", title: "pull of a backlog in memory", mode: "pull", change: func(o *generator.Options) { o.Backlog = 100_000 }},
	{name: "groups", title: "50 groups, 2,000 sends/s", mode: "e2e", change: func(o *generator.Options) {
		o.Groups, o.PullConnections, o.Rate = 50, 1, 2000
	}},
}

// Thousands of queues come last, because they slow Apache down for as long as they exist.
var manyQueueRows = []*row{
	{name: "1k-queues", title: "pipelined send, 1,024 queues", mode: "send", change: func(o *generator.Options) { o.Queues = 1024 }},
	{name: "10k-queues", title: "pipelined send, 10,000 queues", mode: "send", change: func(o *generator.Options) { o.Queues = 10_000 }},
	{name: "10k-consumers", title: "10,000 queues consumed, 10,000 sends/s", mode: "e2e", change: func(o *generator.Options) {
		o.Queues, o.Rate = 10_000, 10_000
	}},
}

// options returns the load of a row that isGenerated.
func (r *row) options(addr string, duration time.Duration) generator.Options {
	o, _ := bench.OptionsOf(r.mode)
	o.Addr, o.Encoding, o.Warmup, o.Duration, o.Drain = addr, wire.EncodingBinary, 0, duration, drainMax
	if r.setup.isSecured() {
		o.Security, o.ProfileUser = securityOf(loadUser), adminUser
	}
	if r.setup == withGRPC {
		o.Protocol = benchworkload.ProtocolGRPC
	}
	if r.change != nil {
		r.change(&o)
	}
	if o.Backlog > 0 {
		o.Topic += "-" + r.name
	} else {
		o.Topic += fmt.Sprint("-", o.Queues)
	}
	return o
}

func rowNames(rows []*row) string {
	var names []string
	for _, r := range rows {
		names = append(names, r.name)
	}
	return strings.Join(names, ", ")
}

func (r *row) matches(pattern string) bool {
	matches, _ := path.Match(pattern, r.name) // a malformed pattern matches nothing
	return matches
}

// selectRows returns the named rows or, without names, all. A name may contain wildcards.
func selectRows(rows []*row, names []string) ([]*row, error) {
	for _, name := range names {
		if !slices.ContainsFunc(rows, func(r *row) bool { return r.matches(name) }) {
			return nil, fmt.Errorf("--only %s: expected any of %s", name, rowNames(rows))
		}
	}
	return slices.DeleteFunc(slices.Clone(rows), func(r *row) bool {
		return len(names) > 0 && !slices.ContainsFunc(names, r.matches)
	}), nil
}

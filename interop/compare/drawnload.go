package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"peregrine/bench"
	"peregrine/bench/generator"
	benchreport "peregrine/bench/report"
	benchworkload "peregrine/bench/workload"
	"peregrine/wire"
)

// Each message has an amount from 0 to 99, which decides the filters that it matches.
const storeTags = "tag-##"

var expressions = map[string]string{"none": "", "tag": "tag-00", "sql": "amount < 50"}

// When the invisible time ends, Apache reads its records of pops and acknowledgements again. With
// the usual minute, that work would disturb the later runs of all brokers.
const popInvisible = 2 * time.Hour

// options returns a load of the generator on count topics of a store, with the store's messages.
func (shape storeShape) options(mode, addr string, first, count int) generator.Options {
	o, _ := bench.OptionsOf(mode)
	o.Addr = addr
	o.Topics = count
	for topic := range count {
		o.TopicNames = append(o.TopicNames, topicName(first+topic))
	}
	o.Queues = shape.queues
	o.Size = shape.size
	o.Batch = shape.batch
	o.Tags = storeTags
	o.Keys = true
	o.Connections = min(o.Connections, 1)
	o.Warmup = 0
	o.Drain = drainMax
	return o
}

// options returns the background load of a workload: new groups and, if they are live, a producer
// that sends as fast as they can follow.
func (w workload) options(s *side, duration time.Duration) generator.Options {
	o := w.storeShape.options("catchup", s.Addr(), w.first, w.read)
	o.Backlog = 0 // whatever the topics have
	if w.lag == "live" {
		o = w.storeShape.options("e2e", s.Addr(), w.first, w.read)
		o.Rate = 0
		o.MessageLimit = w.logMB * 1e6 / w.size // bounds the disk space
	}
	o.Duration = duration
	o.Protocol = w.protocol
	if w.protocol == benchworkload.ProtocolGRPC {
		o.GRPCAddr = s.grpc
		o.Batch = 1
	}
	o.Inflight = max(1, min(liveWindow, requestBytesMax/w.size)/o.Batch)
	if w.protocol != benchworkload.ProtocolPull {
		o.PullBatch = min(o.PullBatch, requestBytesMax/w.size) // the response must fit in a frame
		o.Invisible = popInvisible
	}
	o.Group = fmt.Sprint("drawn-", time.Now().UnixMilli())
	o.Groups = w.groups
	o.PullConnections = w.connections
	o.Filter = expressions[w.filter]
	o.StartOf = w.startOf
	return o
}

// startOf assigns the topics to the groups in turn; see generator.Options.StartOf.
func (w workload) startOf(group, topic int) (skipped float64, reads bool) {
	if w.places == "spread" {
		skipped = float64(group) / float64(w.groups) / 2
	}
	period := min(w.groups, w.read)
	return skipped, group%period == topic%period
}

// generatedLoad is a background load that the load generator makes.
type generatedLoad struct {
	state   generator.Progress
	started chan struct{}
	done    chan struct{} // closed when the next two are set
	report  *benchreport.Report
	err     error
}

// prepareLoad returns when the generator has connected its clients. The end of ctx ends the load.
func prepareLoad(ctx context.Context, o generator.Options) (*generatedLoad, error) {
	l := &generatedLoad{started: make(chan struct{}), done: make(chan struct{})}
	connected := make(chan struct{})
	o.Progress = &l.state
	o.Started = func() {
		close(connected)
		select {
		case <-l.started:
		case <-ctx.Done():
		}
	}
	go func() {
		defer close(l.done)
		l.report, l.err = generator.Run(ctx, o, io.Discard)
	}()
	select {
	case <-connected:
		return l, nil
	case <-l.done:
		return nil, l.err
	}
}

func (l *generatedLoad) start(context.Context) { close(l.started) }

func (l *generatedLoad) progress(context.Context) (messages int64, isComplete bool, err error) {
	isComplete = l.state.IsComplete.Load()
	return l.state.Messages.Load(), isComplete, nil
}

// finish waits for the end of the load. A broker may repeat a message, or say that it is busy.
func (l *generatedLoad) finish(_ context.Context, m *sample) error {
	<-l.done
	if l.err != nil {
		return l.err
	}
	var failures error
	for _, e := range l.report.Errors {
		if wire.ResponseCode(e.Code) != wire.ResponseSystemBusy {
			failures = errors.Join(failures, fmt.Errorf("%d requests failed with %s: %s", e.Count, e.Name, e.Remark))
		}
	}
	for _, g := range l.report.Consume.Groups {
		m.repeated += float64(g.Duplicates)
		if g.Lost+g.Corrupt > 0 {
			return errors.Join(failures, fmt.Errorf("group %s lacks %d messages, and got %d wrong messages", g.Name, g.Lost, g.Corrupt))
		}
	}
	return failures
}

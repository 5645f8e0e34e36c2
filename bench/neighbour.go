package bench

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"strings"
	"time"

	"peregrine/wire/client"
)

const (
	handshakeGap = 5 * time.Millisecond
	// recordOverheadMax covers what a stored record has besides its body and its topic.
	recordOverheadMax = 256
)

// Neighbour is a load that shares a broker with the small application of `bench neighbours`.
type Neighbour struct {
	Name, Title string

	mode       string // of its workload; empty if it has no topic
	change     func(*Options)
	isCold     bool // the log is evicted from the page cache before each run
	handshakes bool
}

// Neighbours lists the neighbours in the order in which they run. It must not be modified.
var Neighbours = []*Neighbour{
	{Name: "none", Title: "no neighbour"},
	{Name: "memory", Title: "a backlog read from memory", mode: "pull", change: func(o *Options) { o.Backlog = 100_000 }},
	{Name: "disk", Title: "a backlog read from disk", mode: "catchup", isCold: true, change: func(o *Options) { o.Backlog = 1_000_000 }},
	{Name: "large", Title: "30 messages/s of 3 MB", mode: "send", change: func(o *Options) {
		o.Connections = 1
		o.Rate = 30
		o.Size = 3_000_000
	}},
	{Name: "handshakes", Title: "TLS handshakes, 5 ms apart", handshakes: true},
	{Name: "pipelines", Title: "4 connections × 256 sends of 1 KiB", mode: "send", change: func(o *Options) {
		o.Connections = 4
		o.Inflight = 256
	}},
	{Name: "connections", Title: "200 connections × 256 sends of 128 B", mode: "send", change: func(o *Options) {
		o.Connections = 200
		o.Inflight = 256
		o.Size = 128
	}},
}

func neighbourNamed(name string) (*Neighbour, error) {
	var names []string
	for _, n := range Neighbours {
		if n.Name == name {
			return n, nil
		}
		names = append(names, n.Name)
	}
	return nil, fmt.Errorf("--only %s: expected any of %s", name, strings.Join(names, ", "))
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

	mishandled string // see describeMishandled
}

// workload returns the options of a neighbour that has a mode. They keep it within --max-mib.
func (n *Neighbour) workload(all *neighboursOptions) Options {
	o := all.neighbourWorkload(n.mode, n.Name)
	o.Duration = all.warmup + all.duration
	o.cleanup = all.cleanupOf(&o)
	n.change(&o)
	messages := int(int64(all.maxMiB) << 20 / int64(o.Size+len(o.Topic)+recordOverheadMax))
	switch {
	case o.Backlog > 0:
		o.Backlog = min(o.Backlog, messages)
	case o.Rate > 0:
		o.Duration = min(o.Duration, time.Duration(float64(messages)/o.Rate*1000)*time.Millisecond)
	default:
		o.MessageLimit = messages
	}
	return o
}

// prepare creates the neighbour's topic, group and backlog with the shortest possible run.
func (n *Neighbour) prepare(ctx context.Context, all *neighboursOptions, notes io.Writer) error {
	if n.mode == "" {
		return nil
	}
	o := n.workload(all)
	o.Connections = min(o.Connections, 1)
	o.Duration = 10 * time.Millisecond
	o.MessageLimit = 1
	if _, err := Run(ctx, o, notes); err != nil || !n.isCold {
		return err
	}
	if err := EvictLog(all.pid, all.commitLog); err != nil {
		return fmt.Errorf("evicting the log from the page cache: %w", err)
	}
	return nil
}

// run generates the load, on threads of the lowest priority.
func (n *Neighbour) run(ctx context.Context, all *neighboursOptions) (NeighbourLoad, error) {
	if n.mode == "" {
		result := make(chan NeighbourLoad)
		go func() {
			runtime.LockOSThread()
			lowerThreadPriority()
			result <- n.runWithoutTopic(ctx, all)
		}()
		return <-result, nil
	}
	o := n.workload(all)
	o.hasLowPriority = true
	rep, err := Run(ctx, o, io.Discard)
	if err != nil {
		return NeighbourLoad{}, err
	}
	load := NeighbourLoad{Began: rep.began, Until: rep.fullUntil, Rate: rep.received(), Sent: rep.Sent, mishandled: rep.mishandled}
	if rep.Acked > 0 { // rep.Rate would count the idle time after MessageLimit
		load.Rate = float64(rep.Acked) / rep.lastResponse.Sub(rep.began).Seconds()
	}
	load.Errors, load.Remark = rep.countErrors()
	return load, nil
}

func (n *Neighbour) runWithoutTopic(ctx context.Context, all *neighboursOptions) NeighbourLoad {
	load := NeighbourLoad{Began: time.Now()}
	ctx, cancel := context.WithTimeout(ctx, all.warmup+all.duration)
	defer cancel()
	completed := 0
	for n.handshakes && ctx.Err() == nil {
		if err := handshake(all.addr, all.security); err != nil {
			load.Errors++
			load.Remark = err.Error()
		} else {
			completed++
		}
		time.Sleep(handshakeGap)
	}
	<-ctx.Done()
	load.Until = time.Now()
	load.Rate = float64(completed) / load.Until.Sub(load.Began).Seconds()
	return load
}

func handshake(addr string, security client.Security) error {
	ctx, cancel := context.WithTimeout(context.Background(), connectTimeout)
	defer cancel()
	socket, err := withAnyCertificate(security).DialSocket(ctx, addr)
	if err != nil {
		return err
	}
	return socket.Close()
}

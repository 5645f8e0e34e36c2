package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench"
	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// Parameters and targets of the tail latency benchmark.
const (
	tailRatioMax  = 2.0 // of p99.9
	tailWarmup    = time.Second
	tailColdTopic = bench.DefaultTopic + "Cold"
	tailColdCount = 300_000
	tailSlowPulls = 1024 // enough to fill the socket and the broker's outbound buffer
)

// disturbance is a background activity. begin starts it and returns a function that stops it.
type disturbance struct {
	name  string
	small bool // use the broker with small, frequently rolling files
	begin func(ctx context.Context) (end func() error, err error)
}

// measureTails compares p99.9 and maximum delivery latency at half load, with and without each
// disturbance.
func measureTails(ctx context.Context, o options, dir string) (passed bool, err error) {
	plain, err := startPeregrine(o.binary, filepath.Join(dir, "plain"), nil)
	if err != nil {
		return false, err
	}
	defer stopBroker(plain)
	small, err := startPeregrine(o.binary, filepath.Join(dir, "small"), map[string]string{
		"mappedFileSizeCommitLog": "16777216", "mappedFileSizeConsumeQueue": "20000", "maxHashSlotNum": "20000", "maxIndexNum": "80000"})
	if err != nil {
		return false, err
	}
	defer stopBroker(small)
	probe, err := bench.ProbeDevice(dir)
	if err != nil {
		return false, err
	}
	load, _ := bench.OptionsOf("e2e")
	load.Addr, load.Duration, load.Warmup, load.Encoding = plain.Addr(), burstTry, tailWarmup, wire.EncodingBinary
	most, err := sustained(ctx, o, load)
	if err != nil {
		return false, err
	}
	load.Rate, load.Duration = most/2, o.duration
	longest := float64(max(probe.SyncWritten.MaxNs, probe.SyncFresh.MaxNs))
	fmt.Printf("deliveries at %.0f/s, half of the %.0f/s that an open loop sustains; the longest sync of the device was %s\n\n",
		load.Rate, most, showTime(longest))

	t := table.NewWriter()
	t.AppendHeader(table.Row{"disturbance", "p99.9 without", "with", "ratio", "result", "longest without", "with",
		"within the longest sync"})
	passed = true
	unclean := ""
	for _, d := range disturbances(plain) {
		if !strings.Contains(d.name, o.only) {
			continue
		}
		var without, with, withoutMax, withMax []float64
		for round := range o.rounds {
			for pass := range 2 {
				disturbed := pass == round%2
				run := load
				end := func() error { return nil }
				if err := o.prepare(ctx); err != nil {
					return false, err
				}
				if disturbed && d.small {
					run.Addr = small.Addr()
				} else if disturbed {
					if end, err = d.begin(ctx); err != nil {
						return false, fmt.Errorf("%s: %w", d.name, err)
					}
				}
				rep, err := bench.Run(ctx, run, io.Discard)
				if err = errors.Join(err, end(), ctx.Err()); err != nil {
					return false, fmt.Errorf("%s: %w", d.name, err)
				}
				for _, f := range rep.Failures {
					passed, unclean = false, unclean+fmt.Sprintf("\nNot clean: %s, disturbed %v, round %d: %s",
						d.name, disturbed, round+1, f)
				}
				l := rep.Consume.Delivery
				fmt.Fprintf(os.Stderr, "%-40s disturbed %-5v p50 %s p99 %s p99.9 %s max %s%s\n",
					d.name, disturbed, showTime(float64(l.P50Ns)), showTime(float64(l.P99Ns)),
					showTime(float64(l.P999Ns)), showTime(float64(l.MaxNs)), failures(rep))
				if disturbed {
					with, withMax = append(with, float64(l.P999Ns)), append(withMax, float64(l.MaxNs))
				} else {
					without, withoutMax = append(without, float64(l.P999Ns)), append(withoutMax, float64(l.MaxNs))
				}
			}
		}
		a, b := bench.Median(without), bench.Median(with)
		result := func(holds bool) string {
			if holds {
				return "met"
			}
			passed = false
			return "MISSED"
		}
		stall := slices.Max(withMax)
		t.AppendRow(table.Row{d.name, showTime(a), showTime(b), fmt.Sprintf("%.2f", b/a), result(b/a <= tailRatioMax),
			showTime(slices.Max(withoutMax)), showTime(stall), result(stall <= longest)})
	}
	fmt.Println(t.RenderMarkdown() + "\n" + unclean)
	return passed, nil
}

func disturbances(p *interop.Peregrine) []disturbance {
	// repeat returns a disturbance that calls do periodically.
	repeat := func(pause time.Duration, do func(n int) error) func(context.Context) (func() error, error) {
		return func(ctx context.Context) (func() error, error) {
			ctx, stop := context.WithCancel(ctx)
			ended := make(chan error, 1)
			go func() { // ends with ctx
				for n := 0; ; n++ {
					if err := do(n); err != nil {
						ended <- err
						return
					}
					select {
					case <-ctx.Done():
						ended <- nil
						return
					case <-time.After(pause):
					}
				}
			}()
			return func() error { stop(); return <-ended }, nil
		}
	}
	get := func(path string) func(int) error {
		return func(int) error {
			_, err := p.Fetch(path)
			return err
		}
	}
	return []disturbance{
		{name: "frequent log, queue and index file rolls", small: true},
		{name: "ten new topics per second", begin: repeat(100*time.Millisecond, func(n int) error {
			return withClient(p.Addr(), func(c *interop.RawClient) error {
				return responseError(c.Call(wire.RequestUpdateAndCreateTopic,
					&wire.CreateTopicRequestHeader{Topic: fmt.Sprint("Tail", time.Now().UnixNano()), DefaultTopic: "TBW102",
						ReadQueueNums: 8, WriteQueueNums: 8, Perm: 6, TopicFilterType: "SINGLE_TAG"}, nil))
			})
		})},
		{name: "ten configuration updates per second", begin: repeat(100*time.Millisecond, func(n int) error {
			return withClient(p.Addr(), func(c *interop.RawClient) error {
				return responseError(c.Call(wire.RequestUpdateBrokerConfig, nil, fmt.Appendf(nil, "fileReservedTime=%d\n", 70+n%2)))
			})
		})},
		{name: "ten scrapes per second", begin: repeat(100*time.Millisecond, get("/metrics"))},
		{name: "CPU and heap profiles", begin: repeat(0, func(n int) error {
			return errors.Join(get("/debug/pprof/profile?seconds=1")(n), get("/debug/pprof/heap")(n))
		})},
		{name: "a consumer that does not read", begin: slowReader(p)},
		{name: "a consumer of cold messages", begin: coldReader(p)},
		{name: "retention deletes a file of 1 GiB", begin: deletion(p)},
	}
}

// expectGrowth returns a check that fails unless the counter has changed, to confirm that a
// disturbance took place.
func expectGrowth(p *interop.Peregrine, counter string) (check func() error, err error) {
	read := func() (string, error) {
		text, err := p.Fetch("/metrics")
		_, text, _ = strings.Cut(text, "\n"+counter+" ")
		value, _, _ := strings.Cut(text, "\n")
		return value, err
	}
	before, err := read()
	return func() error {
		after, err := read()
		if err == nil && after == before {
			err = fmt.Errorf("%s stayed at %q", counter, before)
		}
		return err
	}, err
}

// restart restarts the broker so that its segments are unmapped, like old ones. Mapped pages cannot
// be evicted on request, and a deleted file keeps its blocks while mapped.
func restart(ctx context.Context, p *interop.Peregrine) error {
	defer awaitQuiet(ctx)
	return errors.Join(p.Stop(syscall.SIGTERM), p.Start())
}

func logFiles(p *interop.Peregrine) ([]string, error) {
	return filepath.Glob(filepath.Join(p.StoreDir(), "commitlog", "0*"))
}

func withClient(addr string, do func(*interop.RawClient) error) error {
	c, err := interop.DialRaw(addr)
	if err != nil {
		return err
	}
	defer c.Close()
	return do(c)
}

func responseError(cmd *wire.Command, err error) error {
	if err == nil && cmd.Code != 0 {
		err = fmt.Errorf("code %d %s", cmd.Code, cmd.Remark)
	}
	return err
}

// slowReader pulls more than the socket holds and reads none of it.
func slowReader(p *interop.Peregrine) func(context.Context) (func() error, error) {
	return func(context.Context) (func() error, error) {
		wasDeferred, err := expectGrowth(p, "peregrine_pulls_set_aside_total")
		if err != nil {
			return nil, err
		}
		c, err := interop.DialRaw(p.Addr())
		if err != nil {
			return nil, err
		}
		var end wire.OffsetResponseHeader
		cmd, err := c.Call(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: bench.DefaultTopic}, nil)
		if err = responseError(cmd, err); err == nil {
			err = wire.DecodeHeader(cmd, &end)
		}
		if err != nil {
			c.Close()
			return nil, err
		}
		for n := range tailSlowPulls {
			h := interop.PullHeader(bench.DefaultTopic, 0, end.Offset-int64(32+n))
			h.MaxMsgNums = 32
			if err := c.Write(wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, c.NextOpaque(), h)); err != nil {
				c.Close()
				return nil, err
			}
		}
		return func() error { c.Close(); return wasDeferred() }, nil
	}
}

// coldReader repeatedly evicts the log from the page cache and reads old messages.
func coldReader(p *interop.Peregrine) func(context.Context) (func() error, error) {
	return func(ctx context.Context) (func() error, error) {
		fill, _ := bench.OptionsOf("catchup")
		fill.Addr, fill.Topic, fill.Backlog, fill.Size = p.Addr(), tailColdTopic, tailColdCount, 1024
		if _, err := bench.Run(ctx, fill, io.Discard); err != nil {
			return nil, err
		}
		files, err := logFiles(p)
		if err = errors.Join(err, restart(ctx, p)); err != nil {
			return nil, err
		}
		wasCold, err := expectGrowth(p, "peregrine_pulls_cold_total")
		if err != nil {
			return nil, err
		}
		ctx, stop := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { // ends with ctx
			ended <- withClient(p.Addr(), func(c *interop.RawClient) error {
				for ctx.Err() == nil {
					for _, name := range files {
						f, err := os.Open(name)
						if err == nil {
							err = errors.Join(evictPages(f), f.Close())
						}
						if err != nil {
							return err
						}
					}
					for q := range int32(8) {
						_, err := c.ReadQueue(tailColdTopic, q, 0, func(*message.View) error { return ctx.Err() })
						if err != nil && ctx.Err() == nil {
							return err
						}
					}
				}
				return nil
			})
		}()
		return func() error { stop(); return errors.Join(<-ended, wasCold()) }, nil
	}
}

// deletion expires the oldest segment at the end of the warm-up.
func deletion(p *interop.Peregrine) func(context.Context) (func() error, error) {
	const filesMin = 4 // the one to delete, the active one and those preallocated
	return func(ctx context.Context) (func() error, error) {
		files, err := logFiles(p)
		for ; err == nil && len(files) < filesMin; files, err = logFiles(p) {
			fill := bench.DefaultOptions()
			fill.Addr, fill.Size, fill.Duration = p.Addr(), 4096, time.Second
			if rep, err := bench.Run(ctx, fill, io.Discard); err != nil || rep.Acked == 0 {
				return nil, errors.Join(errors.New("the log cannot be filled"), err)
			}
		}
		if err != nil {
			return nil, err
		}
		expired := time.Now().AddDate(0, -1, 0)
		if err := errors.Join(restart(ctx, p), os.Chtimes(files[0], expired, expired)); err != nil {
			return nil, err
		}
		requested := make(chan error, 1)
		time.AfterFunc(tailWarmup, func() {
			requested <- withClient(p.Addr(), func(c *interop.RawClient) error {
				return responseError(c.Call(wire.RequestDeleteExpiredCommitLog, nil, nil))
			})
		})
		return func() error {
			err := <-requested
			if _, gone := os.Stat(files[0]); err == nil && gone == nil {
				err = fmt.Errorf("%s was not deleted", files[0])
			}
			return err
		}, nil
	}
}

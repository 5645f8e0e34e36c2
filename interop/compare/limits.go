package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench"
	"peregrine/internal/sysio"
)

const (
	copyBytes     = 256 << 20 // size of the destination mapping
	copyRounds    = 8
	copyPiece     = 64 << 10
	loopbackBytes = 4 << 30
	loopbackPiece = 256 << 10
)

// measureLimits prints the machine's network, disk and memory limits.
func measureLimits(ctx context.Context, o options, dir string) error {
	t := table.NewWriter()
	t.AppendHeader(table.Row{"limit", "measured"})
	bare, err := startBareGnet(ctx, o.binary)
	if err != nil {
		return err
	}
	defer bare.stop()
	synced, err := startBareGnet(ctx, o.binary, "--sync-dir", dir)
	if err != nil {
		return err
	}
	defer synced.stop()
	for _, r := range budgetRows() {
		s := bare.as(bareGnet)
		if slices.Contains(r.on, bareSynced) {
			s = synced.as(bareSynced)
		} else if !slices.Contains(r.on, bareGnet) {
			continue
		}
		opts := r.options()
		opts.Addr, opts.Duration = s.addr, o.duration
		rep, err := o.load(ctx, opts, os.Stderr)
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return err
		}
		t.AppendRow(table.Row{s.name + ": " + r.name, fmt.Sprintf("%.0f/s, p50 %s, p99 %s, generator %.2f cores",
			rateOf(rep), showTime(p50Of(rep)), showTime(p99Of(rep)), rep.GeneratorCores)})
	}
	probe, err := bench.ProbeDevice(dir)
	if err != nil {
		return err
	}
	for name, l := range map[string]*bench.Latency{"fdatasync of 4 KiB over written blocks": probe.SyncWritten,
		"fdatasync of 4 KiB into allocated blocks": probe.SyncFresh} {
		t.AppendRow(table.Row{name, fmt.Sprintf("p50 %s, p99 %s, max %s",
			showTime(float64(l.P50Ns)), showTime(float64(l.P99Ns)), showTime(float64(l.MaxNs)))})
	}
	t.AppendRow(table.Row{"sequential writes in syncs of 32 MiB", fmt.Sprintf("%.0f MB/s", probe.WriteRate/1e6)})
	copied, err := copyRate(dir)
	if err != nil {
		return err
	}
	t.AppendRow(table.Row{"64 KiB copies into a resident mapping", fmt.Sprintf("%.1f GB/s", copied/1e9)})
	looped, err := loopbackRate()
	if err != nil {
		return err
	}
	t.AppendRow(table.Row{"one loopback connection, writes of 256 KiB", fmt.Sprintf("%.1f GB/s", looped/1e9)})
	t.SortBy([]table.SortBy{{Number: 1}})
	machine := sysio.Fingerprint(dir)
	text := fmt.Sprintf("%s; load average %.2f.\n\n%s\n", machine, machine.Load[0], t.RenderMarkdown())
	fmt.Print(text)
	if o.results == "" {
		return nil
	}
	if err := os.MkdirAll(o.results, 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(o.results, "limits-"+time.Now().Format("20060102-150405")+".md"), []byte(text), 0o644)
}

// copyRate returns the bytes per second copied into a resident shared file mapping.
func copyRate(dir string) (float64, error) {
	f, err := sysio.OS{}.OpenFile(filepath.Join(dir, "copies"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	if err := f.Allocate(0, copyBytes); err != nil {
		return 0, err
	}
	m, err := f.Map(copyBytes)
	if err != nil {
		return 0, err
	}
	defer m.Unmap()
	piece, to := make([]byte, copyPiece), m.Bytes()
	round := func() {
		for at := 0; at < copyBytes; at += copyPiece {
			copy(to[at:], piece)
		}
	}
	round() // fault the pages in
	began := time.Now()
	for range copyRounds {
		round()
	}
	return copyRounds * copyBytes / time.Since(began).Seconds(), nil
}

func loopbackRate() (float64, error) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return 0, err
	}
	defer ln.Close()
	sent := make(chan error, 1)
	go func() {
		c, err := net.Dial("tcp", ln.Addr().String())
		if err == nil {
			piece := make([]byte, loopbackPiece)
			for n := 0; n < loopbackBytes && err == nil; n += loopbackPiece {
				_, err = c.Write(piece)
			}
			_ = c.Close()
		}
		sent <- err
	}()
	c, err := ln.Accept()
	if err != nil {
		return 0, err
	}
	defer c.Close()
	began := time.Now()
	n, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{c}, make([]byte, loopbackPiece))
	took := time.Since(began)
	if err == nil {
		err = <-sent
	}
	return float64(n) / took.Seconds(), err
}

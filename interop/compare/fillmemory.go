package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"peregrine/bench"
	"peregrine/internal/sysio"
)

const (
	fillFileBytes   = 8 << 40   // sparse; more than all runs read in total
	fillPieceBytes  = 4 << 20   // per read
	fillLeavesBytes = 768 << 20 // left free; the kernel reclaims only below this
)

// memoryFiller turns free memory into page cache by reading a sparse file, as on a machine that has
// run a broker for a while. Otherwise a virtual machine that returns free pages to its host must
// fault them back in during the measurement, which can cost more than the broker's work. A nil
// filler does nothing.
type memoryFiller struct {
	file *os.File
	at   int64 // next offset to read
	buf  []byte
}

// newMemoryFiller creates the sparse file in dir, which the caller removes.
func newMemoryFiller(dir string) (*memoryFiller, error) {
	f, err := os.Create(filepath.Join(dir, "nothing"))
	if err == nil {
		err = f.Truncate(fillFileBytes)
	}
	if err != nil {
		return nil, fmt.Errorf("filling memory (disable with --fill-memory=false): %w", err)
	}
	return &memoryFiller{file: f, buf: make([]byte, fillPieceBytes)}, nil
}

// fill reads the file until only fillLeavesBytes of memory are free.
func (m *memoryFiller) fill(ctx context.Context) error {
	if m == nil {
		return nil
	}
	free, err := sysio.MemFree()
	for ; err == nil && free > fillLeavesBytes; free -= fillPieceBytes {
		_, err = m.file.ReadAt(m.buf, m.at)
		m.at += fillPieceBytes
		err = errors.Join(err, ctx.Err())
	}
	return err
}

func (m *memoryFiller) summary() string {
	if m == nil {
		return "Free memory was not filled."
	}
	return "Free memory was filled with page cache before each run."
}

// prepare waits for the machine to become idle and fills its memory.
func (o options) prepare(ctx context.Context) error {
	awaitQuiet(ctx)
	return o.memory.fill(ctx)
}

// load is bench.Run on a prepared machine.
func (o options) load(ctx context.Context, load bench.Options, progress io.Writer) (*bench.Report, error) {
	if err := o.prepare(ctx); err != nil {
		return nil, err
	}
	return bench.Run(ctx, load, progress)
}

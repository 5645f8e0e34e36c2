package inspect

import (
	"errors"
	"io"
	"io/fs"
	"path/filepath"

	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// Checkpoint is the content of the checkpoint file, if it exists.
type Checkpoint struct {
	Exists bool
	format.Checkpoint
}

func parseCheckpoint(b []byte) (c Checkpoint, ok bool) {
	if len(b) < format.CheckpointFieldBytes {
		return c, false
	}
	return Checkpoint{Exists: true, Checkpoint: format.DecodeCheckpoint(b)}, true
}

func (d *Directory) readCheckpoint() error {
	finding := &Finding{Level: Fault, Kind: KindCheckpoint, File: "checkpoint", Position: -1, incomplete: true,
		Apache: "Apache RocketMQ creates a new one; after a crash it then scans up to 10 files back"}
	b := make([]byte, format.CheckpointBytes)
	n, err := d.readFile(filepath.Join(d.Root, "checkpoint"), b, 0)
	if errors.Is(err, fs.ErrNotExist) {
		if len(d.Log) > 0 {
			d.add(finding.format("the file is missing"))
		}
		return nil
	}
	if err != nil && err != io.EOF {
		return err
	}
	// An empty file is no fault if a running broker is just creating it.
	if n == 0 && d.Held {
		return nil
	}
	c, ok := parseCheckpoint(b[:n])
	if !ok || n < format.CheckpointBytes {
		d.add(finding.format("the file has %d bytes, expected %d", n, format.CheckpointBytes))
	}
	d.Checkpoint = c
	return nil
}

// readFile opens path for a single ReadAt.
func (d *Directory) readFile(path string, b []byte, off int64) (int, error) {
	return sysio.ReadFileAt(d.opts.FS, path, b, off)
}

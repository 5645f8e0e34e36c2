package inspect

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"peregrine/store/format"
)

// Checkpoint is the content of the checkpoint file (StoreCheckpoint of 5.5.0): six i64, then zeros up to 4096 bytes.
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
	finding := &Finding{Level: Fault, Kind: KindCheckpoint, File: "checkpoint", Position: -1,
		Original: "the original makes a new one; its next start after a crash has no beginning and scans up to 10 files back"}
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
	if n == 0 && d.Held { // it is being made
		return nil
	}
	c, ok := parseCheckpoint(b[:n])
	if !ok || n < format.CheckpointBytes {
		d.add(finding.format("it has %d bytes, expected are %d", n, format.CheckpointBytes))
	}
	d.Checkpoint = c
	return nil
}

// readFile reads at off into b; fewer bytes come with io.EOF.
func (d *Directory) readFile(path string, b []byte, off int64) (int, error) {
	f, err := d.opts.FS.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	return f.ReadAt(b, off)
}

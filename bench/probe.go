package bench

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"peregrine/internal/sysio"
)

// Probe holds a device's raw performance for log-style writes and syncs.
type Probe struct {
	Dir         string   `json:"dir"`
	FileSystem  string   `json:"fileSystem"`
	SyncWritten *Latency `json:"syncWritten"` // fdatasync of 4 KiB over blocks that hold data
	SyncFresh   *Latency `json:"syncFresh"`   // fdatasync of 4 KiB into unwritten extents, which also updates metadata
	WriteRate   float64  `json:"writeRate"`   // sequential bytes/s, synced every 32 MiB
}

const (
	probeSyncs      = 300
	probeSyncBytes  = 4 << 10
	probeWriteBytes = 1 << 20
	probeWrites     = 256
	// probeWritesPerSync stays below the kernel's background writeback threshold.
	probeWritesPerSync = 32
)

// withProbeFile calls use with a preallocated file in dir. The file is unlinked first, so it cannot
// outlive the process.
func withProbeFile(dir string, use func(f sysio.File) error) (err error) {
	path := filepath.Join(dir, fmt.Sprintf(".peregrine-bench-probe-%d", os.Getpid()))
	f, err := sysio.OS{}.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err == nil {
		if err = (sysio.OS{}).Remove(path); err == nil {
			err = f.Allocate(0, probeWrites*probeWriteBytes)
		}
		if err == nil {
			err = use(f)
		}
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		return fmt.Errorf("device probe: %w", err)
	}
	return nil
}

// ProbeDevice measures the device that holds dir by writing about 260 MB to a temporary file.
func ProbeDevice(dir string) (*Probe, error) {
	p := &Probe{Dir: dir, FileSystem: sysio.Fingerprint(dir).FileSystem}
	err := withProbeFile(dir, p.measure)
	return p, err
}

func (p *Probe) measure(f sysio.File) (err error) {
	syncs := func() (*Latency, error) {
		h := newHistogram()
		block := filler(probeSyncBytes)
		for i := range int64(probeSyncs) {
			if _, err := f.WriteAt(block, i*probeSyncBytes); err != nil {
				return nil, err
			}
			began := time.Now()
			if err := f.Datasync(); err != nil {
				return nil, err
			}
			_ = h.RecordValue(min(int64(time.Since(began)), latencyMaxNs))
		}
		return latencyOf(h), nil
	}
	p.SyncFresh, err = syncs()
	if err == nil {
		p.SyncWritten, err = syncs()
	}
	if err != nil {
		return err
	}
	large := filler(probeWriteBytes)
	start, synced := time.Now(), time.Duration(0)
	for i := range int64(probeWrites) {
		if _, err := f.WriteAt(large, i*probeWriteBytes); err != nil {
			return err
		}
		if (i+1)%probeWritesPerSync == 0 {
			began := time.Now()
			if err := f.Datasync(); err != nil {
				return err
			}
			synced += time.Since(began)
		}
	}
	// A broker overlaps copying with writeback, so the slower of the two is the limit.
	p.WriteRate = probeWrites * probeWriteBytes / max(synced, time.Since(start)-synced).Seconds()
	return nil
}

package measure

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"peregrine/bench/report"
	"peregrine/bench/requests"
	"peregrine/internal/syncprobe"
	"peregrine/internal/sysio"
)

const (
	probeSyncs        = 300
	probeSyncsTimeMax = time.Minute
	probeWriteBytes   = 1 << 20
	probeWrites       = 256
	// probeWritesPerSync stays below the kernel's background writeback threshold.
	probeWritesPerSync = 32
)

// ProbeDevice measures the device that holds dir by writing about 260 MB to a temporary file.
func ProbeDevice(dir string) (*report.Probe, error) {
	p := &report.Probe{Dir: dir, FileSystem: sysio.Fingerprint(dir).FileSystem}
	f, err := syncprobe.Create(sysio.OS{}, filepath.Join(dir, fmt.Sprintf(".peregrine-bench-probe-%d", os.Getpid())))
	if err == nil {
		err = errors.Join(probeFile(p, f), f.Close())
	}
	if err != nil {
		return p, fmt.Errorf("device probe: %w", err)
	}
	return p, nil
}

func probeFile(p *report.Probe, f sysio.File) (err error) {
	if err := f.Allocate(0, probeWrites*probeWriteBytes); err != nil {
		return err
	}
	syncs := func() (*report.Latency, error) {
		times, err := syncprobe.TimeSyncs(f, probeSyncs, probeSyncsTimeMax)
		if err != nil {
			return nil, err
		}
		h := newHistogram()
		for _, took := range times {
			_ = h.RecordValue(min(int64(took), LatencyMaxNs))
		}
		return LatencyOf(h), nil
	}
	p.SyncFresh, err = syncs()
	if err == nil {
		p.SyncWritten, err = syncs()
	}
	if err != nil {
		return err
	}
	large := requests.Filler(probeWriteBytes)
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

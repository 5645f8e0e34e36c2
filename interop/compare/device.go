package main

import (
	"fmt"

	"peregrine/bench"
)

// A send workload also passes if it reaches deviceShare of the device's limit: sequential write
// throughput or, for SYNC_FLUSH, the rate of the bare server that syncs. recordOverhead is the size
// of a generated record without its body (see `peregrine bench plan`).
const (
	deviceShare    = 0.8
	recordOverhead = 229
)

// device holds the measured limits of the disk.
type device struct {
	writeRate float64 // bytes per second
	syncP50   float64 // ns, overwriting 4 KiB
}

// probeDevice takes the best of three probes, since the device may be shared.
func probeDevice(dir string) (*device, error) {
	d := &device{}
	for i := range 3 {
		p, err := bench.ProbeDevice(dir)
		if err != nil {
			return nil, err
		}
		d.writeRate = max(d.writeRate, p.WriteRate)
		if p50 := float64(p.SyncWritten.P50Ns); i == 0 || p50 < d.syncP50 {
			d.syncP50 = p50
		}
	}
	return d, nil
}

// boundResult returns the result text for a send workload limited by the device, or "" if it is
// not. synced is the rate of the bare server that syncs, or 0 if the row does not use it.
func (d *device) boundResult(r budgetRow, perSecond, synced float64) string {
	o := r.options()
	share, of := perSecond*float64(o.Size+recordOverhead)/d.writeRate, "the device's sequential writes"
	if synced > 0 {
		share, of = perSecond/synced, bareSynced
	}
	if share < deviceShare || share > 1/deviceShare { // a rate far above the limit means a bad probe
		return ""
	}
	return fmt.Sprintf("met: %.0f %% of %s", 100*share, of)
}

func (d *device) summary() string {
	return fmt.Sprintf("Device: sequential writes %.0f MB/s; sync of 4 KiB over written blocks p50 %s.",
		d.writeRate/1e6, showTime(d.syncP50))
}

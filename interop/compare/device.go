package main

import (
	"fmt"

	"peregrine/bench"
)

// A row of sends is not asked for more than deviceShare of what the device takes: in sequential writes, or, in SYNC_FLUSH, of what a bare server answers that syncs
// requests before. recordOverhead is what a record of the load generator takes in the log beside its body (`peregrine bench plan`).
const (
	deviceShare    = 0.8
	recordOverhead = 229
)

// device is what the probes say that nobody's broker can exceed.
type device struct {
	writeRate float64 // bytes a second
	syncP50   float64 // ns, of 4 KiB over blocks that hold data
}

// probeDevice takes the best of three probes: others use the device too.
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

// excuse tells of a row of sends that misses its rate whether it reaches the device's share, in words; "" = it does not. synced is what the bare server reaches that
// syncs, 0 where it has no part in the row.
func (d *device) excuse(r budgetRow, perSecond, synced float64) string {
	o := r.options()
	share, of := perSecond*float64(o.Size+recordOverhead)/d.writeRate, "the device's sequential writes"
	if synced > 0 {
		share, of = perSecond/synced, bareSynced
	}
	if share < deviceShare || share > 1/deviceShare { // a limit that is passed by far was measured wrongly
		return ""
	}
	return fmt.Sprintf("holds: %.0f %% of %s", 100*share, of)
}

// said is the line of the report about the probes.
func (d *device) said() string {
	return fmt.Sprintf("Device: sequential writes %.0f MB/s; sync of 4 KiB over written blocks p50 %s.", d.writeRate/1e6, showTime(d.syncP50))
}

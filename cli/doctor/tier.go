package doctor

import (
	"context"
	"strings"
	"time"

	"peregrine/store/tiered"
)

const tierTimeout = 15 * time.Second

// checkTier reports whether the tier can be read and belongs to this broker.
func (d *doctor) checkTier() {
	if d.cfg.Tier == "" {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), tierTimeout)
	defer cancel()
	text, err := tiered.Describe(ctx, tiered.Offline{FS: d.fs, Config: d.cfg})
	if err == nil {
		err = tiered.CheckWritable(d.cfg)
	}
	if err != nil {
		problem, fix, _ := strings.Cut(err.Error(), "; ")
		d.add("tier", fail, problem, fix)
		return
	}
	d.add("tier", ok, text, "")
}

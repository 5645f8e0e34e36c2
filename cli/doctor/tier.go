package doctor

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
)

const tierTimeout = 15 * time.Second

// checkTier reports whether the tier can be used and belongs to this broker, or whether the
// store cannot start without it.
func (d *doctor) checkTier() {
	if d.cfg.Tier == "" {
		if err := tiered.CheckSwitchedOff(d.fs, d.cfg.StorePathRootDir); err != nil {
			d.failTier(err)
		}
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), tierTimeout)
	defer cancel()
	text, err := tiered.Describe(ctx, tiered.Offline{FS: d.fs, Config: d.cfg})
	if err == nil {
		err = cmp.Or(tiered.CheckWritable(d.cfg), tiered.Probe(ctx, d.fs, d.cfg))
	}
	if err != nil {
		d.failTier(err)
		return
	}
	d.add("tier", ok, text, "")
}

func (d *doctor) failTier(err error) {
	problem, fix, _ := strings.Cut(err.Error(), "; ")
	verdict := fail
	if errors.Is(err, objstore.ErrVersionKept) {
		verdict = warn
	}
	d.add("tier", verdict, problem, fix)
}

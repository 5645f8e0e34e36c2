package dump

import (
	"fmt"
	"os"
	"strings"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/store"
	"peregrine/store/inspect"
	"peregrine/store/tiered"
)

// startConfig returns the configuration to open the store with. If d is not nil, its file sizes
// apply.
func (o *options) startConfig(d *inspect.Directory) (*config.Config, error) {
	args := o.configArgs()
	if o.isDev {
		args = append(args, "peregrine.dev=true") // rebuilt files must have the sizes that it expects
		args = append(args, "namesrvAddr=")       // --dev would refuse a NAMESRV_ADDR that is set for clients
	}
	if d != nil {
		args = append(args, sizesOf(d)...)
	}
	cfg, _, err := cmdline.Load(args, config.Getenv, os.ReadFile)
	if err != nil {
		return nil, err
	}
	if cfg, err = store.WithFileSizes(o.fs, cfg); err != nil {
		return nil, err
	}
	cfg.Resolve(config.ThisMachine())
	cfg.CheckCRCOnRecover = true
	cfg.CleanResourceInterval = 0 // a repair must not run retention
	return cfg, nil
}

func sizesOf(d *inspect.Directory) (args []string) {
	if d.SegmentBytes > 0 {
		args = append(args, fmt.Sprintf("mappedFileSizeCommitLog=%d", d.SegmentBytes))
	}
	if d.QueueFileBytes > 0 {
		args = append(args, fmt.Sprintf("mappedFileSizeConsumeQueue=%d", d.QueueFileBytes))
	}
	if d.BatchFileBytes > 0 {
		args = append(args, fmt.Sprintf("mapperFileSizeBatchConsumeQueue=%d", d.BatchFileBytes))
	}
	for _, f := range d.Index {
		if f.Slots > 0 {
			return append(args, fmt.Sprintf("maxHashSlotNum=%d", f.Slots), fmt.Sprintf("maxIndexNum=%d", f.Items))
		}
	}
	return args
}

// knownCorrupt returns the ranges of the log that an earlier recovery has skipped.
func (o *options) knownCorrupt(where inspect.Options) []store.CorruptRange {
	cfg, err := o.startConfig(nil)
	if err != nil {
		return nil
	}
	return store.KnownCorrupt(where.FS, cfg)
}

// startupError returns the error with which the broker would refuse to start on the directory, or
// "". File sizes from --config take precedence over inferred ones, as they would for the broker.
func (o *options) startupError(where inspect.Options, d *inspect.Directory) string {
	if d != nil && d.Held {
		return ""
	}
	shown := d
	if o.config != "" {
		shown = nil
	}
	cfg, err := o.startConfig(shown)
	if err == nil {
		err = store.Check(where.FS, cfg)
	}

	// Only the broker's file shows that it would run without a tier. A restored directory is often
	// verified without that file.
	if err == nil && o.config != "" && cfg.Tier == "" {
		err = tiered.CheckSwitchedOff(where.FS, cfg.StorePathRootDir)
	}
	if err == nil {
		return ""
	}
	return strings.TrimPrefix(err.Error(), "store: ")
}

package dump

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/store/tiered"
)

// runTier describes or verifies the tier. It needs no store directory.
func (o *options) runTier(stdout, stderr io.Writer) error {
	cfg, _, err := cmdline.Load(o.configArgs(), config.Getenv, os.ReadFile)
	if err == nil && cfg.Tier == "" {
		err = errors.New("dump: peregrine.tier is not set; pass the broker's configuration with -c")
	}
	if err != nil {
		return exit.With(exit.Usage, err)
	}
	out, bar := output.New(stdout, o.json), output.NewProgress(stderr, "verifying the tier")
	where, code := tiered.Offline{FS: o.fs, Config: cfg, Progress: bar.Show}, exit.OK
	if !o.verify {
		text, err := tiered.Describe(context.Background(), where)
		if err != nil {
			return exit.With(exit.Store, fmt.Errorf("dump: %w", err))
		}
		if out.Line("%s", text); o.json {
			out.Object(map[string]string{"tier": text})
		}
		return exit.With(code, out.Flush())
	}
	v, err := tiered.Verify(context.Background(), where)
	if bar.End(); err != nil {
		return exit.With(exit.Store, fmt.Errorf("dump: %w", err))
	}
	for _, finding := range v.Findings {
		out.Line("%s", finding)
		code = exit.Failed
	}
	out.Line("tier: %d rounds, %d blocks, %d bytes, %d state files, %d gaps; a restore has the log from %d to %d",
		v.Rounds, v.Blocks, v.Bytes, v.Files, v.Gaps, v.Begin, v.End)
	if out.Line("%s", plural.Count(len(v.Findings), "finding")); o.json {
		out.Object(v)
	}
	return exit.With(code, out.Flush())
}

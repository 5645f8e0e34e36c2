package bench

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"peregrine/bench/generator"
)

func profileCommand() *cobra.Command {
	var out outputs
	cmd := &cobra.Command{
		Use:   "profile",
		Short: "Show where a running broker's CPU time goes, without generating load",
		Long:  "Profile a peregrine broker under its own traffic, and divide its CPU time into stages. This sends no messages.",
	}
	fs := cmd.Flags()
	options := workloadMode.bindFlags(fs, []string{"namesrv", "protocol", "grpc", "grpc-tls", "topics", "tags", "topic", "keep", "queues",
		"size", "warmup", "drain", "threads", "pid", "probe-dir", "hdr", "encoding"})
	fs.Lookup("duration").Usage = fmt.Sprintf("how long to profile, from 1s to %ds", generator.ProfileSecondsMax)
	fs.Lookup("profile").Usage = "also save the profiles, report.json and report.html with a flame graph in this directory"
	return withWorkload(cmd, options, &out, func(ctx context.Context, o generator.Options, stdout, stderr io.Writer) error {
		if o.Duration < time.Second || o.Duration > generator.ProfileSecondsMax*time.Second {
			return usageErrorf("--duration %v: expected 1s to %ds", o.Duration, generator.ProfileSecondsMax)
		}
		p, err := generator.ProfileLive(ctx, &o)
		if err != nil {
			return err
		}
		return out.write(stdout, stderr, p.Write, p, p.Page)
	})
}

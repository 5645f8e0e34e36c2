package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/broker/tables/topics"
	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/sysio"
	"peregrine/store/backup"
	"peregrine/store/tiered"
)

func restoreCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restore [flags] [key=value ...]",
		Short: "Rebuild a store directory from a backup or from tiered storage",
		Long: "Rebuild the store of a broker in an empty directory. Pass the broker's own flags and settings, including its\n" +
			"brokerName, and then start it as usual. In a cluster, restore every node. See docs/operate/backup.md.\n\n" +
			"To bring one deleted topic back while the brokers run, use \"peregrine topic restore\" instead.\n\n" +
			"Without --from, the store comes from the tiered storage that peregrine.tier names. If the lost broker still runs, it\n" +
			"then stops uploading. An interrupted restore from the tier continues when it is repeated.",
		DisableFlagParsing: true, // as for serve
		RunE:               restore,
	}
	cmd.Flags().AddFlag(cmdline.Flags().Lookup("config"))
	cmd.Flags().AddFlag(cmdline.Flags().Lookup("store"))
	cmd.Flags().AddFlagSet(new(cmdline.Restore).Flags())
	return cmd
}

func restore(cmd *cobra.Command, args []string) error {
	cfg, flags, err := cmdline.LoadRestore(args, config.Getenv, os.ReadFile)
	if errors.Is(err, cmdline.ErrHelp) {
		return cmd.Help()
	}
	if err != nil && strings.Contains(err.Error(), "unknown flag: --topic;") {
		err = errors.New(`restore rebuilds a whole store; for one topic, run "peregrine topic restore TOPIC --from DIRECTORY"`)
	}
	var until int64
	if err == nil {
		err = admin.ParseTime(flags.Until, &until)
	}
	if err == nil && cfg.Tier == "" && flags.From == "" {
		err = errors.New("restore: peregrine.tier is not set; pass --from with the directory of a backup, or -c broker.conf, " +
			"or peregrine.tier=s3://BUCKET/PREFIX")
	}
	if err != nil {
		return exit.With(exit.Usage, err)
	}
	cfg.Resolve(config.ThisMachine())
	ctx, stop := signal.NotifyContext(cmd.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	bar := output.NewProgress(cmd.ErrOrStderr(), "restoring the log")
	var summary string
	if flags.From != "" {
		o := backup.RestoreOptions{FS: sysio.OS{WritesSteadily: true}, Config: cfg, From: flags.From, Progress: bar.Show,
			SkipsDamaged: flags.SkipsDamaged, AcceptsWeaker: flags.AcceptsWeaker, DeletionsIn: topics.DeletionsIn}
		if flags.Until != "" {
			o.Until = time.UnixMilli(until)
		}
		o.Warn = func(err error) {
			bar.End()
			fmt.Fprintln(cmd.ErrOrStderr(), "warning:", output.Printable(err.Error()))
		}
		summary, err = restoreBackup(ctx, o)
	} else {
		summary, err = restoreTier(ctx, cfg, bar)
	}
	if bar.End(); err != nil && ctx.Err() != nil {
		return exit.With(exit.Failed, errors.New("restore: interrupted; repeat the command to continue"))
	} else if err != nil {
		return exit.With(exit.Store, fmt.Errorf("restore: %w", err))
	}
	fmt.Fprintln(cmd.OutOrStdout(), summary)
	return nil
}

func restoreBackup(ctx context.Context, o backup.RestoreOptions) (summary string, _ error) {
	m, err := backup.Restore(ctx, o)
	if err != nil {
		return "", err
	}
	summary = fmt.Sprintf("restored %s: broker %s as of %s, with %s of log", o.Config.StorePathRootDir, output.Printable(m.Broker),
		output.Time(m.Moment.UnixMilli()), humanize.IBytes(uint64(m.LogBytes)))
	if m.HasTier {
		summary += "; the messages that were only in the tier are not in the backup, see docs/reference/backups.md"
	}
	return summary, nil
}

func restoreTier(ctx context.Context, cfg *config.Config, bar *output.Progress) (summary string, _ error) {
	done, err := tiered.Restore(ctx, tiered.Offline{FS: sysio.OS{}, Config: cfg, Progress: bar.Show})
	parts := []string{fmt.Sprintf("restored %s: the log from %d to %d, %s, %s", cfg.StorePathRootDir, done.Begin, done.End,
		plural.Count(done.Queues, "queue"), plural.Count(done.Files, "state file"))}
	if done.Newest > 0 {
		parts = append(parts, "the last message is of "+output.Time(int64(done.Newest)))
	}
	if done.Gaps > 0 {
		parts = append(parts, "the tier has "+plural.Count(done.Gaps, "gap"))
	}
	return strings.Join(parts, "; "), err
}

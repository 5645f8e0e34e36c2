package commands

import (
	"context"
	"fmt"
	"path/filepath"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/sysio"
	"peregrine/store/backup"
)

// generationsCommands returns the subcommands of backup. They read only the directory.
func (a *app) generationsCommands() []*cobra.Command {
	list := a.command("list DIRECTORY", "List the generations of a backup", func(_ context.Context, args []string) error {
		_, err := a.showGenerations(args[0], func(dir string) ([]backup.Listed, error) { return backup.List(sysio.OS{}, dir) })
		return err
	})
	list.Long = "List the generations of a backup. \"peregrine restore --until TIME\" goes back to any moment from SINCE up to TIME."
	verify := a.command("verify DIRECTORY", "Read all files of a backup, and fail if any is damaged", a.verifyBackup)
	for _, cmd := range []*cobra.Command{list, verify} {
		cmd.ValidArgsFunction = cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs)
	}
	return []*cobra.Command{list, verify}
}

func (a *app) verifyBackup(ctx context.Context, args []string) error {
	flawed, err := a.showGenerations(args[0], func(dir string) ([]backup.Listed, error) {
		bar := output.NewProgress(a.stderr, "verifying "+filepath.Base(dir))
		defer bar.End()
		return backup.Verify(ctx, sysio.OS{}, dir, bar.Show)
	})
	if err == nil && flawed > 0 {
		return fmt.Errorf("the backup has problems in %s; the next backup replaces each damaged file whose messages the broker still has",
			plural.Count(flawed, "generation"))
	}
	return err
}

// showGenerations prints what read returns for each broker name, and counts the generations that
// have problems.
func (a *app) showGenerations(dir string, read func(dir string) ([]backup.Listed, error)) (flawed int, _ error) {
	names, err := backup.BrokerNames(sysio.OS{}, dir)
	if backup.IsOfOneBroker(sysio.OS{}, dir) {
		dir, err = filepath.Abs(dir)
		names = []string{filepath.Base(dir)}
		dir = filepath.Dir(dir)
	}
	if err == nil && len(names) == 0 {
		err = fmt.Errorf("%s has no complete backup; pass the directory that peregrine backup has written", dir)
	}
	if err != nil {
		return 0, err
	}
	a.out.Table("BROKER", "SINCE", "TIME", "LOG", "PROBLEMS")
	isNoted := map[string]bool{}
	for _, name := range names {
		generations, err := read(filepath.Join(dir, name))
		if err != nil {
			return flawed, err
		}
		for _, g := range generations {
			since, time := g.Since.UnixMilli(), g.Moment().UnixMilli()
			a.out.Row(map[string]any{"broker": name, "since": since, "time": time, "logBytes": g.LogBytes(), "problems": g.Problems},
				name, output.Time(since), output.Time(time), humanize.IBytes(uint64(g.LogBytes())), fmt.Sprint(len(g.Problems)))
			flawed += min(len(g.Problems), 1)
			for _, problem := range g.Problems {
				if !isNoted[name+problem] {
					a.note("warning: %s: %s", name, problem)
				}
				isNoted[name+problem] = true
			}
		}
	}
	return flawed, nil
}

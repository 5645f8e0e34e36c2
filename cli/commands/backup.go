package commands

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/internal/sysio"
	"peregrine/store/backup"
	"peregrine/wire"
)

// backupRate is about a quarter of what a standard cloud volume reads in a second.
const backupRate = "32MiB"

// backupGCPercent returns the garbage collector's setting for a rate, which is 0 for no limit. Each
// response is a new buffer, and little else is on the heap. With the default setting, the collector
// would run every few responses, and delay a broker on the same machine. A low rate has small
// responses, so its heap can grow by a larger factor and still stay under 100 MiB.
func backupGCPercent(rate uint64) int {
	if rate > 0 && rate <= 128<<20 {
		return 800
	}
	return 200
}

func (a *app) backupCommand() *cobra.Command {
	var rate, keep string
	cmd := a.command("backup DIRECTORY", "Copy the running brokers into a directory",
		func(ctx context.Context, args []string) error {
			bytes, err := humanize.ParseBytes(rate)
			if rate != "unlimited" && (err != nil || int64(bytes) < 1<<20) {
				return admin.Usagef("--rate must be unlimited, or at least 1MiB")
			}
			if args[0] == "" {
				return admin.Usagef("DIRECTORY is empty")
			}
			kept, err := admin.ParseDuration(keep)
			if err != nil || kept < 0 {
				return admin.Usagef("--keep must be a duration such as 7d or 12h")
			}
			defer debug.SetGCPercent(debug.SetGCPercent(backupGCPercent(bytes)))
			return a.backup(ctx, backup.Options{FS: sysio.OS{}, Dir: args[0], Rate: int64(bytes), Keep: kept, Wait: a.timeout})
		})
	cmd.Long = "Copy the messages, offsets, topics, groups and users of every broker name into DIRECTORY, while the brokers run.\n" +
		"A later run on the same directory copies only what is new, and adds a generation.\n" +
		"\"peregrine restore --from DIRECTORY\" brings a broker back. See docs/operate/backup.md."
	cmd.ValidArgsFunction = cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs)
	cmd.Flags().StringVar(&rate, "rate", backupRate, "copy at most this many `BYTES` per second, or unlimited")
	cmd.Flags().StringVar(&keep, "keep", "7d", "keep the generations for going back this `DURATION`, and at least two")
	cmd.AddCommand(a.generationsCommands()...)
	return cmd
}

// backup goes on after a broker name has failed, so that one broker that is down does not leave all
// backups out of date.
func (a *app) backup(ctx context.Context, o backup.Options) error {
	dir := o.Dir
	view, err := a.ClusterView(ctx)
	if err != nil {
		return err
	}
	replicas, err := a.Replicas(ctx)
	if err != nil {
		return err
	}
	saved, err := backup.BrokerNames(sysio.OS{}, dir)
	if err != nil {
		return err
	}
	isKnown := func(name string) bool { return view.IsRegistered(name) || slices.Contains(view.Absent(), name) }
	if len(saved) > 0 && !slices.ContainsFunc(saved, isKnown) {
		return fmt.Errorf("%s has the backup of %s, which is not a broker of this cluster; choose another directory", dir, saved[0])
	}

	var failed []string
	a.out.Table("BROKER", "SOURCE", "TIME", "LOG", "COPIED")
	for _, master := range admin.MastersOf(slices.Clone(replicas)) {
		if err := a.backupBroker(ctx, o, master, replicas); err != nil {
			failed = append(failed, fmt.Sprintf("%s was not saved: %v", master.Name, err))
		}
	}
	if a.onlyBroker == "" && a.onlyCluster == "" {
		// A broker name that has been saved before is missed even if no name server remembers it.
		for _, name := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(saved, view.Absent())))) {
			if !view.IsRegistered(name) {
				failed = append(failed, fmt.Sprintf("%s is down and was not saved; "+
					"if it is gone for good, retire it and move %s away", name, filepath.Join(dir, name)))
			}
		}
	}
	if len(failed) > 0 {
		return errors.New(strings.Join(failed, "; "))
	}
	return nil
}

func (a *app) backupBroker(ctx context.Context, o backup.Options, master admin.Server, replicas []admin.Server) error {
	settings, err := a.Settings(ctx, master)
	if err != nil {
		return err
	}
	bar := output.NewProgress(a.stderr, "copying "+master.Name)
	o.Broker = master.Name
	o.Master = backupSource{master, a.Client}
	o.Settings = backup.SettingsOf(settings)
	o.Progress = bar.Show
	o.Warn = func(err error) {
		bar.End()
		a.note("warning: %v", err)
	}
	for _, r := range replicas {
		if r.Name == master.Name && r != master {
			o.Slaves = append(o.Slaves, backupSource{r, a.Client})
		}
	}
	result, err := backup.Save(ctx, o)
	bar.End()
	if admin.IsUnsupported(err) {
		return fmt.Errorf("%s is Apache RocketMQ or a peregrine before 0.7.0, which cannot be copied while it runs; "+
			"stop it and copy its store", master)
	} else if err != nil {
		return err
	}
	for _, r := range append(o.Slaves, o.Master) {
		// The backup is complete, even if a replica cannot be told.
		_, _ = a.Call(ctx, r.(backupSource).Server, wire.RequestReadLog, wire.ReadLogRequestHeader{IsSaved: true}, nil)
	}
	source, time := result.Source.(backupSource).Addr, result.Moment().UnixMilli()
	a.out.Row(map[string]any{"broker": master.Name, "source": source, "time": time, "logBytes": result.LogBytes(),
		"copiedBytes": result.Copied, "hasTier": result.HasTier},
		master.Name, source, output.Time(time), humanize.IBytes(uint64(result.LogBytes())), humanize.IBytes(uint64(result.Copied)))
	if result.HasTier {
		a.note("warning: the backup of %s does not have the messages that are only in its tier; "+
			"docs/reference/backups.md says how to save them", master.Name)
	}
	return nil
}

// backupSource implements backup.Replica.
type backupSource struct {
	admin.Server
	client *admin.Client
}

func (s backupSource) ReadLog(ctx context.Context, offset int64, n int) (backup.Extent, []byte, error) {
	var h wire.ReadLogResponseHeader
	data, err := s.call(ctx, wire.RequestReadLog, wire.ReadLogRequestHeader{Offset: offset, MaxBytes: int32(n)}, &h)
	return backup.Extent(h), data, err
}

func (s backupSource) ReadSnapshot(ctx context.Context, baseTime, sequence int64) ([]byte, bool, error) {
	var h wire.GetSnapshotResponseHeader
	data, err := s.call(ctx, wire.RequestGetBackupSnapshot, wire.GetSnapshotRequestHeader{Sequence: sequence, BaseTime: baseTime}, &h)
	return data, h.Last, err
}

func (s backupSource) call(ctx context.Context, code wire.RequestCode, header, result any) ([]byte, error) {
	response, err := s.client.Call(ctx, s.Server, code, header, nil)
	if err != nil {
		return nil, err
	}
	return response.Body, admin.Malformed(s.Server, wire.DecodeHeader(response, result))
}

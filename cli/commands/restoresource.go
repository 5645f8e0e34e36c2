package commands

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"peregrine/broker"
	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/output"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/backup"
	"peregrine/store/kv/pebbledb"
)

const scratchPattern = "peregrine-topic-restore-*"

// newScratch creates a private directory for the restored stores. It first removes the directories
// that killed runs have left, since each can be as large as a broker's log.
func newScratch() (dir string, remove func(), _ error) {
	left, _ := filepath.Glob(filepath.Join(os.TempDir(), scratchPattern, "lock"))
	for _, path := range left {
		if lock, err := (sysio.OS{}).Lock(path); err == nil {
			_ = errors.Join(os.RemoveAll(filepath.Dir(path)), lock.Close())
		}
	}
	dir, err := os.MkdirTemp("", scratchPattern)
	if err != nil {
		return "", nil, fmt.Errorf("%w; set TMPDIR to a directory with room for the brokers' logs", err)
	}
	lock, err := sysio.OS{}.Lock(filepath.Join(dir, "lock"))
	if err != nil {
		return "", nil, errors.Join(err, os.Remove(dir))
	}
	return dir, func() { _ = errors.Join(os.RemoveAll(dir), lock.Close()) }, nil
}

// findMoment sets the moment to which a broker name goes back. It leaves the moment zero if there
// is no --until, and the backup has no deletion of the topic.
func (r *topicRestore) findMoment(ctx context.Context, p *restorePart) (err error) {
	p.log, err = backup.OpenLog(sysio.OS{}, p.dir)
	if err != nil {
		return err
	}
	// A --until in the second of a deletion, or in its millisecond, means that deletion.
	since, before := r.until, r.until.Add(time.Second)
	if r.until.IsZero() {
		before = p.log.Newest().Moment()
	} else if r.until.Nanosecond() != 0 {
		before = since.Add(time.Millisecond)
	}
	p.deletion, err = p.log.LastDeletion(ctx, since, before, func(v *message.View) bool { return topics.BeginsDeletion(v, r.topic) })
	p.moment = r.until
	if p.deletion != nil {
		p.moment = p.deletion.Time.Add(-time.Millisecond)
	}
	return err
}

// openSource restores the store of a broker name into dir, and sets p.saved.
func (r *topicRestore) openSource(ctx context.Context, p *restorePart, dir string) error {
	settings, err := r.Settings(ctx, p.master)
	if err != nil {
		return err
	}
	noVariables := func(string) string { return "" }
	cfg, _, err := config.Load([]string{"storePathRootDir=" + dir, "brokerName=" + p.master.Name, "brokerRole=SLAVE", "brokerId=1",
		"messageIndexEnable=false", "cleanFileForciblyEnable=false", "messageDelayLevel=" + settings["messageDelayLevel"],
		fmt.Sprint("mappedFileSizeCommitLog=", p.log.SegmentBytes(p.moment))}, noVariables, os.ReadFile)
	if err != nil {
		return err
	}
	cfg.Resolve(config.ThisMachine())
	bar := output.NewProgress(r.stderr, "reading the backup of "+p.master.Name)
	defer bar.End()
	restored, err := backup.Restore(ctx, backup.RestoreOptions{FS: sysio.OS{WritesSteadily: true}, Config: cfg, From: p.dir,
		Until: p.moment, SkipsDamaged: r.skipsDamaged, AcceptsWeaker: true, DeletionsIn: topics.DeletionsIn, Progress: bar.Show,
		Warn: func(err error) { r.note("warning: %v", err) }})
	if err != nil {
		return err
	}
	p.hadTier = restored.HasTier

	// With the clock at the moment, no message expires between two runs of the command.
	now := func() message.Millis { return message.Millis(p.moment.UnixMilli()) }
	silent := slog.New(slog.DiscardHandler)
	recovery := output.NewProgress(r.stderr, "recovering the store of "+p.master.Name)
	defer recovery.End()
	st, err := store.Open(store.Options{FS: sysio.OS{}, Config: cfg, Logger: silent, KV: pebbledb.Open, Now: now,
		Progress: func(p store.RecoveryProgress) { recovery.Show(int64(p.At-p.From), int64(p.End-p.From)) }})
	if err != nil {
		return err
	}
	o := broker.Options{Config: config.NewLive(cfg, nil), FS: sysio.OS{}, Store: st, Logger: silent, Fatal: func(error) {}}
	p.saved, err = broker.OpenSavedTopic(ctx, o, r.topic)
	if err != nil {
		return err
	}
	if p.saved.Config.Mapping != nil {
		return fmt.Errorf("topic %s was a static topic, which this command cannot restore; restore the whole cluster", r.topic)
	}
	if p.deletion != nil {
		err = p.deletion.EachRecord(p.saved.LogEnd(), func(v *message.View, isAfter bool) bool {
			p.saved.AddLate(v)
			if !isAfter || string(v.Topic) != message.StateLogTopic {
				return true
			}
			_, hasEnded := topics.DeletionsIn(v.Body)[r.topic]
			return !hasEnded
		})
	}
	return errors.Join(err, p.saved.Survey())
}

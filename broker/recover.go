package broker

import (
	"errors"
	"fmt"
	"time"

	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/topics"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/migrate/apachetier"
)

// Recover starts the engine and returns when every record of the log is in its queue. The index may
// take longer.
func (b *Broker) Recover(report store.RecoveryReport) error {
	// This precedes dispatch, which would build the queues of these topics again.
	if err := b.skipDeletedTopics(report.TopicsWithoutDir); err != nil {
		return err
	}
	if err := b.engine.Start(); err != nil {
		return err
	}
	b.light.Start()
	if err := b.engine.WaitDispatched(b.store.Confirmed(), time.Time{}); err != nil {
		return fmt.Errorf("dispatching the recovered log: %w", err)
	}
	// Retention and the tier ask the tables how long to keep a topic.
	if err := b.state.Recover(); err != nil {
		return err
	}
	// The last record is the last proof that the broker was running. Taking an idle time for
	// downtime only keeps messages longer.
	b.offsets.SkipDowntime(b.store.Now() - b.store.LastStoreTime())
	if err := b.recoverLite(); err != nil {
		return fmt.Errorf("opening the store of lite topics: %w", err)
	}
	if err := b.role.snapshots.ContinueRestoredQueues(); err != nil {
		return fmt.Errorf("setting the offsets of the restored queues: %w", err)
	}
	b.store.EndRecovery()
	if err := errors.Join(b.tier.Recover(), b.tierOff.Recover()); err != nil {
		return fmt.Errorf("recovering the local list of the messages in tiered storage: %w", err)
	}
	if err := b.continueMovedQueues(); err != nil {
		return fmt.Errorf("setting the offsets of the queues that have moved messages: %w", err)
	}
	b.noteIfAhead("delayed messages", b.delays.Recover())
	if err := b.delays.RestoreFrom(b.state); err != nil {
		return fmt.Errorf("reading the progress of the delay levels from the log: %w", err)
	}
	if err := b.tierOff.CheckPending(topics.ScheduleTopic, topics.HalfTopic); err != nil {
		return err
	}
	if err := b.reconcile(); err != nil {
		return err
	}
	// Timers compare their checkpoint with the end of the log, so they come before POP, whose
	// retries append to it.
	wasAhead, err := b.timers.Recover()
	b.noteIfAhead("timers", wasAhead)
	if err != nil {
		return err
	}
	b.store.ExpireTopics()
	if !b.cfg.StartsAsSlave() {
		return b.role.recoverAsMaster()
	}
	b.clampOffsets(false)
	wasAhead, err = b.pops.RecoverAsSlave()
	b.noteIfAhead("POP", wasAhead)
	return err
}

// noteIfAhead handles a service whose checkpoint was ahead of the log, because the log has been
// truncated or lost. The service's state then no longer follows from the log alone, so a replica
// needs a snapshot from its master. Call it at once, and also if the service's recovery has failed:
// the service may have replaced its checkpoint already, and the next start would notice nothing.
func (b *Broker) noteIfAhead(service string, wasAhead bool) {
	if wasAhead {
		b.state.LoseHistory("the checkpoint of " + service + " is ahead of the log")
	}
}

// topicsAreCurrent reports whether a topic that topics.json lacks was really deleted. A backup of
// the file, or a slave's copy of it, may be older than the topic.
func (b *Broker) topicsAreCurrent() bool {
	return b.topics.Found() == sysio.SourceMain && !b.cfg.StartsAsSlave()
}

// skipDeletedTopics keeps the topics deleted that have records in the log, but neither queues nor
// an entry in topics.json. Apache RocketMQ leaves no other trace of a deletion.
func (b *Broker) skipDeletedTopics(withoutDir []string) error {
	// Draw no conclusion if either sign of a deletion is unreliable. A topics.json that is a
	// checkpoint of the state log may lack a newly created topic, and a restored store has no
	// queues yet.
	if !b.topicsAreCurrent() || b.topics.Origin() == statefile.Logged || b.isRestored() {
		return nil
	}
	for _, topic := range withoutDir {
		if topics.IsUnlisted(topic) {
			continue
		}
		if b.hasTopic(topic) {
			b.logger.Warn("rebuilding a topic that has records but no queue directory", "topic", topic,
				"hint", "if it was deleted and created again under Apache RocketMQ, its old messages are back; delete it again")
			continue
		}
		b.logger.Info("skipping records of deleted topic", "topic", topic, "reason", "not in topics.json or consumequeue/")
		if err := b.store.DeleteTopic(topic); err != nil {
			return err
		}
	}
	return nil
}

// finishTakeover does the work of skipDeletedTopics after a takeover, which has not read the log
// and so cannot name the deleted topics. It waits for the role of master, because only a master's
// table is sure to have every living topic. Slaves get the result with their snapshot.
func (b *Broker) finishTakeover() error {
	if b.topics.Found() != sysio.SourceMain {
		return nil
	}
	var listed []string
	all, _ := b.topics.Snapshot()
	for _, topic := range all {
		listed = append(listed, topic.Name())
	}
	// A failure is only logged, because a full disk must not prevent a promotion.
	if err := b.store.FinishTakeover(listed); err != nil {
		b.logger.Warn("saving the topic deletions of Apache RocketMQ failed; the next start tries again", "err", err)
	}
	return nil
}

// reconcile rebuilds what it can of lost or outdated state files, from the store and the remaining
// files.
func (b *Broker) reconcile() (err error) {
	b.warnAboutLostFiles()
	b.topics.Reconcile()
	b.groups.Reconcile(append(b.offsets.Groups(), b.topics.GroupsNamed()...))

	// The compactor and Apache's tier both ask which topics exist, so the topic table must be
	// complete by now.
	if err := b.compactor.Recover(b.topicsAreCurrent()); err != nil {
		return err
	}
	b.apacheTier, err = apachetier.Open(apachetier.Options{
		FS: b.fs, Config: b.cfg, Store: b.store, Logger: b.logger, Now: b.store.Now, Exists: b.hasTopic,
	})
	if err != nil || !b.isRestored() {
		return err
	}
	return b.endRestore()
}

func (b *Broker) warnAboutLostFiles() {
	if b.store.Wrote() == 0 {
		return // a new store has none yet
	}
	for _, file := range []struct {
		name        string
		found       sysio.Source
		consequence string
	}{
		{"topics.json", b.topics.Found(), "topics that have messages are restored"},
		{"subscriptionGroup.json", b.groups.Found(), "groups that have offsets or a retry topic are restored with default settings"},
		{"consumerOffset.json", b.offsets.Found(), "a group whose last commit has left the log starts at its consumeFromWhere"},
		{"delayOffset.json", b.delays.Found(), "the log is scanned for delayed messages that were already delivered"},
	} {
		if file.found == sysio.SourceNone {
			b.logger.Warn("state file is missing or corrupt", "file", b.statePath(file.name), "consequence", file.consequence)
		}
	}
}

// continueMovedQueues matters if the files of the queues were lost. A queue that has only moved
// messages would then begin again at offset 0.
func (b *Broker) continueMovedQueues() error {
	if ends := b.store.MovedLightQueues(); len(ends) > 0 {
		if err := b.light.Continue(ends); err != nil {
			return err
		}
	}
	return b.store.ContinueMovedQueues()
}

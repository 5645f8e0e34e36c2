// Package offsets holds the next offset that each consumer group will read from each queue. Table
// has the committed offsets, like ConsumerOffsetManager in Apache RocketMQ 5.5.0. They reach the
// state log in batches, and consumerOffset.json is its checkpoint. Positions is the in-memory part,
// also used for pull offsets.
//
// An offset may move backwards. A crash or a failover loses the commits since the last batch, so
// consumers repeat up to a second; records.go says which commits do not wait that long.
//
// Commit and Query may run on event loops. Lock order: the lock of the state log or of the file,
// then mu, which guards the maps and is never held during I/O. Each pair has a lock for its
// offsets.
package offsets

import (
	"cmp"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync/atomic"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/quota"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/internal/nested"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// TransactionGroup is the group whose offsets hold the progress of transaction checks
// (TransactionalMessageUtil.buildConsumerGroup). Moving them would close open transactions or
// reopen ended ones, so only Set changes them.
const TransactionGroup = "CID_RMQ_SYS_TRANS"

// Options are the dependencies of a Table.
type Options struct {
	FS     sysio.FS
	Path   string // of consumerOffset.json; its directory exists
	Light  bool   // enableLmq: lmqConsumerOffset.json takes the place of that file
	Log    *statelog.Log
	Writes *quota.Writes // limits the records of commits; may be nil
	// SlaveCommits lets consumers commit on a slave, for a setup in which no controller replaces a
	// master that is down.
	SlaveCommits bool
	Logger       *slog.Logger
	Now          func() message.Millis
	// VersionStep is consumerOffsetUpdateVersionStep; 0 selects its default.
	VersionStep int64
	Ledgers     *budget.Ledgers // optional
}

// Table holds the committed offsets of a broker.
type Table struct {
	Positions
	log     *statelog.Log
	writes  *quota.Writes
	onSlave *Positions // the commits that a slave has for its master; nil without SlaveCommits
	// source says which copy of the file was read. It is immutable after Open.
	source  sysio.Source
	unused  map[string]map[message.QueueID]message.QueueOffset // invalid entries, preserved in the file; immutable after Open
	logger  *slog.Logger
	now     func() message.Millis
	commits atomic.Uint64 // since the start; every versionStep-th raises the data version

	fsys   sysio.FS
	former formerFile // see adoptFormer

	fileBytes   atomic.Int64 // room for the next version of the file, so that its buffer need not grow
	versionStep uint64
	warned      atomic.Int64 // minute of the last warning about a full table

	waiting atomic.Int64 // number of pending resets, readable without the lock

	// Guarded by Positions.mu.
	resets  map[string]map[string]map[message.QueueID]message.QueueOffset
	version wire.DataVersion
	rest    statefile.Extra
}

// Open reads consumerOffset.json or its backup; without either the table is empty. It changes
// nothing on disk.
func Open(o Options) (*Table, error) {
	t := &Table{log: o.Log, writes: o.Writes, logger: o.Logger, now: o.Now,
		unused: make(map[string]map[message.QueueID]message.QueueOffset)}
	loaded, err := t.load(o)
	if err != nil {
		return nil, err
	}
	t.groups = make(map[string]map[string]*pair)
	t.topics = make(map[string]*linked.List[*pair])
	t.resets = make(map[string]map[string]map[message.QueueID]message.QueueOffset)
	t.version = wire.DataVersion{Timestamp: int64(t.now())}
	t.versionStep = uint64(cmp.Or(o.VersionStep, defaultVersionStep))
	t.file.Touch() // makes the next Persist create the file
	if loaded.version != nil {
		t.version = *loaded.version
	}
	t.rest = loaded.rest
	t.memory = o.Ledgers.Open(budget.Offsets)
	t.lightMemory = o.Ledgers.Open(budget.LightOffsets)
	t.fileBytes.Store(2 * int64(len(loaded.table)))
	_ = loaded.each(t.adopt) // it fails only if there is no file
	t.adoptOwners(loaded.owners)
	for at, keys := range loaded.activity {
		for _, key := range keys {
			t.setActivity(key, at)
		}
	}
	for key, text := range loaded.filters {
		t.loadInterest(key, text)
	}
	for key, queues := range loaded.resets {
		topic, group, _ := strings.Cut(key, "@")
		for id, offset := range queues {
			t.setReset(Key{group, topic, id}, offset, true)
		}
	}
	if o.SlaveCommits {
		t.onSlave = NewPositions(o.Ledgers.Open(budget.SlaveOffsets))
	}
	t.unlogged = &unlogged{log: o.Log}
	o.Log.Register(statelog.Offsets, statelog.Table{
		Apply: t.apply, ApplyAfterHole: t.applyAfterHole, Collect: t.collect, File: t.file, Save: t.Persist,
	})
	o.Log.Register(statelog.Activity, statelog.Table{Apply: t.applyActivity, File: t.file, Save: t.Persist})
	return t, nil
}

// adopt loads one entry of the file. An invalid entry is logged and preserved.
func (t *Table) adopt(key string, queues map[message.QueueID]message.QueueOffset) {
	topic, group, ok := strings.Cut(key, "@")
	if !ok {
		t.logger.Warn("ignoring consumer offset whose key is not topic@group", "file", t.file.Path(), "entry", key)
		t.unused[key] = maps.Clone(queues)
		return
	}
	for id, offset := range queues {
		switch {
		case id < 0 || id > QueueIDMax:
			t.logger.Warn("ignoring consumer offset with an invalid queue id", "file", t.file.Path(), "entry", key, "queue", id)
			nested.Set(t.unused, key, id, offset)
		default:
			t.Set(group, topic, id, offset)
		}
	}
}

// Found reports which copy of consumerOffset.json was read.
func (t *Table) Found() sysio.Source { return t.source }

// Commit stores the offset of a queue for a group. ok is false, and nothing is stored, when a limit
// was reached, the group is TransactionGroup, or the broker is a slave that takes no commits. It
// succeeds without any effect if one of needs has been deleted.
//
// hot: 0 allocs once the queue is known, one read lock.
func (t *Table) Commit(by account.ID, group, topic []byte, id message.QueueID, offset message.QueueOffset, needs ...Named) (ok bool) {
	return t.commit(func() bool { return AnyDeleted(needs...) }, by, group, topic, id, offset)
}

// CommitIfNone gives a group the offset 0 in a queue in which it has none. That is where it starts
// in a retry queue anyway, and only a queue with an offset counts for its lag. It does nothing if
// the group or the topic has been deleted.
func (t *Table) CommitIfNone(by account.ID, group, topic Named, id message.QueueID) {
	if _, ok := t.Query(group.NameBytes(), topic.NameBytes(), id); !ok {
		// A failure is ignored. With a full table the group still reads the queue, and only its lag
		// is not shown.
		t.CommitForClient(by, group, topic, id, 0)
	}
}

// Named is a group or a topic as a request has found it.
type Named interface {
	NameBytes() []byte
	Lifetime() *store.Lifetime
}

// AnyDeleted reports whether one of some groups and topics has been deleted. A deletion ends the
// lifetime before it removes the offsets. So a write that asks this under the table's lock is
// either removed with them or not made, and a successor of the same name inherits nothing.
//
// hot: 0 allocs.
func AnyDeleted(needs ...Named) bool {
	return slices.ContainsFunc(needs, func(n Named) bool { return n.Lifetime().Ended() })
}

// CommitForClient is Commit for an offset that a consumer has sent. It succeeds without any effect
// while a reset is pending, which the consumer does not know of yet and would undo. It also does
// if the group or the topic has just been deleted, since a successor would inherit the offset.
//
// hot: 0 allocs once the queue is known, one read lock.
func (t *Table) CommitForClient(by account.ID, group, topic Named, id message.QueueID, offset message.QueueOffset) (ok bool) {
	groupName, topicName := group.NameBytes(), topic.NameBytes()
	outdated := func() bool {
		_, isReset := t.resets[string(groupName)][string(topicName)][id]
		return isReset || AnyDeleted(group, topic)
	}
	return t.commit(outdated, by, groupName, topicName, id, offset)
}

// hot: 0 allocs once the queue is known, one read lock.
func (t *Table) commit(outdated func() bool, by account.ID, group, topic []byte, id message.QueueID, offset message.QueueOffset) bool {
	if string(group) == TransactionGroup {
		return false
	}

	// A user who has written too many state records may still commit forward, because such commits
	// can go without a record; see appendPair. A step back needs a record each time, so it is
	// refused once the user may make no more changes.
	if !t.writes.LogsProgress(by) {
		current, ok := t.Query(group, topic, id)
		stepsBack := offset < 0 || (ok && offset < current)
		if stepsBack && t.writes.AdmitChange(by) != nil {
			return false
		}
	}
	if !t.log.Leads() && !t.acceptOnSlave(by, group, topic, id, offset) {
		return false
	}
	if !t.commitUnless(outdated, by, group, topic, id, offset) {
		if minute := int64(t.now() / 60_000); id >= 0 && id <= QueueIDMax && t.warned.Swap(minute) != minute {
			t.logger.Warn("offset not stored: the offset table is full", "group", string(group), "topic", string(topic),
				"account", by.String(), "hint", "delete unused groups with their offsets or raise the memory limit")
		}
		return false
	}
	if t.commits.Add(1)%t.versionStep == 0 {
		t.nextVersion()
	}
	return true
}

// acceptOnSlave passes a commit to onSlave, unless a reset is pending. It reports whether the
// commit may proceed.
func (t *Table) acceptOnSlave(by account.ID, group, topic []byte, id message.QueueID, offset message.QueueOffset) bool {
	if t.onSlave == nil {
		return false
	}
	return t.ResetPending(group, topic, id) || t.onSlave.Commit(by, group, topic, id, offset)
}

// Set stores an offset on the broker's own behalf, even if the table is full.
func (t *Table) Set(group, topic string, id message.QueueID, offset message.QueueOffset) {
	t.SetUnlessDeleted(group, topic, id, offset)
}

// SetUnlessDeleted is Set for work that a deletion of one of needs can overtake.
func (t *Table) SetUnlessDeleted(group, topic string, id message.QueueID, offset message.QueueOffset, needs ...Named) {
	t.add(account.None, group, topic, id, offset, always, needs...)
}

// TakesSlaveCommits returns Options.SlaveCommits.
func (t *Table) TakesSlaveCommits() bool { return t.onSlave != nil }

func (t *Table) nextVersion() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.version.Counter++
	t.version.Timestamp = int64(t.now())
}

// RemoveTopics deletes the offsets and pending resets of a set of topics, in one pass and without a
// record. A master appends TopicRemoval instead.
func (t *Table) RemoveTopics(topics map[string]bool) {
	for topic := range topics {
		t.Positions.RemoveTopic(topic)
		if t.onSlave != nil {
			t.onSlave.RemoveTopic(topic)
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for group := range t.resets {
		t.forgetResets(group, topics)
	}
}

func (t *Table) removeGroup(group string) {
	t.Positions.RemoveGroup(group)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.forgetResets(group, nil)
}

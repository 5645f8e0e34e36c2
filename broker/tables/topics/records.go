package topics

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The key of an entry is the topic's name. Its value is the configuration as JSON, or one of these.
const (
	deletingValue = "deleting"
	deletedPrefix = "deleted " // followed by the log offset of the tombstone, or 0
)

// planned returns the plan that stores the configurations that f returns. f runs under change.
func (t *Table) planned(by account.ID, f func() ([]wire.TopicConfig, *wire.Error)) statelog.Plan {
	return func() (entries []statelog.Entry, _ *wire.Error) {
		t.change.Lock()
		defer t.change.Unlock()
		configs, rejection := f()
		if rejection != nil {
			return nil, rejection
		}
		for i := range configs {
			name := configs[i].TopicName
			if t.isDeleting(name) {
				return nil, wire.NewError(wire.ResponseSystemBusy, "topic "+names.Quote(name)+" is being deleted; try again")
			}
			owner, _ := t.resize(by, &configs[i])
			value := owners.Encode(&configs[i], nil, owner)
			entries = append(entries, statelog.Entry{Table: statelog.Topics, Key: name, Value: value, Account: by})
		}
		return entries, nil
	}
}

// Delete begins the deletion of a topic and its retry topics, which need not exist. A blank name
// and a system topic are rejected.
//
// Queues that are deleted cannot be brought back if a failover then undoes the record. So a
// deletion has two records. This first one only takes the topics out of the table. Once it is
// confirmed, whichever broker is the master deletes their queues and appends the entries of
// Deleted; see package deletion. Until then the topics cannot be created again.
func (t *Table) Delete(name string, retryTopics ...string) *wire.Error {
	if rejection := t.CheckDeletable(name); rejection != nil {
		return rejection
	}
	return t.beginDeletions(append([]string{name}, retryTopics...), true)
}

// CheckDeletable returns the error with which Delete rejects a name, or nil.
func (t *Table) CheckDeletable(name string) *wire.Error {
	if isBlank(name) {
		return wire.NewError(wire.ResponseInvalidParameter, "The specified topic is blank.")
	}
	if t.IsSystem(name) {
		return wire.NewError(wire.ResponseInvalidParameter, "The topic["+names.Quote(name)+"] is conflict with system topic.")
	}
	return nil
}

// DeleteUnused is Delete for those of some topics that are not in the table.
func (t *Table) DeleteUnused(list []string) *wire.Error { return t.beginDeletions(list, false) }

func (t *Table) beginDeletions(list []string, existing bool) *wire.Error {
	// Wait for the name servers before returning. The client removes the route next, and a
	// registration that is still under way would bring the route back.
	defer t.awaitRoutes()
	return t.log.Change(func() (entries []statelog.Entry, _ *wire.Error) {
		if len(t.Deleting()) >= deletingMax {
			return nil, wire.NewError(wire.ResponseSystemError, "too many deletions of topics are unfinished; "+
				"the broker's log has the cause")
		}
		for _, name := range list {
			topic := t.Find(name)
			isKept := topic != nil && (topic.light || !existing)
			isGone := topic == nil && !t.mayHaveRemains(name)
			if isKept || isGone {
				continue
			}
			entries = append(entries, Removal(name))
		}
		return entries, nil
	})
}

// mayHaveRemains keeps an arbitrary name from a request out of the log and the tombstones.
func (t *Table) mayHaveRemains(name string) (found bool) {
	if CheckName(name) == nil || isPopRetryV2(name) {
		return true
	}
	for q := range t.queues.Queues {
		found = found || q.Topic() == name
	}
	return found
}

// Deleting returns the sorted topics whose deletion has begun and is not finished.
func (t *Table) Deleting() []string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Sorted(maps.Keys(t.deleting))
}

func (t *Table) isDeleting(name string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.deleting[name]
}

// Removal returns the entry that begins a deletion.
func Removal(name string) statelog.Entry {
	return statelog.Entry{Table: statelog.Topics, Key: name, Value: []byte(deletingValue)}
}

// Deleted returns the entry that finishes a deletion. The master has deleted the topic's queues,
// and the other replicas delete those that end before its tombstone.
func Deleted(name string, tombstone message.PhyOffset) statelog.Entry {
	return statelog.Entry{Table: statelog.Topics, Key: name, Value: strconv.AppendInt([]byte(deletedPrefix), int64(tombstone), 10)}
}

// BeginsDeletion reports whether a record of the log is the first record of a topic's deletion.
func BeginsDeletion(v *message.View, topic string) bool {
	if string(v.Topic) != message.StateLogTopic {
		return false
	}
	entries, _ := statelog.Decode(v.Body) // the replay reports an invalid record
	return slices.ContainsFunc(entries, func(e statelog.Entry) bool {
		return e.Table == statelog.Topics && e.Key == topic && string(e.Value) == deletingValue
	})
}

// DeletionsIn returns the tombstones of the deletions that the body of a state record finishes.
func DeletionsIn(body []byte) map[string]message.PhyOffset {
	tombstones := map[string]message.PhyOffset{}
	entries, _ := statelog.Decode(body) // the replay reports an invalid record
	for _, e := range entries {
		text, isDeleted := strings.CutPrefix(string(e.Value), deletedPrefix)
		if at, err := strconv.ParseInt(text, 10, 64); e.Table == statelog.Topics && isDeleted && err == nil {
			tombstones[e.Key] = message.PhyOffset(at)
		}
	}
	return tombstones
}

// apply implements statelog.Table.
func (t *Table) apply(entries []statelog.Entry, end message.PhyOffset) error {
	t.change.Lock()
	defer t.change.Unlock()
	var changed []wire.TopicConfig
	defer func() { t.announceChanged(changed) }()
	for _, e := range entries {
		if string(e.Value) == deletingValue {
			t.remove(e.Key)
			t.setDeleting(e.Key, true)
			continue
		}
		if strings.HasPrefix(string(e.Value), deletedPrefix) {
			if err := t.finishDeletion(e, end); err != nil {
				return err
			}
			continue
		}
		var config wire.TopicConfig
		if err := wire.DecodeFile(e.Value, &config); err != nil {
			return statelog.Invalid(e, err)
		}
		config.TopicName = e.Key
		if err := servable(&config); err != nil {
			return statelog.Invalid(e, err)
		}
		stage := t.Retirement()
		t.insertFor(owners.Decode(e.Value), config, nil)
		changed = append(changed, config)
		// The stage of retirement restricts the permission in every route, so all topics must be
		// registered again.
		if t.Retirement() != stage {
			changed, _ = t.Configs()
		}
	}
	return nil
}

// announceChanged gives the topics of one record one data version. Name servers take topics only
// from the master. The caller holds change.
func (t *Table) announceChanged(changed []wire.TopicConfig) {
	switch {
	case len(changed) == 0:
	case t.log.Leads():
		t.bump(changed)
	default:
		t.nextVersion()
	}
}

func (t *Table) finishDeletion(e statelog.Entry, end message.PhyOffset) error {
	tombstone, err := strconv.ParseInt(string(e.Value[len(deletedPrefix):]), 10, 64)
	if err != nil || message.PhyOffset(tombstone) > end {
		return statelog.Invalid(e, strconv.ErrRange)
	}
	if !t.log.Leads() && tombstone > 0 {
		if err := t.queues.DeleteTopicBefore(e.Key, message.PhyOffset(tombstone)); err != nil {
			return err
		}
	}
	t.setDeleting(e.Key, false)
	return nil
}

func (t *Table) setDeleting(name string, deleting bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.deleting, name)
	if deleting {
		t.deleting[name] = true
	}
	t.touch()
}

// remove takes a topic out of the table, if it is there. The caller holds change.
func (t *Table) remove(name string) {
	topic := t.Find(name)
	if topic == nil || topic.light {
		return
	}
	t.mu.Lock()
	delete(t.byName, name)
	t.unlistRetryTopic(name)
	t.announce(&wire.TopicConfig{TopicName: name})
	t.mu.Unlock()
	topic.end()
	t.release(topic)
	t.countIdempotent(topic.IdempotenceWindow(), 0)
	version := t.nextVersion()
	t.logger.Info("topic deleted", "topic", name)
	if t.registrar != nil && t.log.Leads() {
		t.registrar.TopicDeleted(name, version)
	}
}

package groups

import (
	"encoding/json"
	"hash/crc32"
	"maps"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The key of an entry is the group's name. In statelog.Groups the value is the configuration and
// the Origin as JSON, or empty for a deletion. In statelog.Forbidden it is a forbiddenValue.
type forbiddenValue struct {
	Topic string `json:"topic"`
	Bits  int32  `json:"bits"`
}

func entryOf(config *wire.SubscriptionGroupConfig, owner account.ID, origin Origin) statelog.Entry {
	return statelog.Entry{Table: statelog.Groups, Key: config.GroupName, Value: encodeGroup(config, nil, owner, origin)}
}

func (t *Table) applyGroups(entries []statelog.Entry, at message.PhyOffset) error {
	t.admin.Lock()
	defer t.admin.Unlock()
	defer t.bump()
	for _, e := range entries {
		if len(e.Value) == 0 {
			t.remove(e.Key, at)
			continue
		}
		var config wire.SubscriptionGroupConfig
		if err := wire.DecodeFile(e.Value, &config); err != nil {
			return statelog.Invalid(e, err)
		}
		config.GroupName = e.Key
		var stored struct {
			Origin Origin `json:"peregrineOrigin"`
		}
		_ = json.Unmarshal(e.Value, &stored) // an origin that is invalid counts as empty
		t.mu.Lock()
		t.insert(config, nil, owners.Decode(e.Value)).origin.Store(&stored.Origin)
		t.mu.Unlock()
	}
	return nil
}

// deletion is the log offset at which a group was deleted, with the CRC32 of the group's name.
type deletion struct {
	hash uint32
	at   message.PhyOffset
}

// IsDeletedAfter reports whether a group does not exist because a record after a log offset has
// deleted it. It knows only the latest deletions that this process has applied, which suffices to
// complete a deletion that a crash or a failover has interrupted.
func (t *Table) IsDeletedAfter(name string, at message.PhyOffset) bool {
	return t.Find(name) == nil && t.deletedAt(name) > at
}

// deletedAt returns the log offset of the latest known deletion of a group of this name, or 0.
func (t *Table) deletedAt(name string) (at message.PhyOffset) {
	hash := crc32.ChecksumIEEE([]byte(name))
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, d := range t.deletions {
		if d.hash == hash {
			at = d.at
		}
	}
	return at
}

// remove deletes a group, if it exists. The caller holds admin.
func (t *Table) remove(name string, at message.PhyOffset) {
	g := t.Find(name)
	switch {
	case g == nil:
		return
	case g.light:
		// The next lookup creates a new Group. A service that keeps state for the old Group sees
		// another pointer, and so knows that the group was deleted.
		t.light.Delete(name)
	default:
		t.mu.Lock()
		delete(t.byName, name)
		kept := t.deletions[max(len(t.deletions)-deletionsMax+1, 0):]
		t.deletions = append(kept, deletion{crc32.ChecksumIEEE([]byte(name)), at})
		t.mu.Unlock()
		t.memory.Add(g.Owner(), -sizeOf(g.Config()))
		t.setForbidden(name, nil)
	}
	g.lifetime.End()
	t.logger.Info("subscription group deleted", "group", name)
}

func (t *Table) applyForbidden(entries []statelog.Entry, _ message.PhyOffset) error {
	t.admin.Lock()
	defer t.admin.Unlock()
	defer t.bump()
	for _, e := range entries {
		var v forbiddenValue
		if err := json.Unmarshal(e.Value, &v); err != nil {
			return statelog.Invalid(e, err)
		}
		topics := map[string]int32{}
		maps.Copy(topics, t.forbidden[e.Key])
		topics[v.Topic] = v.Bits
		if v.Bits == 0 {
			delete(topics, v.Topic)
		}
		t.setForbidden(e.Key, topics)
	}
	return nil
}

func (t *Table) hasUnlogged() bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.unlogged) > 0
}

// collect implements statelog.Table for the groups of logSoonLocked.
func (t *Table) collect(write func([]statelog.Entry) error) error {
	t.mu.RLock()
	// The list stays valid after the unlock, because other goroutines only append to it.
	list := t.unlogged
	t.mu.RUnlock()
	if len(list) == 0 {
		return nil
	}
	var entries []statelog.Entry
	for _, name := range list {
		// Log the group as it is now, since it may have been changed or deleted after its creation.
		if g := t.Find(name); g != nil {
			e := entryOf(g.Config(), g.Owner(), g.Origin())
			e.Account = g.Owner()
			entries = append(entries, e)
		}
	}
	if err := write(entries); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unlogged = t.unlogged[len(list):]
	return nil
}

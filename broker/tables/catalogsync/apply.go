package catalogsync

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/catalog"
	"peregrine/internal/config"
	"peregrine/wire"
)

// The functions in this file require changeMu.

// apply appends to the state log the changes of the catalog that the tables lack. It does not wait
// until the records are durable or replicated.
func (s *Service) apply() error {
	if first := s.joined; first != nil {
		// Log the position at which this broker name has joined before any definition. Otherwise a
		// master that takes over halfway would find tables that are not empty, and could not know
		// that they were empty at the join and are to get the whole catalog.
		if err := s.append(func() []statelog.Entry { return []statelog.Entry{first.entry()} }); err != nil {
			return err
		}
		s.joined = nil
		s.applySettings(true)
	}
	p, follows := s.current()
	if !follows {
		return nil
	}
	for _, d := range s.deletionsAfter(p.Deleted) {
		p.Deleted = d.version
		if err := s.delete(d, p.entry()); err != nil {
			return err
		}
	}
	return s.applyDefinitions(p)
}

func (s *Service) append(entries func() []statelog.Entry) error {
	return s.o.Log.Append(func() ([]statelog.Entry, *wire.Error) { return entries(), nil }).OrNil()
}

// pendingDeletion is a write with catalog.Delete or catalog.Purge.
type pendingDeletion struct {
	key     catalog.Key
	version int64
	purges  bool
}

func (s *Service) deletionsAfter(version int64) (list []pendingDeletion) {
	if s.lastRemoval <= version {
		return nil
	}
	for item := range s.items.After(version) {
		if item.Key.Kind() == catalog.GroupOn {
			group, isForThisBroker := strings.CutPrefix(item.Key.Name(), s.broker+"/")
			if !isForThisBroker {
				continue
			}
			item.Key = catalog.Group.Key(group)
		}
		if item.Deleted > version {
			list = append(list, pendingDeletion{item.Key, item.Deleted, false})
		}
		if item.Purged > version {
			list = append(list, pendingDeletion{item.Key, item.Purged, true})
		}
	}
	slices.SortFunc(list, func(a, b pendingDeletion) int { return cmp.Compare(a.version, b.version) })
	return list
}

// delete appends a deletion together with the position after it.
func (s *Service) delete(d pendingDeletion, after statelog.Entry) error {
	name := d.key.Name()
	if d.key.Kind() == catalog.Group {
		return s.o.Deletions.BeginGroup(name, d.purges, after).OrNil()
	}
	existed, rejection := s.o.Deletions.BeginTopic(name, after)
	if existed {
		s.deletedTopics = append(s.deletedTopics, name)
	}
	return rejection.OrNil()
}

// applyDefinitions appends the newest value of each item that has changed since p, and then the new
// position. The caller has applied the deletions already, so no older value matters.
func (s *Service) applyDefinitions(p position) error {
	key := s.sealingKey()
	from := p.Version
	if key != nil {
		from = p.Users
	}
	items := slices.Collect(s.items.After(from))
	storesKey := key != nil && s.o.Access.ReplicaKey().OpenKey(p.ID, p.Key) == nil
	if len(items) == 0 && !storesKey {
		return nil
	}
	next := p
	next.AutoCreatedGroups = p.AutoCreatedGroups || s.o.Config.Get().AutoCreateSubscriptionGroup
	next.Settings = s.wantedSettings(p)
	// Leave the keys of BrokerScope out of the stored position. They pause a broker. If an operator
	// has resumed the broker while it had no catalog, a stored copy would pause it again.
	maps.DeleteFunc(next.Settings, func(key string, v setting) bool { return v.isUnset || config.ScopeOf(key) == config.BrokerScope })
	if storesKey {
		next.Key = s.o.Access.ReplicaKey().Seal(p.ID, key)
	}
	if len(items) > 0 {
		next.Version = max(p.Version, items[len(items)-1].Version)
	}
	next.Deleted = max(p.Deleted, next.Version)
	if key != nil {
		next.Users = next.Version
	}
	items = slices.DeleteFunc(items, func(item catalog.Item) bool { return !p.takes(item) })
	// Group the items by kind. A table applies consecutive entries in one step, and the table of
	// topics notifies the name servers for each step.
	slices.SortStableFunc(items, func(a, b catalog.Item) int { return cmp.Compare(a.Key.Kind(), b.Key.Kind()) })
	return s.append(func() (entries []statelog.Entry) {
		for _, item := range items {
			entries = append(entries, s.entriesOf(item)...)
		}
		return append(entries, next.entry())
	})
}

// takes reports whether tables that are at position p must apply the item.
func (p position) takes(item catalog.Item) bool {
	kind := item.Key.Kind()
	if item.Imported && (!p.WasEmpty || kind == catalog.Topic) {
		// The item was imported from another broker name when that joined. Applying it to tables
		// with definitions of their own would merge the two, which only an administrator may
		// decide. An imported topic is never applied.
		return false
	}
	return item.Version > p.Version || kind == catalog.User
}

// entriesOf returns the entries of the state log that give the tables an item. It runs inside the
// plan of a statelog append. If the item cannot be applied, entriesOf only logs the error, so that
// the other items are not held up. Compare then lists the item as a difference.
func (s *Service) entriesOf(item catalog.Item) []statelog.Entry {
	table := s.tables[item.Key.Kind()]
	if table == nil {
		return nil
	}
	// If a sealed user cannot be decrypted, the value is nil and the user is removed from this
	// broker. Keeping the old definition could keep a revoked password or permission in force.
	d := statelog.Definition{Value: s.valueOf(item)}
	if item.Owner != "" {
		d.Owner = account.User(item.Owner)
	}
	if bytes.Equal(d.Value, s.local(item.Key).Value) && item.Key.Kind() != catalog.Group {
		// The table already has this value. A group is written nevertheless, because a group that a
		// pull has created automatically may not be in the state log yet.
		return nil
	}
	entries, err := table.Define(item.Key.Name(), d)
	if err != nil {
		s.o.Logger.Error("cannot apply a definition of the catalog", "key", item.Key, "err", err)
	}
	return entries
}

func (s *Service) local(key catalog.Key) statelog.Definition {
	return s.tables[key.Kind()].Definition(key.Name())
}

// valueOf returns the value of an item, decrypted if the item is a user. It returns nil if the item
// has no value or cannot be decrypted.
func (s *Service) valueOf(item catalog.Item) []byte {
	if item.Key.Kind() == catalog.User {
		return s.sealingKey().Open(string(item.Key), item.Value)
	}
	return item.Value
}

// confirmRemovals finishes the deletions that apply has begun, and tells the controllers. They can
// then let a topic be created again.
func (s *Service) confirmRemovals(ctx context.Context) error {
	p, _ := s.current()
	if min(s.lastRemoval, p.Deleted) <= s.head.Self.Applied && len(s.deletedTopics) == 0 {
		return nil
	}
	if err := s.o.Deletions.Complete(s.deletedTopics); err != nil {
		return err
	}
	s.deletedTopics = nil
	s.o.Deleted()
	change := catalog.Change{Broker: s.broker, ID: s.head.ID, Base: s.head.Version, Applied: p.Deleted}
	if err := s.controller.ChangeCatalog(ctx, change); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.head.Self.Applied = p.Deleted
	return nil
}

package topics

import "peregrine/wire"

// Mirror adds and updates topics as a master that is polled has them. It removes none, because
// their records may still be arriving. Topics that need an unsupported kind of storage are skipped.
func (t *Table) Mirror(configs map[string]wire.TopicConfig, version wire.DataVersion) {
	t.change.Lock()
	defer t.change.Unlock()
	changed := false
	for name, config := range configs {
		config.TopicName = name
		if config.Attributes == nil {
			config.Attributes = map[string]string{}
		}
		if topic := t.Find(name); topic != nil && equalConfigs(topic.Config(), &config) {
			continue
		}
		if err := servable(&config); err != nil {
			t.logger.Warn("cannot serve a topic of the master", "topic", name, "err", err)
			continue
		}
		t.insert(config)
		changed = true
	}
	t.mu.Lock()
	changed = changed || t.version != version
	t.version = version
	t.mu.Unlock()
	if changed {
		t.touch()
	}
}

// Forget removes a topic that such a master has deleted.
func (t *Table) Forget(name string) {
	t.change.Lock()
	defer t.change.Unlock()
	t.remove(name)
}

// AddStored restores from their queues the topics that such a master has created after the last
// Mirror. Dispatch must have caught up.
func (t *Table) AddStored() {
	t.change.Lock()
	defer t.change.Unlock()
	if len(t.addStored(t.storedQueues())) > 0 {
		t.touch()
	}
}

// Promote gives the table the data version of the master of an epoch. Name servers prefer the
// master with the higher one; the caller must register the whole table with them.
func (t *Table) Promote(epoch int32) {
	t.change.Lock()
	defer t.change.Unlock()
	t.mu.Lock()
	t.version = wire.DataVersion{StateVersion: int64(epoch), Timestamp: int64(t.now()), Counter: t.version.Counter + 1}
	t.mu.Unlock()
	t.touch()
}

package topics

import "peregrine/wire"

// Mirror adds and updates topics as a slave's master has them. It removes none, because their
// records may still be arriving. Topics that need an unsupported kind of storage are skipped.
func (t *Table) Mirror(configs map[string]wire.TopicConfig, version wire.DataVersion) {
	<-t.change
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
		t.insert(config, nil)
		changed = true
	}
	t.mu.Lock()
	changed = changed || t.version != version
	t.version = version
	t.mu.Unlock()
	var generation uint64
	if changed {
		generation = t.generation.Add(1)
	}
	t.release()
	t.persist(generation)
}

// Promote prepares the table of a broker that becomes the master of an epoch. Name servers prefer
// the master with the higher one; the caller must register the whole table with them. Topics that
// were created too recently to be mirrored are restored from their queues if restore is set, for
// which dispatch must have caught up.
func (t *Table) Promote(epoch int32, restore bool) {
	<-t.change
	if restore {
		t.addStored(t.storedQueues())
	}
	t.mu.Lock()
	t.version = wire.DataVersion{StateVersion: int64(epoch), Timestamp: int64(t.now()), Counter: t.version.Counter + 1}
	t.mu.Unlock()
	generation := t.generation.Add(1)
	t.release()
	t.persist(generation)
}

package broker

import (
	"peregrine/broker/tables/topics"
	"peregrine/store/snapshot"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
)

// openTier leaves b.tier nil if none is configured.
func (b *Broker) openTier(objects objstore.Store) (err error) {
	o := tiered.Options{FS: b.fs, Config: b.cfg, Store: b.store, Logger: b.logger, Now: b.store.Now,
		Dispatched: b.engine.Dispatched, Copies: b.compactor.Copies, Compacted: b.isCompacted, Objects: objects,
		Served: func(topic string) bool {
			// Delayed and half messages wait in these topics, and may have to be read from the
			// tier. The other internal topics are read only from the log.
			if topic == topics.ScheduleTopic || topic == topics.HalfTopic || topic == topics.OpHalfTopic {
				return true
			}
			return !topics.SendForbidden(topic) && !b.isCompacted(topic)
		}}
	b.tierOff, err = tiered.OpenSwitchedOff(o)
	if err != nil {
		return err
	}
	b.tier, err = tiered.Open(o)
	return err
}

// isCompacted reports whether the compactor keeps the messages of a topic.
func (b *Broker) isCompacted(topic string) bool {
	t := b.topics.Find(topic)
	return b.cfg.EnableCompaction && t != nil && t.Kind() == topics.Compacted
}

// isRestored reports whether this is the first start after a restore from a backup or the tier.
func (b *Broker) isRestored() bool { return b.store.Restored() || b.tier.Restored() }

// endRestore saves the tables, which the state log has brought level with the restored queues.
func (b *Broker) endRestore() error {
	if err := b.state.Checkpoint(); err != nil {
		return err
	}
	if b.store.Restored() {
		return snapshot.Dir{FS: b.fs, Root: b.cfg.StorePathRootDir}.EndRestore()
	}
	return b.tier.EndRestore()
}

// TierBytes returns the size of each topic in the tier.
func (b *Broker) TierBytes() map[string]int64 { return b.tier.TopicBytes() }

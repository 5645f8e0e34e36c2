package broker

import (
	"slices"
	"sync"

	"peregrine/internal/message"
)

// liteParents activates the light queues when the topic table gets a parent of lite topics, on a
// master as on a slave. Until then a broker without enableLmq spends nothing on them.
type liteParents struct {
	mu        sync.Mutex // guards the rest; held during an activation, after the tables' locks
	waiting   []string   // parents for which that has yet to succeed
	recovered bool       // the queues and the tables cover the log

	tierWarning sync.Once
}

func (k kinds) AddLiteParent(topic string) {
	p := &k.liteParents
	if k.cfg.Tier != "" {
		p.tierWarning.Do(func() {
			k.logger.Warn("lite topics are not read from the tier", "topic", topic, "fileReservedTime", k.live.Get().FileReservedTime,
				"hint", "choose fileReservedTime and the size of the disk for the longest absence of a lite consumer")
		})
	}
	p.mu.Lock()
	if !slices.Contains(p.waiting, topic) {
		p.waiting = append(p.waiting, topic)
	}
	p.mu.Unlock()
	k.tryLite()
}

// recoverLite precedes retention, which would remove records that the light queues lack.
func (b *Broker) recoverLite() error {
	b.liteParents.mu.Lock()
	b.liteParents.recovered = true
	b.liteParents.mu.Unlock()
	return b.activateLite()
}

func (b *Broker) tryLite() {
	if err := b.activateLite(); err != nil {
		b.logger.Error("opening the store of lite topics failed; rejecting their sends until a retry succeeds", "err", err)
	}
}

func (b *Broker) activateLite() error {
	p := &b.liteParents
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.recovered || len(p.waiting) == 0 {
		return nil
	}
	if err := b.light.Activate(b.firstLiteRecord(p.waiting)); err != nil {
		return err
	}
	p.waiting = nil
	return nil
}

// firstLiteRecord returns the offset of a record before which none belongs to a lite topic.
func (b *Broker) firstLiteRecord(parents []string) message.PhyOffset {
	// A replica that has yet to get a snapshot does not know the parents from before its log.
	if b.cfg.StartsAsSlave() && b.state.History() == "" {
		return 0
	}
	first := b.engine.Dispatched()
	if !b.state.Leads() { // the log may have further parents, with their messages
		first = min(first, b.state.Position())
	}
	for _, parent := range parents {
		for _, q := range b.store.QueuesOf(parent) {
			if q.Min() == q.Max() {
				continue
			}
			u, err := q.LogUnitAt(q.Min())
			if err != nil || u.Hidden() {
				return 0
			}
			first = min(first, u.Phy)
		}
	}
	return first
}

func (b *Broker) leadLite() error {
	b.lite.Lead()
	return nil
}

package broker

import (
	"peregrine/broker/engine"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/store/light"
	"peregrine/store/migrate/apachetier"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
)

// storage is what runs in the background on top of the store: the engine, and one follower of the
// log or the queues for each optional store kind. The methods that start and stop a follower accept
// a nil one.
type storage struct {
	engine     *engine.Engine
	compactor  *compaction.Service
	light      *light.Service      // inactive without enableLmq and lite topics
	tier       *tiered.Service     // nil without a tier
	tierOff    *tiered.SwitchedOff // nil unless the store has had a tier and has none now
	apacheTier *apachetier.Tier    // nil without messageStorePlugIn, and until Recover

	liteParents liteParents
}

func (b *Broker) openCompactor() (err error) {
	b.compactor, err = compaction.Open(compaction.Options{
		FS: b.fs, Config: b.cfg, Store: b.store, Logger: b.logger, Now: b.store.Now, Replica: b.cfg.StartsAsSlave(),
		UnservedEnd: func(q *store.Queue) message.QueueOffset { return b.tierOff.End(q) },
	})
	return err
}

// openStorage builds the rest of storage. objects is Options.Objects.
func (b *Broker) openStorage(objects objstore.Store) (err error) {
	if err := b.openLight(); err != nil {
		return err
	}
	b.engine, err = engine.New(b.store, b.cfg, engine.Options{Announcer: announcer{b}, OnSyncError: b.fatal, Logger: b.logger})
	if err != nil {
		return err
	}
	return b.openTier(objects)
}

// openLight opens the light message queues, if they are in use.
func (b *Broker) openLight() (err error) {
	o := light.Options{FS: b.fs, Config: b.cfg, Store: b.store, Logger: b.logger, Deleted: b.polls.Wake, Arrived: b.wakeConsumers,
		Ledgers: b.ledgers}
	if b.usage != nil {
		o.Accounts = lightAccounts{b.usage}
	}
	o.LiteArrived = func(queue string) {
		// b.lite is nil if New has failed before it built the lite service.
		if b.lite != nil {
			b.lite.Arrived(queue)
		}
	}
	o.LiteTrimmed = func(removed []light.Range) { b.lite.Trimmed(removed) }
	b.light, err = light.Open(o)
	return err
}

// announcer tells those who wait for a queue that it has newly visible units.
type announcer struct{ *Broker }

func (a announcer) Arrived(q *store.Queue, first message.QueueOffset, units []store.Unit) {
	a.wakeConsumers(q, first, units)
	a.light.Wake()
	switch q.Topic() {
	case message.ScheduleTopic:
		a.delays.Arrived(q.ID())
	case message.TimerTopic:
		a.timers.Arrived()
	case statelog.Topic:
		a.state.Arrived()
	}
}

func (b *Broker) wakeConsumers(q *store.Queue, first message.QueueOffset, units []store.Unit) {
	b.polls.Arrived(q, first, units)
	b.pops.Arrived(q)
}

// lightAccounts implements light.Accounts.
type lightAccounts struct{ usage *owners.Usage }

func (a lightAccounts) Take(by account.ID, n, used, capacity int64) error {
	return a.usage.Take(owners.LightQueues, by, n, 0, used, capacity).OrNil()
}

func (a lightAccounts) Release(owner account.ID) { a.usage.Release(owners.LightQueues, owner, 1) }

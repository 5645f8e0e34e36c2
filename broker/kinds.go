package broker

import (
	"time"

	"peregrine/broker/tables/topics"
)

// kinds implements topics.Kinds.
type kinds struct{ *Broker }

func (k kinds) SetKind(topic string, kind topics.Kind) {
	k.store.SetBatchTopic(topic, kind == topics.Batched)
	k.compactor.Set(topic, kind == topics.Compacted)
}

func (k kinds) SetReserveTime(topic string, keep time.Duration) {
	k.store.SetReserveTime(topic, keep)
}

func (k kinds) StoredReserveHours(topic string) int64 { return k.tier.LongerReserveHours(topic) }

func (k kinds) StoredKind(topic string) topics.Kind {
	switch {
	case k.store.IsBatchTopic(topic):
		return topics.Batched
	case k.compactor.HasCopy(topic):
		return topics.Compacted
	}
	return topics.Simple
}

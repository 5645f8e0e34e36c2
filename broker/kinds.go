package broker

import "peregrine/broker/topics"

// kinds implements topics.Kinds.
type kinds struct{ *Broker }

func (k kinds) SetKind(topic string, kind topics.Kind) {
	k.store.SetBatchTopic(topic, kind == topics.Batched)
}

func (k kinds) StoredKind(topic string) topics.Kind {
	if k.store.IsBatchTopic(topic) {
		return topics.Batched
	}
	return topics.Simple
}

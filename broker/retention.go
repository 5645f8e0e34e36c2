package broker

import (
	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/store"
)

// connectRetention tells the store what the groups are owed. The other services declare their needs
// themselves; see store/needs.go.
func (b *Broker) connectRetention() {
	b.store.RetainUnread(b.progress.Unconsumed)
	b.store.RetainUnread(b.redelivery.DeadLetters)
	b.store.RetainFrom(func() message.PhyOffset {
		// Moved messages go one file at a time, and not in the order of the log. If a crash undid
		// the progress of the transaction checks, a half message could be left without the op
		// message that has ended it. A slave has its offsets from the log anyway.
		if b.store.Retention().MovedBytes > 0 && b.state.Leads() && b.state.FlushLocal(statelog.Offsets) != nil {
			return 0
		}
		return store.Unlimited
	})
	b.store.OnTrim(func(minPhy message.PhyOffset, trims []store.Trim) {
		// The offsets on a full slave are outdated, and would count consumed messages as lost. The
		// master counts what a reserve.time takes from the part of the log that it has passed.
		if passed := b.store.PassedOnMaster(); passed == 0 || minPhy > passed {
			b.losses.trimmed(minPhy, trims)
			b.redelivery.CountEndedLetters(trims)
		}
	})
}

// hasLostOnlyUnwanted reports whether the messages that have just left a topic were all messages
// that a group does not want. The offset of a group can stand before such messages, as it does if
// its filter has skipped them, or if an administrator has ended its interest in the topic.
func (b *Broker) hasLostOnlyUnwanted(group, topic string) bool {
	keepsOwed := b.store.ReserveTime(topic, 0) == 0 && !b.store.HasGivenUpUnread() && !b.live.Get().DeletesOwedMessages()
	return b.offsets.HasEndedActivity(group, topic) || (keepsOwed && b.progress.IsActive(group, topic))
}

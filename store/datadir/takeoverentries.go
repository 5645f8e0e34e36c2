package datadir

import (
	"maps"
	"strings"

	"peregrine/internal/message"
)

// Apache RocketMQ deletes a topic without a tombstone, and a takeover does not read the log. So a
// takeover knows only which topics live, and where their queues begin. It saves that among the
// tombstones, under names that no topic can have, because snapshots and the tier then carry it too.
//
//	name     offset                 meaning
//	^orders  the first message      earlier records of orders enter no queue
//	^        the end of the log     the takeover is unfinished
//	*        the end of the log     deletes each topic that has no queue and is not in the table
//	*orders  the end of the log     orders lived, so * does not apply to it
//
// A topic gets a queue start if all its queues begin in the log. A topic without a message gets the
// end of the log. A slave's table may lack a living topic. So a broker replaces ^ by the last two
// kinds, and adds the queue starts of the topics without a message, only when it becomes the
// master.
//
// The records before a queue start may be those of a lost queue. So if peregrine.state is missing
// or Apache has run since, a full scan keeps only the queue starts for which it finds two records
// with the same queue offset. It keeps all queue starts if there is no queue at all.
const (
	// QueueStartPrefix and a topic name the log offset at which the topic's queues begin. Earlier
	// records of the topic enter no queue. That is weaker than a tombstone, since the topic may
	// never have been deleted: an earlier delayed message is still delivered.
	QueueStartPrefix = "^"
	// TakeoverEnd is the end of the log at a takeover, until FinishTakeover replaces it.
	TakeoverEnd = QueueStartPrefix
	// otherTopics is the tombstone of all topics that did not live at the takeover.
	otherTopics = "*"
	// livingPrefix and a topic exempt that topic from otherTopics, unless their offset is lower.
	livingPrefix = otherTopics
)

// IsTakeoverEntry reports whether a name in the list of tombstones is one of the above.
func IsTakeoverEntry(name string) bool {
	return strings.HasPrefix(name, QueueStartPrefix) || strings.HasPrefix(name, livingPrefix)
}

// QueueStart returns the log offset from which the topic's records enter its queues.
func (d *Tombstones) QueueStart(topic string) message.PhyOffset {
	d.mu.Lock()
	defer d.mu.Unlock()
	return max(tombstoneOf(d.byTopic, topic).At, d.byTopic[QueueStartPrefix+topic].At)
}

// tombstoneOf returns the topic's own tombstone, or otherTopics if that applies and is later.
func tombstoneOf(byTopic map[string]Tombstone, topic string) Tombstone {
	own, others := byTopic[topic], byTopic[otherTopics]
	if others.At <= own.At {
		return own
	}
	// Build the key in a buffer on the stack. POP calls this function for each retry, and must not
	// allocate.
	var buffer [256]byte
	living := append(append(buffer[:0], livingPrefix...), topic...)
	if byTopic[string(living)].At >= others.At {
		return own
	}
	return others
}

// FinishTakeover durably gives all topics but the living a tombstone at TakeoverEnd, if there is
// such an entry. hasMessages has the living topics, and whether their queues have had a message.
func (d *Tombstones) FinishTakeover(hasMessages map[string]bool) error {
	before := d.snapshot()
	end := before[TakeoverEnd]
	if end.At <= before[otherTopics].At {
		// There is no TakeoverEnd entry, or an earlier master has already finished this takeover.
		return nil
	}
	byTopic := maps.Clone(before)
	maps.DeleteFunc(byTopic, func(name string, _ Tombstone) bool {
		return name == TakeoverEnd || strings.HasPrefix(name, livingPrefix)
	})
	byTopic[otherTopics] = end
	for topic := range hasMessages {
		byTopic[livingPrefix+topic] = Tombstone{At: end.At}
		if !hasMessages[topic] {
			byTopic[QueueStartPrefix+topic] = Tombstone{At: end.At}
		}
		// The topic may have been deleted before an earlier takeover, so that only that takeover's
		// otherTopics entry covers its old records. That entry has just been replaced, so give the
		// topic a tombstone of its own.
		if earlier := tombstoneOf(before, topic); earlier.At > 0 {
			byTopic[topic] = earlier
		}
	}
	return d.replaceWithinLimit(byTopic)
}

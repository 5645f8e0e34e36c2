package pop

import (
	"cmp"

	"peregrine/broker/filter"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// POP reads every kind of queue that the store has. The rest of the package is written for a plain
// queue, in which each offset has one unit and one record in the local log. This file holds what
// differs for light queues, batch records, compacted queues and the tier.

// isPlain reports whether an event loop may serve a topic. Light queues are in a database,
// compacted ones in files of their own, and batch records must be taken apart.
func isPlain(topic *topics.Topic) bool { return !topic.IsLight() && topic.Kind() == topics.Simple }

// Light queues (LMQ) and light groups are not configured one by one, and can be very numerous.

// hasIllegalLightName reports whether a light queue or a light group has characters that the name
// of a retry topic cannot have. Ordinary names were checked when they were created.
func hasIllegalLightName(group string, topic *topics.Topic, topicName string) bool {
	isIllegalTopic := topic.IsLight() && !wire.IsLegalName(topicName)
	return isIllegalTopic || (message.IsLightName(group) && !wire.IsLegalName(group))
}

// statsKey returns the key under which the traffic of the topic or of a retry topic is counted.
// Light queues share one name in the statistics, and so do light groups (LmqBrokerStatsManager).
func (sub *subscription) statsKey(retry uint8) []byte {
	if retry == 0 && (sub.topicRef.IsLight() || sub.groupRef.IsLight()) {
		return []byte(sub.topicRef.StatsName() + "@" + sub.groupRef.StatsName())
	}
	return sub.statsKeys[retry]
}

// A batch record holds several messages, which POP delivers one by one. A batch of three at offset
// 10 takes offsets 10 to 12. Unit 12 points to the record. Units 10 and 11 are inner units, which
// lead to unit 12 and look hidden to code that knows nothing of batches. store.MessageReader turns
// each of the three into a record of its own.

// hasMessage reports whether there is a message to read at the offset of u.
func hasMessage(u *store.Unit) bool { return u.IsInner() || !u.Hidden() }

// unitFilter rejects messages by their units, which saves reading their records.
type unitFilter struct {
	tags *filter.Matcher // nil if the units do not tell
}

// unitFilter returns the part of the request's filter that applies to units.
func (p *search) unitFilter() unitFilter {
	// A unit may have the tag of a batch, and not that of its message. And a message that the
	// request rejects must still be read if another member may select it.
	if p.sub.topicRef.Kind() == topics.Batched || len(p.others) > 0 {
		return unitFilter{}
	}
	return unitFilter{tags: p.r.Filter}
}

// admits reports whether u has a message that may match. An inner unit has no tag to go by.
func (f unitFilter) admits(u *store.Unit) bool {
	return u.IsInner() || (!u.Hidden() && (f.tags == nil || f.tags.Match(u.Tags)))
}

// A compacted queue keeps only the latest message of each key.

// compactedAway reports whether a message that is missing from source is no loss, because a later
// message has its key. source may be nil.
func compactedAway(source *store.Queue) bool {
	return source != nil && source.Compacted() != nil && !source.Gone()
}

// startsInMemory reports whether the first message that the queue has ever had is still recent
// enough to be in the page cache. It asks for the unit in the log, because that of a compacted
// queue may point elsewhere and would say nothing about the message's age.
func (s *Service) startsInMemory(source *store.Queue) bool {
	if source.Min() != 0 {
		return false
	}
	u, err := source.FirstUnit()
	return err != nil || int64(s.o.Store.Wrote()-u.Phy) <= s.o.MemoryWindow()
}

// The tier holds the old part of a queue in object storage. A read there does not wait. It starts a
// fetch and fails with a store.PendingError, which has a channel for the end of the fetch.
// Waiting for that under a subscription's lock would stall the acks and the other queues.

var errFetching = wire.NewError(wire.ResponseSystemError, new(store.PendingError).Error())

// readFailed converts the error of a read for the client.
func readFailed(err error) *wire.Error {
	if store.Pending(err) != nil {
		return errFetching
	}
	return wire.NewError(wire.ResponseSystemError, "reading a message failed: "+err.Error())
}

// retryFailed returns the pause after a failed round of retries. Waiting for the tier is normal,
// so it is brief and is not logged.
func (sub *subscription) retryFailed(err *wire.Error) (pause message.Millis) {
	if err == errFetching {
		return fetchPoll
	}
	sub.s.o.Logger.Warn("retrying expired POP messages failed", "group", sub.group, "topic", sub.topic, "err", err)
	return retryPause
}

// unreadable says why a search has left messages in their queues. The search goes on with other
// queues, which may need neither the tier nor the disk.
type unreadable struct {
	fetched    <-chan struct{} // set if a queue waits for the tier or the disk, which is no error for a pop
	diskWaits  int             // the number of queues that wait for the local disk
	wouldBlock bool            // a NonBlocking search has stopped
	err        *wire.Error     // any other cause
}

// note records the error of a read.
func (u *unreadable) note(cause error) {
	switch fetched := store.Pending(cause); {
	case cause == store.ErrWouldBlock:
		u.wouldBlock = true
	case fetched != nil && u.onDisk():
		// The search already waits for a read from the disk. Keep waiting for that read, which
		// began earlier and probably ends first.
	case fetched != nil:
		u.fetched = fetched
	default:
		u.err = readFailed(cause)
	}
	if store.DiskRead(cause) != nil {
		u.diskWaits++
	}
}

// onDisk reports whether fetched is set because a queue waits for the local disk.
func (u *unreadable) onDisk() bool { return u.diskWaits > 0 }

// failPeek empties res and returns an error if a peek could not read some message. A peek is never
// held, so if the message is being fetched from the tier, the caller has to wait for res.Fetched
// and repeat the peek.
func (u *unreadable) failPeek(res *Result) *wire.Error {
	if u.err == nil && u.fetched == nil {
		return nil
	}
	res.Release()
	res.Fetched = u.fetched
	return cmp.Or(u.err, errFetching)
}

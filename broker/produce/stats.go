package produce

import (
	"bytes"
	"sync/atomic"

	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Stats are totals since the start.
type Stats struct {
	Sent        uint64 // client messages stored
	SentBytes   uint64 // their bodies
	Failed      uint64 // sends rejected by validation, plus messages rejected by the store
	Stored      uint64 // records, including the broker's own
	StoredBytes uint64 // their size in the log
	UserStored  uint64 // records outside system topics
	DeadLetters uint64 // sends routed to a dead letter queue
}

type counters struct {
	sent, sentBytes, failed, internal, storedBytes, deadLetters atomic.Uint64
}

// Stats returns the counters. They are not read atomically as a set.
func (s *Service) Stats() Stats {
	c := &s.count
	return Stats{
		Sent: c.sent.Load(), SentBytes: c.sentBytes.Load(), Failed: c.failed.Load(), Stored: c.sent.Load() + c.internal.Load(),
		StoredBytes: c.storedBytes.Load(), UserStored: uint64(s.userPuts.Value()), DeadLetters: c.deadLetters.Load(),
	}
}

// tally sums the sends of a batch, so that it updates the broker's counters once, and a topic's
// once for consecutive sends.
type tally struct {
	records, userRecords, bodyBytes, size int64

	topic                   *topics.Topic
	topicRecords, topicSize int64
	received                sizeTally
}

// hot: 0 allocs once the topic is known.
func (t *tally) add(s *Service, r *Result) {
	if r.isMixed {
		for i := range r.Records {
			t.add(s, &Result{Records: r.Records[i : i+1], topic: r.topic, received: r.received})
		}
		return
	}
	records := max(int64(len(r.Records)), r.Records[0].Offsets()) // a batch record counts as its messages
	size := int64(0)
	for i := range r.Records {
		n := int64(r.Records[i].Size())
		size += n
		t.bodyBytes += int64(len(r.Records[i].Body))
		t.received.add(r.received, n)
	}
	t.records += records
	t.size += size
	// In Apache's statistics, a delayed or half message counts for its topic only when it is
	// delivered.
	system := r.topic.IsSystem()
	if stored := r.Records[0].Topic; string(stored) != r.topic.Name() {
		system = s.topics.IsSystemName(stored)
		s.stats.Add(stats.TopicPutNums, stored, records)
		s.stats.Add(stats.TopicPutSize, stored, size)
	} else {
		if r.topic != t.topic {
			t.flushTopic(s)
			t.topic = r.topic
			t.topicRecords = 0
			t.topicSize = 0
		}
		t.topicRecords += records
		t.topicSize += size
	}
	if !system {
		t.userRecords += records
	}
}

// hot: 0 allocs once the topic is known.
func (t *tally) flushTopic(s *Service) {
	if t.topic != nil {
		s.stats.AddCached(&t.topic.Traffic.PutNums, stats.TopicPutNums, t.topic.NameBytes(), t.topicRecords)
		s.stats.AddCached(&t.topic.Traffic.PutSize, stats.TopicPutSize, t.topic.NameBytes(), t.topicSize)
	}
}

// hot: 0 allocs once the topic is known.
func (t *tally) flush(s *Service) {
	if t.records == 0 {
		return
	}
	t.flushTopic(s)
	t.received.flush()
	s.count.sent.Add(uint64(t.records))
	s.count.sentBytes.Add(uint64(t.bodyBytes))
	s.count.storedBytes.Add(uint64(t.size))
	s.brokerPuts.Add(t.records)
	if t.userRecords > 0 {
		s.userPuts.Add(t.userRecords)
	}
}

// sizeTally sums consecutive messages for one bucket of one histogram.
type sizeTally struct {
	to     *stats.Histogram
	bucket int
	n      uint64
	sum    int64
}

// hot: 0 allocs.
func (t *sizeTally) add(to *stats.Histogram, size int64) {
	if bucket := stats.SizeBounds.Bucket(size); to != t.to || bucket != t.bucket {
		t.flush()
		*t = sizeTally{to: to, bucket: bucket}
	}
	t.n++
	t.sum += size
}

// hot: 0 allocs.
func (t *sizeTally) flush() {
	if t.n > 0 {
		t.to.Add(t.bucket, t.n, t.sum)
	}
}

func (s *Service) countPuts(topic []byte, records, size int64) {
	s.stats.Add(stats.TopicPutNums, topic, records)
	s.stats.Add(stats.TopicPutSize, topic, size)
	s.brokerPuts.Add(records)
	if !s.topics.IsSystemName(topic) {
		s.userPuts.Add(records)
	}
}

// countDeadLetter counts a send to a retry topic that goes to the dead letter queue, for the topic
// that the group failed to consume.
func (s *Service) countDeadLetter(h *wire.SendMessageHeader) {
	s.count.deadLetters.Add(1)
	// Count under the topic in RETRY_TOPIC only if that topic exists. The property comes from the
	// client, which could otherwise create any number of statistics.
	origin, ok := message.GetProperty(h.Properties, message.PropertyRetryTopic)
	if !ok || s.topics.Lookup(origin) == nil {
		origin = h.Topic
	}
	var space [2*topics.RetryNameBytesMax + 1]byte
	key := append(space[:0], origin...)
	key = append(key, '@')
	key = append(key, h.Topic[len(retryPrefix):]...)
	s.stats.Add(stats.DeadLetterNums, key, 1)
}

var dlqPrefix = []byte(wire.DLQPrefix)

// countInternal counts one of the broker's own records as Apache RocketMQ does: dead letters and
// discarded transactions count for no topic, and a delayed retry for the schedule topic only.
func (s *Service) countInternal(m *store.Message) {
	size := int64(m.Size())
	s.count.internal.Add(1)
	s.count.storedBytes.Add(uint64(size))
	switch {
	case bytes.HasPrefix(m.Topic, dlqPrefix), string(m.Topic) == topics.CheckMaxTimeTopic, topics.IsUnlisted(m.Topic):
	case string(m.Topic) == topics.ScheduleTopic:
		s.stats.Add(stats.TopicPutNums, m.Topic, 1)
		s.stats.Add(stats.TopicPutSize, m.Topic, size)
	default:
		s.countPuts(m.Topic, 1, size)
	}
}

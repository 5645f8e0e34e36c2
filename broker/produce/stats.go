package produce

import (
	"bytes"
	"sync/atomic"

	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/store"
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

// tally sums consecutive sends to one topic, so that a batch usually updates the shared counters
// once. The topic is the one the records are stored in: a delayed or half message counts for its
// real topic only when it is delivered.
type tally struct {
	topic                    []byte
	records, bodyBytes, size int64
}

// hot: 0 allocs.
func (t *tally) add(s *Service, records []store.Message) {
	if topic := records[0].Topic; len(t.topic) != len(topic) || len(topic) > 0 && &t.topic[0] != &topic[0] {
		t.flush(s)
		t.topic = topic
	}
	t.records += int64(len(records))
	for i := range records {
		t.bodyBytes += int64(len(records[i].Body))
		t.size += int64(records[i].Size())
	}
}

// hot: 0 allocs once the topic is known.
func (t *tally) flush(s *Service) {
	if t.records > 0 {
		s.count.sent.Add(uint64(t.records))
		s.count.sentBytes.Add(uint64(t.bodyBytes))
		s.count.storedBytes.Add(uint64(t.size))
		s.countPuts(t.topic, t.records, t.size)
	}
	*t = tally{}
}

func (s *Service) countPuts(topic []byte, records, size int64) {
	s.stats.Add(stats.TopicPutNums, topic, records)
	s.stats.Add(stats.TopicPutSize, topic, size)
	s.brokerPuts.Add(records)
	if !s.topics.IsSystemName(topic) {
		s.userPuts.Add(records)
	}
}

var dlqPrefix = []byte(topics.DLQPrefix)

// countInternal counts one of the broker's own records as Apache RocketMQ does: dead letters and
// discarded transactions count for no topic, and a delayed retry for the schedule topic only.
func (s *Service) countInternal(m *store.Message) {
	size := int64(m.Size())
	s.count.internal.Add(1)
	s.count.storedBytes.Add(uint64(size))
	switch {
	case bytes.HasPrefix(m.Topic, dlqPrefix), string(m.Topic) == topics.CheckMaxTimeTopic, string(m.Topic) == topics.PopLogTopic:
	case string(m.Topic) == topics.ScheduleTopic:
		s.stats.Add(stats.TopicPutNums, m.Topic, 1)
		s.stats.Add(stats.TopicPutSize, m.Topic, size)
	default:
		s.countPuts(m.Topic, 1, size)
	}
}

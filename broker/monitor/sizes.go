package monitor

import (
	"sync"
	"time"

	"peregrine/internal/message"
	"peregrine/store"
)

// topicSizes caches the mean size of each topic's messages, since a sample may read from the disk.
type topicSizes struct {
	mu      sync.Mutex // guards byTopic, and is held during the samples
	byTopic map[string]topicSize
}

type topicSize struct {
	meanBytes float64
	messages  int64 // that the topic had at the time of the sample
	taken     time.Time
}

// TopicBytes estimates how many bytes of the local log, or moved out of it, belong to each topic
// that has a queue. It takes new samples for at most the given time. A topic that has had no sample
// yet gets -1.
func (m *Monitor) TopicBytes(timeMax time.Duration) map[string]int64 {
	deadline := time.Now().Add(timeMax)
	queues, counts := map[string][]*store.Queue{}, map[string]int64{}
	for q := range m.o.Store.Queues {
		first := q.Min()
		queues[q.Topic()] = append(queues[q.Topic()], q)
		counts[q.Topic()] += int64(q.Max() - first)
	}
	m.sizes.mu.Lock()
	defer m.sizes.mu.Unlock()
	sizes, bytes := map[string]topicSize{}, map[string]int64{}
	for topic, count := range counts {
		size := m.sizes.byTopic[topic]
		hasChanged := max(count-size.messages, size.messages-count) > count/10
		if (hasChanged || time.Since(size.taken) > sizeAgeMax) && time.Now().Before(deadline) {
			size = topicSize{meanBytes(queues[topic], count), count, time.Now()}
		}
		sizes[topic] = size
		bytes[topic] = int64(size.meanBytes*float64(count) + 0.5)
		for _, q := range queues[topic] {
			bytes[topic] += q.Moved().Bytes
		}
		if size.messages == 0 && count > 0 {
			bytes[topic] = -1
		}
	}
	m.sizes.byTopic = sizes
	return bytes
}

// meanBytes divides the count messages of the queues into stretches, and lets the first units of
// each stretch stand for all of it. Each queue has its own stretches, since queues may differ.
func meanBytes(queues []*store.Queue, count int64) float64 {
	var units [sizeSampleUnits]store.Unit
	var bytes, messages float64
	stretch := message.QueueOffset(max(count/sizeStretches, sizeSampleUnits))
	for _, q := range queues {
		for at, end := q.Min(), q.Max(); at < end; at += stretch {
			n, _ := q.ReadUnits(units[:], at) // a failed read only makes the sample smaller
			for _, u := range units[:n] {
				weight := float64(min(stretch, end-at)) / float64(n)
				messages += weight
				// A batch record has a unit for each message, but only the last unit has its size.
				if !u.IsPreBlank() {
					bytes += weight * float64(u.Size)
				}
			}
		}
	}
	return bytes / max(messages, 1)
}

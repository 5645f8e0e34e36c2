package offsets

import (
	"strings"

	"peregrine/internal/message"
)

// Key identifies one committed offset.
type Key struct {
	Group, Topic string
	QueueID      message.QueueID
}

// Snapshot holds committed offsets.
type Snapshot map[Key]message.QueueOffset

// ParseSnapshot decodes the response body of GET_ALL_CONSUMER_OFFSET, skipping invalid entries.
func ParseSnapshot(body []byte) (Snapshot, error) {
	c, err := parse(body)
	all := Snapshot{}
	for name, queues := range c.offsets {
		topic, group, ok := strings.Cut(name, "@")
		for id, offset := range queues {
			if ok && id >= 0 && id <= QueueIDMax && offset >= 0 {
				all[Key{group, topic, id}] = offset
			}
		}
	}
	return all, err
}

// Snapshot returns a copy of the committed offsets.
func (t *Table) Snapshot() Snapshot {
	all := Snapshot{}
	t.scan(func(p Pair) {
		p.Each(func(id message.QueueID, offset message.QueueOffset) { all[Key{p.Group, p.Topic, id}] = offset })
	})
	return all
}

// Mirror takes over the offsets of a slave's master, also lower ones, and keeps those that the
// master lacks.
func (t *Table) Mirror(master Snapshot) {
	for key, offset := range master {
		if own, ok := t.Query([]byte(key.Group), []byte(key.Topic), key.QueueID); !ok || own != offset {
			t.Set(key.Group, key.Topic, key.QueueID, offset)
		}
	}
}

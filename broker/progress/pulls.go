package progress

import (
	"encoding/json"
	"slices"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// pullsItself reports whether a group's members broadcast, or are pull consumers whose application
// decides when to commit.
func (t *Tracker) pullsItself(group string) bool {
	online := t.Clients.LookupGroup([]byte(group))
	if online == nil || (!online.Broadcasting() && online.Settings().ConsumeType != wire.ConsumeActively) {
		return false
	}
	// A simple consumer of gRPC has the same consume type, but it pops.
	return !slices.ContainsFunc(t.Clients.Consumers(group), func(c clients.Client) bool { return c.SDK != "" })
}

// slowestPull returns where the next pull of a queue begins. If the group broadcasts, that is the
// pull of its slowest connected member.
func (t *Tracker) slowestPull(group string, topic *topics.Topic, id message.QueueID) (next message.QueueOffset, hasPulled bool) {
	next, hasPulled = t.Pulled.Query([]byte(group), topic.NameBytes(), id)
	var name []byte
	for _, c := range t.Clients.Consumers(group) {
		name = offsets.AppendMemberName(name[:0], group, uint64(c.Conn))
		if ofMember, ok := t.Pulled.Query(name, topic.NameBytes(), id); ok {
			next = min(next, ofMember)
		}
	}
	return next, hasPulled
}

// readShare is the part of the disk that a group may take with messages that it has read, if it
// never commits them.
const readShare = 8

// readRange is for a pull consumer that keeps its offsets elsewhere, but whose client commits the
// offset at which it began again and again. Such a group would be owed the whole topic. The range
// has the messages of a queue that the group has read long ago, and begins at the committed offset.
//
// The ranges are saved with the group's offsets. Otherwise the disk would fill on a slave, and when
// the consumer stops.
type readRange struct {
	From message.QueueOffset `json:"from"`
	To   message.QueueOffset `json:"to"`
}

type readRanges map[message.QueueID]readRange

func (t *Tracker) savedRanges(group, topic string) (ranges readRanges) {
	if _, text := t.Offsets.Interest(group, topic); text != "" && json.Unmarshal([]byte(text), &ranges) != nil {
		return nil // which only keeps more messages
	}
	return ranges
}

func (t *Tracker) saveRanges(group, topic string, ranges readRanges) {
	var text []byte
	if len(ranges) > 0 {
		text, _ = json.Marshal(ranges) // numbers cannot fail
	}
	t.Offsets.SetRead(group, topic, string(text))
}

// readLongAgo brings the saved range of a queue up to date. The result may be empty.
//
// A consumer that is stuck looks the same while its client fills a buffer. But it then falls
// behind, and one that is stuck on a quiet topic never reads much.
func (t *Tracker) readLongAgo(group string, topic *topics.Topic, q *store.Queue, committed message.QueueOffset, saved readRange) readRange {
	read := readRange{committed, committed}
	if q == nil || q.Compacted() != nil {
		return read
	}
	start, _ := t.Pulled.Start([]byte(group), topic.NameBytes(), q.ID())
	pulled, hasPulled := t.Pulled.Query([]byte(group), topic.NameBytes(), q.ID())
	if readsAgain := hasPulled && pulled < saved.To; saved.From == committed && saved.To <= q.Max() && !readsAgain {
		read = saved
	}
	if committed > start || pulled <= committed+1 || !t.pullsItself(group) {
		return read
	}
	recent := t.Store.MessagesPerDisk(q, pulled) / readShare / message.QueueOffset(max(topic.Config().ReadQueueNums, 1))
	if keepsUp := q.Max()-pulled <= recent; keepsUp {
		read.To = max(read.To, pulled-recent)
	}
	return read
}

// onlyMessage returns the backlog of a group that may be stuck on one message.
func onlyMessage(group string, q *store.Queue, offset message.QueueOffset) store.Backlog {
	only := func(from, to message.QueueOffset) []message.QueueOffset {
		if from <= offset && offset < to {
			return []message.QueueOffset{offset}
		}
		return nil
	}
	return store.Backlog{Kind: store.BacklogUnconsumed, Group: group, Queue: q, From: offset, Only: only,
		Count: func(from, to message.QueueOffset) int64 { return int64(len(only(from, to))) }}
}

package produce

import (
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"peregrine/broker/idempotence"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Request is one send. Body and Header.Properties must stay valid until Batch.Reset, unless
// PropertiesBorrowed is set for the latter. Everything else is borrowed for the call only.
type Request struct {
	Header   *wire.SendMessageHeader
	Body     []byte // the message, or the encoded messages if Header.Batch is set
	BornHost *message.Host
	Version  int32 // of the client; old ones cannot override the group's retry limit
	// PropertiesBorrowed makes the batch copy Header.Properties.
	PropertiesBorrowed bool
	// Access authorizes what the send's properties name. nil allows all.
	Access *acl.Call
	// Continues marks a further message of a request that is stored all or not at all. A quota
	// does not reject it, or a request of more than two seconds' worth could never pass.
	Continues bool
	// Command is the Remoting request, or nil. Only that can name a logical queue.
	Command *wire.Command
	// IsReply marks SEND_REPLY_MESSAGE, whose REPLY_TO_CLIENT does not name the sender.
	IsReply bool
}

// Result describes an accepted send. It is valid until the next Add or Reset.
type Result struct {
	// Records has one element per message, or one batch record. Commit fills in their offsets.
	Records []store.Message
	// QueueID is the queue to report to the producer, even if the record was routed elsewhere.
	QueueID message.QueueID
	// UniqKey is the message id. It is generated for a single message that has none.
	UniqKey []byte
	// RecallHandle is what Service.Recall takes. It is empty unless a timer is now pending.
	RecallHandle []byte
	// Wait reports whether the producer wants its response held until the gate passes End.
	Wait bool
	// Delay is how long a quota wants the response to wait.
	Delay time.Duration
	// Err is set by Commit if the store rejected the records.
	Err *wire.Error

	first, end int              // Records is Batch.messages[first:end]
	topic      *topics.Topic    // to which the send was addressed
	isMixed    bool             // see sendState
	halfOwner  account.ID       // who has sent it, if it is a half message
	received   *stats.Histogram // of topic

	// See idempotence.go.
	idempotent, exempt bool
	duplicates         []idempotence.Duplicate // among Records
	repeatedEnd        message.PhyOffset       // End, if there are any
}

// End returns the log offset after the last record of a committed send. For a duplicate that is
// the end of its original, so a later send can have a lower one.
func (r *Result) End() message.PhyOffset {
	if len(r.duplicates) > 0 {
		return r.repeatedEnd
	}
	last := &r.Records[len(r.Records)-1]
	return last.PhyOffset + message.PhyOffset(last.Size())
}

// Batch collects sends so that one acquisition of the append lock stores them all. It is meant to
// be reused, and is not safe for concurrent use.
type Batch struct {
	// OnLoop says that the owner is an event loop, which calls Gate.SyncOnLoop after Commit.
	OnLoop bool

	s        *Service
	messages []store.Message
	results  []Result
	arena    []byte // properties that were copied or rewritten
	uniqIDs  message.UniqIDGen
	light    lightSends

	appender   *idempotence.Appender // nil until it is needed
	idempotent bool                  // a send may be for an idempotent topic

	topic        *topics.Topic // result of the last lookup, valid while the table has topicVersion
	topicVersion uint64
	meters       cachedMeters

	// Scratch space for the send that is being added.
	send      sendState
	element   sendProperties // of one message of a batch send
	rewritten message.PropertyMap
}

// NewBatch returns an empty batch.
func (s *Service) NewBatch() *Batch {
	return &Batch{s: s, uniqIDs: message.NewUniqIDGen(s.storeHost, os.Getpid(), rand.Uint32())}
}

// Add validates a send and adds its records to the batch. If it returns ErrTopicNotReady, repeat
// the request with Send on a goroutine that may block; any other error goes to the producer.
//
// hot: 0 allocs, no locks besides the read lock of the topic table. A send that names light queues
// allocates, and takes the lock of their table.
func (b *Batch) Add(req *Request) *wire.Error {
	used := len(b.arena)
	err := b.add(req)
	if err == nil {
		return nil
	}
	// A stream of rejected sends must not grow the arena, which only Reset would release.
	b.arena = b.arena[:used]
	if err == ErrTopicNotReady {
		return err // not a failure yet; Send counts it if the topic cannot be created
	}
	b.s.count.failed.Add(1)
	if b.Len() == 0 {
		b.Reset() // the caller does not reset an empty batch
	}
	return err
}

// Len returns the number of accepted sends.
func (b *Batch) Len() int { return len(b.results) }

// Truncate removes the accepted sends after the first n, for a request whose messages are stored
// either all or not at all.
func (b *Batch) Truncate(n int) {
	clear(b.results[n:])
	b.results = b.results[:n]
	if n == 0 {
		b.Reset() // the caller does not reset an empty batch
	}
}

// Result returns the i-th accepted send.
func (b *Batch) Result(i int) *Result {
	r := &b.results[i]
	// A later Add may have moved the records, so the slice is made from the indexes each time.
	r.Records = b.messages[r.first:r.end]
	return r
}

// Topic returns the topic to which the i-th accepted send was addressed.
func (b *Batch) Topic(i int) *topics.Topic { return b.results[i].topic }

// StoredBytes returns the size of the records of the committed sends from first up to end.
//
// hot: 0 allocs.
func (b *Batch) StoredBytes(first, end int) (n int64) {
	for i := b.results[first].first; i < b.results[end-1].end; i++ {
		if m := &b.messages[i]; m.Err == nil {
			n += int64(m.Size())
		}
	}
	return n
}

// Commit appends the accepted records and notifies the gate. It returns when the append ended and
// how long it took. The caller then reads the results, and calls Reset and Engine.WakeDispatcher.
//
// hot: 0 allocs, one acquisition of the append lock.
func (b *Batch) Commit() (appended time.Time, took time.Duration) {
	began := time.Now()
	var end message.PhyOffset
	if b.idempotent {
		end = b.appendOnce()
	} else {
		// Records past those of the accepted sends are left over from a send that was rejected.
		end = b.s.store.Append(b.messages[:b.Records()])
	}
	appended = time.Now()
	if b.OnLoop {
		b.s.gate.AppendedOnLoop(len(b.results))
	} else {
		b.s.gate.Appended(end)
	}
	var sum tally
	for i := range b.results {
		r := b.Result(i)
		if len(r.duplicates) > 0 {
			b.completeRepeated(r, &sum)
			continue
		}
		// The records of one send are joined, so they are stored or rejected together.
		if err := r.Records[0].Err; err != nil {
			r.Err = StoreError(err)
			b.s.count.failed.Add(uint64(len(r.Records)))
			continue
		}
		b.s.writes.Appended(r.Records)
		if r.halfOwner != account.None {
			b.s.halves.Opened(r.halfOwner, r.Records[0].QueueOffset, r.Records[0].Size())
		}
		sum.add(b.s, r)
	}
	sum.flush(b.s)
	return appended, appended.Sub(began)
}

// Reset empties the batch and releases the memory of its requests.
func (b *Batch) Reset() {
	b.releaseLight()
	if b.idempotent {
		b.idempotent = false
		b.appender.Reset()
	}

	// The records point into the requests' buffers, which would otherwise stay reachable.
	clear(b.messages)
	clear(b.results)
	b.messages = b.messages[:0]
	b.results = b.results[:0]
	b.arena = b.arena[:0]

	// A Batch lives as long as its event loop, and must not keep the memory of one large burst.
	if cap(b.messages) > messagesKeepMax {
		b.messages = nil
	}
	if cap(b.arena) > arenaKeepBytes {
		b.arena = nil
	}
}

// lookupTopic avoids the table's lock if the previous send had the same topic and the table is
// unchanged.
//
// hot: 0 allocs.
func (b *Batch) lookupTopic(table *topics.Table, name []byte) *topics.Topic {
	// The version is read first. If the table changes in between, the next send looks again.
	version := table.Version()
	if b.topic == nil || b.topicVersion != version || string(name) != b.topic.Name() {
		b.topic = table.Lookup(name)
		b.topicVersion = version
	}
	return b.topic
}

// Records returns the number of records of the accepted sends.
func (b *Batch) Records() int {
	if len(b.results) == 0 {
		return 0
	}
	return b.results[len(b.results)-1].end
}

// addMessage appends an empty message, to be filled in place: copying a struct that was just
// written stalls the CPU. The pointer is valid until the next call.
//
// hot: 0 allocs once the batch has grown.
func (b *Batch) addMessage() *store.Message {
	n := len(b.messages)
	if n == cap(b.messages) {
		b.messages = slices.Grow(b.messages, n+1) // doubling leaves less garbage than the steps of append
	}
	b.messages = b.messages[:n+1]
	m := &b.messages[n]
	*m = store.Message{}
	return m
}

// retain copies text into the arena if it is borrowed.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) retain(text []byte, borrowed bool) []byte {
	if len(text) == 0 || !borrowed {
		return text
	}
	at := len(b.arena)
	b.arena = append(b.arena, text...)
	return b.arenaFrom(at)
}

// arenaFrom returns the end of the arena. The slice has no spare capacity, so an append to it
// cannot overwrite the properties of the next send.
//
// hot: 0 allocs, inlined.
func (b *Batch) arenaFrom(at int) []byte { return slices.Clip(b.arena[at:]) }

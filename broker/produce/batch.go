package produce

import (
	"bytes"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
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
	// Access authorizes the light message queues that the send names. nil allows all.
	Access *acl.Call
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
	// Err is set by Commit if the store rejected the records.
	Err *wire.Error

	first, end int              // Records is Batch.messages[first:end]
	topic      *topics.Topic    // to which the send was addressed
	received   *stats.Histogram // of topic
}

// End returns the log offset after the last record of a committed send.
func (r *Result) End() message.PhyOffset {
	last := &r.Records[len(r.Records)-1]
	return last.PhyOffset + message.PhyOffset(last.Size())
}

// Batch collects sends so that one acquisition of the append lock stores them all. It is meant to
// be reused, and is not safe for concurrent use.
type Batch struct {
	s        *Service
	messages []store.Message
	results  []Result
	arena    []byte // properties that were copied or rewritten
	uniqIDs  message.UniqIDGen
	pins     light.Pins // of the accepted sends

	topic        *topics.Topic // result of the last lookup, valid while the table has topicVersion
	topicVersion uint64

	// Scratch space for the send that is being added.
	deadLetter bool
	packing    bool // into one batch record
	light      []lightRecord
	lightCount int // of the names in light
	props      sendProperties
	element    sendProperties // of one message of a batch send
	rewritten  message.PropertyMap
}

// NewBatch returns an empty batch.
func (s *Service) NewBatch() *Batch {
	return &Batch{s: s, uniqIDs: message.NewUniqIDGen(s.storeHost, os.Getpid(), rand.Uint32())}
}

// Add validates a send and adds its records to the batch. If it returns ErrTopicMissing, repeat the
// request with Send on a goroutine that may block; any other error is the response to the producer.
//
// hot: 0 allocs, no locks besides the read lock of the topic table. A send that names light queues
// allocates, and takes the lock of their table.
func (b *Batch) Add(req *Request) *wire.Error {
	used := len(b.arena)
	err := b.add(req)
	if err != nil {
		b.arena = b.arena[:used]
	}
	if err != nil && err != ErrTopicMissing {
		b.s.count.failed.Add(1)
		if b.Len() == 0 {
			b.Reset() // the caller does not reset an empty batch
		}
	}
	return err
}

// Len returns the number of accepted sends.
func (b *Batch) Len() int { return len(b.results) }

// Result returns the i-th accepted send.
func (b *Batch) Result(i int) *Result {
	r := &b.results[i]
	r.Records = b.messages[r.first:r.end]
	return r
}

// Commit appends the accepted records and notifies the gate. It returns when the append ended and
// how long it took. The caller then reads the results, and calls Reset and Engine.WakeDispatcher.
//
// hot: 0 allocs, one acquisition of the append lock.
func (b *Batch) Commit() (appended time.Time, took time.Duration) {
	began := time.Now()
	end := b.s.store.Append(b.messages[:b.Records()])
	appended = time.Now()
	b.s.gate.Appended(end)
	var sum tally
	for i := range b.results {
		r := b.Result(i)
		if err := r.Records[0].Err; err != nil {
			r.Err = StoreError(err)
			b.s.count.failed.Add(uint64(len(r.Records)))
			continue
		}
		sum.add(b.s, r)
	}
	sum.flush(b.s)
	return appended, appended.Sub(began)
}

// Reset empties the batch and releases the memory of its requests.
func (b *Batch) Reset() {
	b.s.light.Unpin(&b.pins, 0)
	b.light = nil
	clear(b.messages)
	clear(b.results)
	b.messages = b.messages[:0]
	b.results = b.results[:0]
	b.arena = b.arena[:0]
	if cap(b.messages) > messagesKeepMax {
		b.messages = nil
	}
	if cap(b.arena) > arenaKeepBytes {
		b.arena = nil
	}
}

// add applies the checks of SendMessageProcessor in its order, except that no topic, queue or group
// is created before the message is known to be valid.
//
// hot: 0 allocs, no locks besides the read lock of the topic table.
func (b *Batch) add(req *Request) *wire.Error {
	h := req.Header
	b.deadLetter = false
	b.packing = false
	b.light = nil
	b.lightCount = 0
	if err := b.s.checkAvailable(); err != nil {
		return err
	}
	topic := b.lookupTopic(b.s.topics, h.Topic)
	if err := b.s.checkSendTopic(h, topic); err != nil {
		return err
	}
	config, kind := &missingTopic, topics.Simple
	if topic != nil {
		config, kind = topic.Config(), topic.Kind()
	}
	queueID := message.QueueID(h.QueueID)
	if queueID < 0 {
		queueID = message.QueueID(rand.IntN(max(1, int(config.WriteQueueNums))))
	} else if int32(queueID) >= max(config.ReadQueueNums, config.WriteQueueNums) {
		return invalidQueueID(h, config)
	}
	retry := bytes.HasPrefix(h.Topic, retryPrefix)
	if retry {
		dead, err := b.s.checkRetrySend(h, req.Version)
		if err != nil {
			return err
		}
		b.deadLetter = dead && topic != nil
		if b.deadLetter {
			if topic = b.s.topics.Find(topics.DLQPrefix + string(h.Topic[len(retryPrefix):])); topic != nil {
				config = topic.Config()
			}
		}
	}
	if len(h.Properties) > message.PropertiesBytesMax {
		return propertiesTooLong(len(h.Properties), message.PropertiesBytesMax)
	}
	b.props.scan(h.Properties)
	b.props.lite = b.props.lite && !retry // Apache dispatches no retry to lite topics
	if !h.Batch {
		queueID = b.props.applyPriority(queueID, config.WriteQueueNums)
	}
	// as in Apache, a retry is not a half message
	b.props.half = b.props.half && !b.deadLetter && !(h.ReconsumeTimes > 0 && b.props.level > 0)
	if err := b.s.checkSendContent(h, &b.props, kind, req.Body); err != nil {
		return err
	}
	if b.props.light {
		if err := b.checkLight(req, 0, h.Properties, &b.props); err != nil {
			return err
		}
	}
	if b.props.isTimer() && !b.deadLetter {
		if h.Batch {
			return errDelayedBatch
		}
		var err *wire.Error
		b.props.due, err = b.s.timerDue(h.Properties)
		if err != nil {
			return err
		}
	}
	sysFlag := h.SysFlag
	if config.TopicFilterType == wire.TopicFilterMultiTag {
		sysFlag |= message.SysFlagMultiTags
	}
	storedIn := queueID
	if b.deadLetter {
		storedIn = 0
	}
	first := b.Records()
	b.messages = b.messages[:first] // drop the records of a send that was rejected or panicked
	m := b.addMessage()
	m.Topic = h.Topic
	m.QueueID = storedIn
	m.SysFlag = sysFlag
	if topic != nil {
		m.Topic = topic.NameBytes()
	}
	m.BornTimestamp = message.Millis(h.BornTimestamp)
	m.BornHost = *req.BornHost
	m.StoreHost = b.s.storeHost
	if h.Batch {
		if b.props.level > 0 {
			return errDelayedBatch
		}
		var err *wire.Error
		b.packing = kind == topics.Batched && b.packs(h)
		if b.packing {
			err = b.addBatchRecord(m, req)
		} else {
			err = b.addElements(req)
		}
		if err != nil {
			return err
		}
		b.props.uniqKey = b.retain(b.props.uniqKey, req.PropertiesBorrowed)
	} else if err := b.addSingle(m, req); err != nil {
		return err
	}
	if topic == nil {
		return ErrTopicMissing
	}
	if kind == topics.Compacted {
		if err := b.checkCompactable(b.messages[first:]); err != nil {
			return err
		}
	}
	if retry {
		if group := string(h.Topic[len(retryPrefix):]); b.s.groups.LookupOrCreate(group) == nil {
			return noGroup(group)
		}
		if b.deadLetter {
			b.s.countDeadLetter(h)
		}
	}
	if b.light != nil {
		if err := b.addressLight(b.messages[first:]); err != nil {
			return err
		}
	}
	if b.messages[first].Queue == nil { // not routed elsewhere
		queue := topic.Queue(storedIn).Sequence()
		for i := first; i < len(b.messages); i++ {
			b.messages[i].Queue = queue
		}
	}
	n := len(b.results)
	b.results = slices.Grow(b.results, 1)[:n+1]
	res := &b.results[n]
	res.QueueID = queueID
	res.Wait = b.props.wait
	res.UniqKey = b.props.uniqKey
	res.RecallHandle = b.props.recallHandle
	res.first, res.end = first, len(b.messages)
	res.topic, res.received = topic, topic.Traffic.Received[b.props.messageType()].Get()
	return nil
}

// missingTopic is the configuration against which a send is validated before its topic exists.
var missingTopic = wire.TopicConfig{ReadQueueNums: topics.QueueNumsMax, WriteQueueNums: topics.QueueNumsMax}

// lookupTopic avoids the table's lock if the previous send had the same topic and the table is
// unchanged.
//
// hot: 0 allocs.
func (b *Batch) lookupTopic(table *topics.Table, name []byte) *topics.Topic {
	version := table.Version()
	if b.topic == nil || b.topicVersion != version || string(name) != b.topic.Name() {
		b.topic, b.topicVersion = table.Lookup(name), version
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
	return b.arena[at:len(b.arena):len(b.arena)]
}

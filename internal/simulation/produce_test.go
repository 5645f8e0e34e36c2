package simulation

import (
	"bytes"
	"cmp"
	"fmt"
	"math/bits"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	producerGroup = "producers"
	clientID      = "producer" // of the script's own client
)

// send takes topic, queue, key and size, and at most one of count (a batch), level, timer and half.
// tag replaces the usual tag, light names light queues, lite a lite topic, and repeat makes
// several sends. With grpc, there are no levels.
func (s *simulation) send(st step) {
	for range max(st.number("repeat"), 1) {
		s.up()
		t := s.topic(st)
		if t == nil {
			return
		}
		batch := make([]*sent, max(st.number("count"), 1))
		for i := range batch {
			batch[i] = s.newMessage(t, st)
		}
		if t.idempotent {
			s.sendWithRetries(batch, st)
		} else {
			s.attempt(batch, st)
		}
	}
}

func (s *simulation) attempt(batch []*sent, st step) {
	if batch[0].overGRPC {
		s.sendOverGRPC(batch)
	} else {
		s.accepted(batch, s.do(s.sendRequest(batch, st)))
	}
}

func (s *simulation) newMessage(t *topic, st step) *sent {
	id := fmt.Sprint("m", len(s.messages))
	m := &sent{id: id, key: cmp.Or(st.text("key"), "k1"), tag: fmt.Sprint("t", len(s.messages)%2), topic: t,
		queue: st.number("queue") % t.queues}
	m.tag = cmp.Or(st.text("tag"), m.tag)
	m.body = append([]byte(id+" "), bytes.Repeat([]byte{byte('a' + len(s.messages)%26)}, st.number("size"))...)
	m.overGRPC = s.overGRPC(st) && !st.has("level")
	m.unlocated = m.overGRPC
	m.inBatch = t.kind == batchQueues && st.has("count") && !m.overGRPC
	if t.liteGroups != nil && !m.inBatch && (!m.overGRPC || t.queues == 1 && !t.idempotent) { // over gRPC, its name selects the queue
		m.lite = st.text("lite")
	}
	if s.node.cfg.EnableLmq && !m.inBatch && m.lite == "" {
		m.light = st.list("light")
	}
	switch {
	case st.has("level"):
		m.pending = s.delayed(st.number("level"))
	case st.has("timer"):
		m.pending = &pending{kind: timers, due: s.clock().add(st.duration("timer"))}
	case st.has("half"):
		m.pending = &pending{kind: transactions}
	}
	s.byID[id] = m
	s.add(m)
	return m
}

func (s *simulation) delayed(level int) *pending {
	delay := delayLevels[level-1]
	p := &pending{kind: delays, due: s.clock().add(delay), delay: delay}
	s.levelDue[level] = max(s.levelDue[level], p.due)
	p.levelDue = s.levelDue[level]
	return p
}

// add enters a message that is about to be sent.
func (s *simulation) add(m *sent) {
	m.at = time.Now()
	m.atWall = s.clock()
	m.stored = m.atWall
	m.oldest = m.atWall
	m.position = s.logBegin
	m.doubt = unanswered
	m.deliveries = map[string]*delivery{}
	m.topic.messages = append(m.topic.messages, m)
	m.topic.byID[m.id] = m
	s.messages = append(s.messages, m)
}

func (m *sent) lightQueues() string {
	var light []string
	for _, name := range m.light {
		light = append(light, lightPrefix+name)
	}
	return strings.Join(light, ",")
}

// producerGroup returns the group that is asked about a half message.
func (m *sent) producerGroup() string {
	if m.overGRPC {
		return m.topic.name
	}
	return producerGroup
}

func (m *sent) properties() []byte {
	return encodeProperties(message.PropertyUniqKey, m.id, message.PropertyKeys, m.key, message.PropertyTags, m.tag,
		message.PropertyInnerMultiDispatch, m.lightQueues(), message.PropertyLiteTopic, m.lite)
}

func (s *simulation) sendRequest(batch []*sent, st step) client.Request {
	m := batch[0]
	h := &wire.SendMessageHeader{ProducerGroup: []byte(producerGroup), Topic: []byte(m.topic.name), DefaultTopic: []byte("TBW102"),
		DefaultTopicQueueNums: 1, QueueID: int32(m.queue), BornTimestamp: int64(m.atWall), Properties: m.properties()}
	if m.isResent() {
		h.QueueID = int32((m.queue + 1) % m.topic.queues)
		h.BornTimestamp = int64(s.clock())
	}
	switch {
	case st.has("count"):
		h.Batch = true
		h.Properties = encodeProperties(message.PropertyUniqKey, "batch-"+m.id)
		var body []byte
		for _, m := range batch {
			body = message.AppendBatchElement(body, 0, m.body, m.properties())
		}
		return client.Send(h, body)
	case st.has("level"):
		h.Properties = message.AppendProperty(h.Properties, message.PropertyDelay, st.text("level"))
	case st.has("timer"):
		h.Properties = message.AppendProperty(h.Properties, message.PropertyTimerDeliverMs, strconv.FormatInt(int64(m.pending.due), 10))
	case st.has("half"):
		h.SysFlag = message.SysFlagTransactionPrepared
		h.Properties = message.AppendProperty(h.Properties, message.PropertyTransactionPrepared, "true")
		h.Properties = message.AppendProperty(h.Properties, message.PropertyProducerGroup, producerGroup)
	}
	return client.Send(h, m.body)
}

// accepted enters the response to a send.
func (s *simulation) accepted(batch []*sent, r response) {
	if !r.ok() {
		for _, m := range batch {
			s.rejected(m, r)
		}
		return
	}
	h := header[wire.SendMessageResponseHeader](s, r.Command)
	if int(h.QueueID) != batch[0].queue {
		s.fail("moved message", "the response names queue %d for %v", h.QueueID, batch[0])
	}
	ids := strings.Split(h.MsgID, ",") // one for a batch record
	for i, m := range batch {
		_, position, err := message.ParseOffsetMsgID([]byte(ids[min(i, len(ids)-1)]))
		if err != nil {
			s.fail("bad response", "message id %q: %v", h.MsgID, err)
		}
		offset, known := h.QueueOffset+int64(i), true
		if i > 0 && !m.inBatch && m.isRetry() && !m.isResent() {
			offset, known = s.offsetAt(m, position)
		}
		if known {
			s.stored(m, offset, int64(position), *cmp.Or(h.RecallHandle, new("")))
		}
	}
}

// stored enters a send that was acknowledged.
func (s *simulation) stored(m *sent, offset, position int64, recallHandle string) {
	if m.isResent() {
		s.answeredAgain(m, result{offset, position, recallHandle})
		return
	}
	m.result = &result{offset, position, recallHandle}
	m.doubt = nil
	m.synced = s.node.cfg.SyncFlushed()
	switch {
	case m.pending == nil && m.isRetry():
		s.place(m, offset, position) // an earlier attempt may have got it
	case m.pending == nil:
		s.checkOffsetIsNew(m, offset)
		s.place(m, offset, position)
		s.followsCommits(m)
	case m.pending.kind == transactions:
		m.pending.half = &wire.EndTransactionRequestHeader{ProducerGroup: m.producerGroup(), Topic: &m.topic.name, MsgID: m.id,
			TranStateTableOffset: offset, CommitLogOffset: position}
	default:
		m.pending.recallHandle = recallHandle
	}
	s.trace.printf("  %s: offset %d, position %d", m.id, offset, position)
}

// rejected enters a send that was not acknowledged.
func (s *simulation) rejected(m *sent, r response) {
	if s.cluster != nil && s.cluster.hasFailedOver() && s.onMaster() {
		s.fail("rejected send", "%v got code %d, although only one node has failed", m, r.code)
	}
	s.refused(m, r)
}

// checkOffsetIsNew fails if a replica gives out an offset that another one has given out. A lone
// broker may do that for what a power cut or a lost file has taken.
func (s *simulation) checkOffsetIsNew(m *sent, offset int64) {
	if s.cluster == nil {
		return
	}
	for _, earlier := range m.topic.messages {
		if earlier.queue == m.queue && earlier.isPlaced() && earlier.offset >= offset {
			s.fail("reused offset", "%v gets offset %d, after %v", m, offset, earlier)
		}
	}
}

// refused enters a request for m that was not acknowledged.
func (s *simulation) refused(m *sent, r response) {
	if r.inDoubt() || s.syncFails {
		return
	}
	if !m.isRetry() {
		m.never = fmt.Sprint("its send got code ", r.code)
	}
	if !isMadeBySendBack(m.topic.name) && !s.conditions().mayReject {
		s.fail("rejected send", "%v got code %d, %s", m, r.code, r.Remark)
	}
}

// place enters that m is in its queue.
func (s *simulation) place(m *sent, offset, position int64) {
	m.placed = time.Now()
	m.placedSynced = s.node.cfg.SyncFlushed()
	m.offset = offset
	m.position = position
}

// pick returns the element that the step's argument of that name counts from the end of those that
// are eligible, or nil.
func pick[T any](st step, list []*T, eligible func(*T) bool) *T {
	var candidates []*T
	for _, element := range list {
		if eligible(element) {
			candidates = append(candidates, element)
		}
	}
	if len(candidates) == 0 {
		return nil
	}
	return candidates[len(candidates)-1-st.number("pick")%len(candidates)]
}

// sendBack asks for a retry of a message, after the delay of level. It prefers one that was sent
// with the feature that of names.
func (s *simulation) sendBack(st step) {
	s.up()
	retries := s.name(retryTopic).current
	eligible := func(m *sent) bool {
		return m.isPlaced() && !m.unlocated && s.isUsable(m.topic) && !m.inBatch && retries.byID[m.id] == nil
	}
	preferred := func(m *sent) bool {
		return eligible(m) && m.pending != nil && featureNames[bits.TrailingZeros(uint(m.pending.kind))] == st.text("of")
	}
	failed := cmp.Or(pick(st, s.messages, preferred), pick(st, s.messages, eligible))
	if failed == nil {
		return
	}
	r := s.sendCopyBack(failed, retries, st.number("level"))
	if r.ok() {
		return
	}
	s.readLogBegin()
	if s.outOfLog(failed) && s.conditions().tierMayFail {
		return // the broker may not have noticed yet that the tier is back
	}
	if retries.byID[failed.id].never != "" && !s.conditions().mayReject && s.conn != nil && s.isFoundByPosition(failed) {
		s.fail("rejected retry", "the send-back of %v got code %d", failed, r.code)
	}
}

// sendCopyBack makes a send-back, which puts a copy of a message into a topic. A negative level
// asks for a dead letter.
func (s *simulation) sendCopyBack(failed *sent, to *topic, level int) response {
	m := &sent{id: failed.id, key: failed.key, tag: failed.tag, body: failed.body, topic: to, pending: &pending{kind: delays}}
	if level > 0 {
		m.pending = s.delayed(level)
	}
	if failed.pending != nil {
		m.features = failed.pending.kind
	}
	s.add(m)
	s.trace.printf("  %v", failed)
	r := s.call(wire.RequestConsumerSendMsgBack, &wire.ConsumerSendMsgBackRequestHeader{Offset: failed.position, Group: pullGroup,
		DelayLevel: int32(level), OriginMsgID: failed.id, OriginTopic: failed.topic.name}, nil)
	if r.ok() {
		m.doubt = nil
	} else {
		s.refused(m, r)
	}
	return r
}

// isMadeBySendBack reports whether a topic does not exist until the first send-back needs it.
func isMadeBySendBack(topic string) bool { return topic == retryTopic || topic == deadLetterTopic }

// recall cancels a timer.
func (s *simulation) recall(st step) {
	s.up()
	m := pick(st, s.messages, func(m *sent) bool {
		return m.pending != nil && m.pending.recallHandle != "" && !m.isReleased() && m.never == "" && s.isUsable(m.topic)
	})
	if m == nil {
		return
	}
	s.trace.printf("  %v", m)
	var r response
	if m.overGRPC {
		r = s.recallOverGRPC(m)
	} else {
		r = s.call(wire.RequestRecallMessage,
			&wire.RecallMessageRequestHeader{Topic: m.topic.name, RecallHandle: m.pending.recallHandle}, nil)
	}
	s.tick()
	switch {
	case r.ok() && m.pending.due > s.wall.add(slack):
		m.never = "it was recalled"
		m.pending.recalled = time.Now()
	case r.ok() || r.inDoubt() || s.syncFails:
		m.doubt = unanswered
	}
}

// transaction is the producer's side of a half message.
type transaction struct {
	half    *wire.EndTransactionRequestHeader // nil if the send was not acknowledged
	verdict int32                             // the transaction bits of a sysFlag; 0 until decided
	told    time.Time                         // when the verdict was last sent
	ended   time.Time                         // when the broker acknowledged the verdict
	checks  int
	// lowest is the lowest reading of the clock while the transaction was open. The broker copies a
	// half message for its first check, and counts its age from the store time of that copy.
	lowest wall
}

var verdicts = map[string]int32{"commit": message.SysFlagTransactionCommit, "rollback": message.SysFlagTransactionRollback}

// end decides a transaction. With silent, the broker has to ask for the verdict. With again, it
// repeats an earlier one, and with contrary it contradicts that, which must have no effect.
//
// The producer does not know whether a crash has lost its half message, so it may name a position
// that another one has by now.
func (s *simulation) end(st step) {
	s.up()
	m := pick(st, s.messages, func(m *sent) bool {
		return m.pending != nil && m.pending.half != nil && (m.pending.verdict != 0) == st.has("again")
	})
	if m == nil {
		return
	}
	p := m.pending
	s.trace.printf("  %v", m)
	p.verdict = cmp.Or(p.verdict, verdicts[st.text("verdict")])
	if p.verdict == message.SysFlagTransactionRollback {
		m.never = cmp.Or(m.never, "it was rolled back")
	}
	if st.has("silent") {
		return
	}

	if st.has("contrary") && !p.ended.IsZero() {
		s.tell(m, message.SysFlagTransactionCommit+message.SysFlagTransactionRollback-p.verdict)
		return
	}
	wasOpen := p.told.IsZero()
	p.told = time.Now()
	s.tick()
	r := s.tell(m, p.verdict)
	// The broker also acknowledges the end of a transaction that it no longer has.
	if r.ok() && p.ended.IsZero() && m.doubt == nil {
		p.ended = time.Now()
	}
	c := s.conditions()
	isHealthy := !c.mayReject && !c.tierMayFail && !s.syncFails
	isKnownToBroker := wasOpen && m.doubt == nil && s.isUsable(m.topic)
	mustSucceed := m.overGRPC && isKnownToBroker && isHealthy
	isRejected := !r.ok() && !r.inDoubt()
	if mustSucceed && isRejected {
		s.fail("unknown transaction", "the end of the open transaction of %v gets code %d, want success: %s", m, r.code, r.Remark)
	}
}

// tell sends a verdict in the protocol of the half message.
func (s *simulation) tell(m *sent, verdict int32) response {
	if m.overGRPC {
		return s.endOverGRPC(m, verdict)
	}
	h := *m.pending.half
	h.CommitOrRollback = verdict
	return s.call(wire.RequestEndTransaction, &h, nil)
}

// followsCommits notes that the transactions which were committed before m was sent precede it.
func (s *simulation) followsCommits(m *sent) {
	for _, earlier := range m.topic.messages {
		if p := earlier.pending; p != nil && earlier.queue == m.queue && !p.ended.IsZero() && p.below == 0 {
			p.below = m.offset + 1
		}
	}
}

// answerCheck gives the verdict, as often as the broker asks.
func (s *simulation) answerCheck(cmd *wire.Command) {
	check := header[wire.CheckTransactionStateRequestHeader](s, cmd)
	half := s.records(cmd.Body)[0]
	m := s.byID[half.id]
	if m == nil || m.pending == nil || m.pending.kind != transactions {
		s.fail("bad check", "the broker checks %s, which is not a half message", half.id)
	}
	p := m.pending
	s.trace.printf("  check of %s", m.id)
	p.checks++
	m.survived()
	if p.verdict != 0 {
		p.told = time.Now()
	}
	s.tick()
	h := &wire.EndTransactionRequestHeader{ProducerGroup: m.producerGroup(), Topic: &m.topic.name, MsgID: m.id, CommitOrRollback: p.verdict,
		TranStateTableOffset: check.TranStateTableOffset, CommitLogOffset: check.CommitLogOffset, FromTransactionCheck: new(true)}
	frame := wire.AppendRequest(nil, wire.EncodingBinary, wire.RequestEndTransaction, s.conn.NextOpaque(), wire.FlagOneway,
		wire.LanguageJava, wire.Version, h, nil)
	if signer := wire.NewSigner(s.credentials()); signer != nil {
		frame, _ = signer.AppendSigned(nil, frame) // it fails only for a malformed frame
	}
	_ = s.conn.WriteRaw(frame, 0) // the next read fails as well
}

// producer makes the producer leave its group, with away, or join it again.
func (s *simulation) producer(st step) {
	s.up()
	s.producerAway = st.has("away")
	s.announceProducer()
}

// produceAs makes the producer answer the checks of another group as well.
func (s *simulation) produceAs(group string) {
	if !slices.Contains(s.producerGroups, group) {
		s.producerGroups = append(s.producerGroups, group)
		s.announceProducer()
	}
}

func (s *simulation) announceProducer() {
	heartbeat := wire.HeartbeatData{ClientID: clientID}
	for _, group := range s.producerGroups {
		heartbeat.ProducerDataSet = append(heartbeat.ProducerDataSet, wire.ProducerData{GroupName: group})
		if s.producerAway {
			s.call(wire.RequestUnregisterClient, &wire.UnregisterClientRequestHeader{ClientID: clientID, ProducerGroup: group}, nil)
		}
	}
	if !s.producerAway {
		s.call(wire.RequestHeartBeat, nil, wire.EncodeBody(&heartbeat))
	}
}

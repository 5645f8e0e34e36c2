package rejoin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"time"

	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/upstream"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// headerBytes of a record include its store time, which no later record at its offset repeats.
	headerBytes = 80
	// pieceBytes is how much of the logs is compared at a time.
	pieceBytes   = 256 << 10
	syncInterval = 20 * time.Millisecond
	// producerGroup is what the master sees as the sender of the messages.
	producerGroup = "peregrine_rejoin"
)

// Tail finds the records that a slave has and its master has lost. It is not safe for concurrent
// use.
type Tail struct {
	Config *config.Config
	Store  *store.Store
	State  *statelog.Log
	Topics *topics.Table
	Logger *slog.Logger
	// Connect returns a new connection to the master. Its Addr is empty if no master is known.
	Connect func() *upstream.Master

	// The master's run boot has accepted the messages before next. Without these fields, a message
	// that the master keeps rejecting would make each attempt repeat all messages before it.
	boot string
	next message.PhyOffset
}

// HandBack is ha.SlaveOptions.HandBack. Nothing may be appended to the log meanwhile.
func (t *Tail) HandBack(ctx context.Context) (*ha.Fork, error) {
	// All requests share one connection, which is not dialed again. So they fail if the master
	// restarts, and may have lost the messages once more.
	m := t.Connect()
	defer m.Close()
	if m.Addr == "" {
		return nil, nil
	}
	info, err := m.Info(ctx)
	if err != nil {
		return nil, err
	}
	at, found, err := t.find(ctx, m, info)
	if err != nil || !found {
		return nil, err
	}
	if t.boot != info.Boot {
		t.boot = info.Boot
		t.next = at
		t.Logger.Warn("sending the master the messages that it has lost in a crash", "from", int64(at), "to", int64(t.Store.Wrote()))
	}
	records := t.Store.Records(t.next)
	for records.Next(t.Store.Wrote()) {
		if err := t.send(ctx, m, &records.View); err != nil {
			return nil, fmt.Errorf("this slave keeps a message of topic %s that its master has lost, and cannot send it back: %w",
				records.View.Topic, err)
		}
		t.next = records.Offset()
	}
	if err := cmp.Or(records.Err(), awaitSync(ctx, m)); err != nil {
		return nil, err
	}
	return &ha.Fork{Master: ha.Upstream{Addr: m.Addr, Snapshots: true}, At: at}, nil
}

// find collects the evidence for findFork.
func (t *Tail) find(ctx context.Context, m *upstream.Master, info upstream.Info) (_ message.PhyOffset, found bool, err error) {
	forks, err := store.ParseForks(info.Forks)
	e := evidence{forks: forks, first: max(info.First, t.Store.MinPhy()), end: t.Store.Wrote(), synced: t.Store.MasterSynced(),
		isUnrelated: t.State.IsUnrelated(info.History), sameHistory: info.History == t.State.History()}
	equal := func(from, to message.PhyOffset) (isEqual bool) {
		if err == nil {
			isEqual, err = t.compare(ctx, m, from, to)
		}
		return isEqual
	}
	e.equalBefore = func(at message.PhyOffset) bool {
		// A producer that repeats a send can put the same body at the same offset. So reach back to
		// a record's header, across the largest record and the padding at the end of a file.
		reach := 2 * message.PhyOffset(t.Config.MaxMessageSize+2*message.PropertiesBytesMax)
		return equal(max(at-reach, e.first), at)
	}
	e.equalAfter = func(at message.PhyOffset) bool {
		// The next record is in the next file if both logs have an end-of-file mark here.
		if records := t.Store.Records(at); records.Next(e.end) {
			return equal(at, min(max(records.View.PhyOffset, at)+headerBytes, e.end))
		}
		return equal(at, min(at+headerBytes, e.end))
	}
	at, found := findFork(e)
	return at, found, err
}

// compare reports whether the master has the same bytes as this slave in a range of the log.
func (t *Tail) compare(ctx context.Context, m *upstream.Master, from, to message.PhyOffset) (bool, error) {
	for from < to {
		own, err := t.Store.CommitLog().ReadAtMost(nil, from, int(min(to-from, pieceBytes)))
		if err != nil {
			return false, err
		}
		response, err := m.Call(ctx, wire.RequestReadLog, wire.ReadLogRequestHeader{Offset: int64(from), MaxBytes: int32(len(own))})
		if err != nil || len(response.Body) == 0 || !bytes.HasPrefix(own, response.Body) {
			return false, err
		}
		from += message.PhyOffset(len(response.Body))
	}
	return true, nil
}

// awaitSync returns when the master has synced all that it has now.
func awaitSync(ctx context.Context, m *upstream.Master) error {
	info, err := m.Info(ctx)
	for end := info.End; err == nil && info.Synced < end; {
		loop.Sleep(ctx, syncInterval)
		info, err = m.Info(ctx)
	}
	return err
}

// send gives the master the message of a record, if the record has one.
func (t *Tail) send(ctx context.Context, m *upstream.Master, v *message.View) error {
	h := sendHeader(v)
	if h == nil {
		return nil
	}
	_, err := m.Do(ctx, client.Send(h, v.Body))
	_, isRecall := message.GetProperty(h.Properties, message.PropertyTimerDelUniqKey)
	switch rejection, ok := errors.AsType[*client.ResponseError](err); {
	case ok && rejection.Code == wire.ResponseMessageIllegal && isRecall:
		return nil // its timer is due already
	case !ok || rejection.Code != wire.ResponseTopicNotExist:
		return err
	}

	// A send creates its topic without a sync, so the crash may have taken the topic too.
	topic := t.Topics.Lookup(h.Topic)
	if topic == nil {
		return nil // it was deleted after the send
	}
	c := topic.Config()
	_, err = m.Call(ctx, wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: c.TopicName, Perm: c.Perm,
		ReadQueueNums: c.ReadQueueNums, WriteQueueNums: c.WriteQueueNums, TopicFilterType: c.TopicFilterType})
	if err == nil {
		_, err = m.Do(ctx, client.Send(h, v.Body))
	}
	return err
}

// sendHeader returns the header of a send that stores the message of v again. It returns nil for a
// record that only describes the broker's state, or that the master derives from that state again.
func sendHeader(v *message.View) *wire.SendMessageHeader {
	h := &wire.SendMessageHeader{
		ProducerGroup: []byte(producerGroup), Topic: v.Topic, QueueID: int32(v.QueueID), Flag: v.Flag, Batch: v.IsBatch(),
		SysFlag: v.SysFlag &^ (message.SysFlagTransactionMask | message.SysFlagBatchRecord), BornTimestamp: int64(v.BornTimestamp),
		// With this limit, a retry does not become a dead letter.
		ReconsumeTimes: v.ReconsumeTimes, MaxReconsumeTimes: v.ReconsumeTimes, HasMaxReconsumeTimes: true,
	}
	property := func(name string) []byte {
		value, _ := message.GetProperty(v.Properties, name)
		return value
	}
	// A message that waits in a system topic keeps the property that has sent it there. On any
	// other message, that property is left from before its delivery.
	var request string
	switch string(v.Topic) {
	case message.ScheduleTopic:
		request = message.PropertyDelay
	case message.HalfTopic:
		request = message.PropertyTransactionPrepared
	case message.TimerTopic:
		request = message.PropertyTimerDelUniqKey
		slot, _ := strconv.ParseInt(string(property(message.PropertyTimerOutMs)), 10, 64)
		h.Properties = message.AppendProperty(nil, message.PropertyTimerDeliverMs, strconv.FormatInt(slot+1, 10))
	}
	if request != "" {
		h.Topic = property(message.PropertyRealTopic)
		h.QueueID, _ = message.ParseInt32(property(message.PropertyRealQueueID))
	}
	isPopRetry := bytes.HasPrefix(h.Topic, []byte(wire.RetryPrefix)) && property(message.PropertyOriginGroup) != nil
	if v.IsFiller() || topics.SendForbidden(h.Topic) || isPopRetry {
		return nil
	}

	// The master would otherwise wait for this slave, which is not following it.
	h.Properties = message.AppendProperty(h.Properties, message.PropertyWait, "false")
	for it := message.Properties(v.Properties); ; {
		name, value, ok := it.Next()
		if !ok {
			return h
		}
		isWanted := string(name) == request || string(name) == message.PropertyInnerMultiDispatch
		isOfBatch := string(name) == message.PropertyInnerNum || string(name) == message.PropertyInnerBase
		if isWanted || !(message.IsStaleProperty(name) || isOfBatch) {
			h.Properties = message.AppendProperty(h.Properties, name, value)
		}
	}
}

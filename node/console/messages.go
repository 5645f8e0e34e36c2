package console

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"unicode/utf8"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/wire"
)

type storedMessage struct {
	Topic          string              `json:"topic"`
	Broker         string              `json:"broker"`
	Queue          message.QueueID     `json:"queue"`
	Offset         message.QueueOffset `json:"offset"`
	ID             string              `json:"id"` // the producer's, or else OffsetID
	OffsetID       string              `json:"offsetId"`
	Born           message.Millis      `json:"born"`
	BornHost       string              `json:"bornHost"`
	Stored         message.Millis      `json:"stored"`
	ReconsumeTimes int32               `json:"reconsumeTimes"`
	Properties     [][2]string         `json:"properties"` // the application's
	Internal       [][2]string         `json:"internal"`   // those of clients and brokers

	BodyBytes  int    `json:"bodyBytes"`            // after decompression
	Text       string `json:"text,omitempty"`       // the body's start, if it is UTF-8
	Binary     []byte `json:"binary,omitempty"`     // otherwise; base64
	Truncated  bool   `json:"truncated,omitempty"`  // the body has more than bodyBytesMax
	Compressed bool   `json:"compressed,omitempty"` // it could not be decompressed
}

type messages struct {
	Items []storedMessage `json:"items"`
	admin.SearchResult
	// Waiting is a page of the pending messages with the id or the key, or nil if there are none.
	Waiting *page[admin.PendingMessage] `json:"waiting,omitempty"`
	Notes   []string                    `json:"notes,omitempty"`

	isWhole bool // the response is one message with its whole body
	work    int  // bytes read and decompressed
}

// Messages finds messages by id or key, or searches the queues of a topic.
func Messages(r *Request) (any, error) {
	found := &messages{Items: []storedMessage{}, isWhole: r.query.Get("whole") == "true"}
	err := found.find(r)
	if (err == nil || admin.IsMissing(err)) && !found.isWhole {
		found.Waiting = r.waiting()
	}
	if found.Waiting != nil {
		err = nil
	}
	found.Notes = r.sessionNotes()
	return found, err
}

// waiting returns a page of the pending messages that a search by id or key selects, or nil.
func (r *Request) waiting() *page[admin.PendingMessage] {
	get := r.query.Get
	q, err := admin.NewKeyQuery(get("topic"), cmp.Or(get("id"), get("key")), get("since"), get("until"))
	if err != nil || q.Topic == "" || q.Key == "" || !r.rights.cluster {
		return nil
	}
	all := r.session.FindPending(r.Context(), q.Topic, q.Key, wire.PendingWithKeyMax)
	all = slices.DeleteFunc(all, func(m admin.PendingMessage) bool {
		// A half message is stored again at each check, so its time is when it was born.
		stored := cmp.Or(m.Stored, m.Time)
		return stored < q.BeginTimestamp || stored > q.EndTimestamp
	})
	if len(all) == 0 {
		return nil
	}
	result := pageOf(r, all, nil)
	result.Notes = nil // the response has them already
	return result
}

func (m *messages) find(r *Request) (err error) {
	get := r.query.Get
	var records []*admin.Record
	switch nameErr := admin.CheckName("topic", get("topic")); {
	case get("topic") == "" && get("id") == "":
		return invalid("topic is required")
	case get("topic") == "":
		records, err = r.session.FindByOffsetID(r.Context(), get("id"))
		if err == nil && len(records) == 0 {
			return notFound("no message has this offset id; for an id that a client generated, also give the topic")
		}
	case nameErr != nil:
		return nameErr
	case get("id") != "":
		records, err = r.session.FindByID(r.Context(), get("topic"), get("id"))
	case get("key") != "":
		q, err := admin.NewKeyQuery(get("topic"), get("key"), get("since"), get("until"))
		if err == nil {
			m.SearchResult, err = r.session.FindKey(r.Context(), q, get("before"), messagesMax, m.add)
		}
		return err
	default:
		search := admin.Search{Topic: get("topic"), Tag: get("tag"), SQL: get("sql"), Text: get("text"),
			Queue: int32(r.number("queue", -1, math.MaxInt32)),
			Count: messagesMax, From: get("from"), Before: get("before"), After: get("after"),
			Tail: get("tail") == "true", Stored: get("stored")}
		m.SearchResult, err = r.session.Search(r.Context(), search, m.add)
	}
	for _, record := range slices.Backward(records) {
		if !m.add(record.Broker.Name, &record.View) {
			break
		}
	}
	m.Incomplete = m.Incomplete || len(m.Items) < len(records)
	return err
}

// History lists what has become of a message in each group.
func History(r *Request) (any, error) {
	if err := r.require("topic", "storedOn", "queue", "queueOffset", "id"); err != nil {
		return nil, err
	}
	if err := admin.CheckName("topic", r.query.Get("topic")); err != nil {
		return nil, err
	}
	events, err := r.session.History(r.Context(), admin.MessagePlace{Topic: r.query.Get("topic"), Broker: r.query.Get("storedOn"),
		Queue: int32(r.number("queue", 0, math.MaxInt32)), Offset: r.number("queueOffset", 0, math.MaxInt64), ID: r.query.Get("id")})
	return pageOf(r, events, nil), err
}

// Timers lists the timer messages that are due next, and on request the delayed messages.
func Timers(r *Request) (any, error) {
	return r.pending(wire.RequestListTimers)
}

// Transactions lists the open transactions.
func Transactions(r *Request) (any, error) {
	return r.pending(wire.RequestListTransactions)
}

func (r *Request) pending(code wire.RequestCode) (any, error) {
	h := wire.ListPendingRequestHeader{Topic: r.query.Get("topic"), Key: r.query.Get("key"), MaxNum: itemsMax,
		Delayed: r.query.Get("delayed") == "true"}
	all, err := r.session.Pending(r.Context(), code, h)
	return pageOf(r, all, nil), err
}

// add is an admin.Visitor.
func (m *messages) add(broker string, v *message.View) (more bool) {
	item := storedMessage{Broker: broker, Topic: string(v.Topic), Queue: v.QueueID, Offset: v.QueueOffset,
		ID: v.ID(), OffsetID: v.OffsetID(), Born: v.BornTimestamp, BornHost: v.BornHost.String(),
		Stored: v.StoreTimestamp, ReconsumeTimes: v.ReconsumeTimes, Properties: [][2]string{}, Internal: [][2]string{}}
	for name, value := range message.Properties(v.Properties).All {
		list := &item.Properties
		if message.IsInternalProperty(name) {
			list = &item.Internal
		}
		*list = append(*list, [2]string{string(name), string(value)})
	}
	body := v.Body
	m.work += int(v.Size)
	if v.SysFlag&message.SysFlagCompressed != 0 {
		if inflated, err := message.Decompress(body, v.SysFlag, inflatedMax); err != nil {
			item.Compressed = true
			m.work += inflatedMax
		} else {
			body = inflated
			m.work += len(inflated)
		}
	}
	item.BodyBytes = len(body)
	if m.isWhole {
		item.Binary = bytes.Clone(body)
		m.Items = append(m.Items, item)
		return false
	}
	item.Truncated = len(body) > bodyBytesMax
	if item.Truncated {
		end := bodyBytesMax
		for end > bodyBytesMax-utf8.UTFMax && !utf8.RuneStart(body[end]) {
			end--
		}
		body = body[:end]
	}
	if utf8.Valid(body) && !bytes.ContainsFunc(body, func(r rune) bool { return r < '\t' || (r > '\r' && r < ' ') }) {
		item.Text = string(body)
	} else {
		item.Binary = bytes.Clone(body)
	}
	m.Items = append(m.Items, item)
	return len(m.Items) < messagesMax && m.work < readBytesMax
}

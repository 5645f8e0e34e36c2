package console

import (
	"bytes"
	"errors"
	"math"
	"net/http"
	"unicode/utf8"

	"peregrine/broker/monitor"
	"peregrine/internal/message"
)

type storedMessage struct {
	Topic          string              `json:"topic"`
	Queue          message.QueueID     `json:"queue"`
	Offset         message.QueueOffset `json:"offset"`
	OffsetID       string              `json:"offsetId"`
	Born           message.Millis      `json:"born"`
	BornHost       string              `json:"bornHost"`
	Stored         message.Millis      `json:"stored"`
	ReconsumeTimes int32               `json:"reconsumeTimes"`
	Properties     [][2]string         `json:"properties"`

	BodyBytes  int    `json:"bodyBytes"`            // after decompression
	Text       string `json:"text,omitempty"`       // the body's start, if it is UTF-8
	Binary     []byte `json:"binary,omitempty"`     // otherwise; base64
	Truncated  bool   `json:"truncated,omitempty"`  // the body has more than bodyBytesMax
	Compressed bool   `json:"compressed,omitempty"` // it could not be decompressed
}

type messages struct {
	Items []storedMessage `json:"items"`
	// Incomplete means that a search by key may have missed messages.
	Incomplete bool `json:"incomplete,omitempty"`
	// Older and Newer are the values of the parameter offset for the adjacent pages of a queue.
	Older *message.QueueOffset `json:"older,omitempty"`
	Newer *message.QueueOffset `json:"newer,omitempty"`

	work int // bytes read and decompressed
}

// Messages finds messages by id, by topic and key, or by topic, queue and offset.
func (c *Console) Messages(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		found := &messages{Items: []storedMessage{}}
		switch {
		case r.query.Get("id") != "":
			return found, found.byID(r, r.query.Get("id"))
		case r.query.Get("key") != "":
			return found, found.byKey(r, r.query.Get("key"))
		case r.query.Get("queue") != "":
			return found, found.byOffset(r)
		}
		return nil, invalid("id, key or queue is required")
	})
}

// byID accepts an offset id or a client's id. They can have the same form, and only the former
// contains the address that is in the record.
func (m *messages) byID(r *request, id string) error {
	if host, at, err := message.ParseOffsetMsgID([]byte(id)); err == nil {
		v, ok, err := r.view.MessageAt(at)
		if err != nil {
			return err
		}
		if ok && v.StoreHost.AddrPort() == host.AddrPort() {
			m.add(&v)
			return nil
		}
	}
	if r.query.Get("topic") == "" {
		return notFound("no message has this offset id; for an id that a client generated, also give the topic")
	}
	return m.byKey(r, id)
}

func (m *messages) byKey(r *request, key string) error {
	t, err := r.topic()
	if err != nil {
		return err
	}
	found, complete, err := r.view.MessagesByKey(t.Name(), key, messagesMax, readBytesMax)
	if errors.Is(err, monitor.ErrNoIndex) {
		return failure{http.StatusNotImplemented, err.Error()}
	}
	for i := 0; i < len(found) && m.work < readBytesMax; i++ {
		m.add(&found[i])
	}
	m.Incomplete = !complete || len(m.Items) < len(found)
	return err
}

// byOffset lists a queue from an offset or, without one, its last messages.
func (m *messages) byOffset(r *request) error {
	t, err := r.topic()
	if err != nil {
		return err
	}
	id := message.QueueID(r.number("queue", 0, int64(max(queueCount(t)-1, 0))))
	q := r.view.Queue(t.Name(), id)
	from := min(max(message.QueueOffset(r.number("offset", int64(q.End)-messagesMax, math.MaxInt64)), q.First), q.End)
	next := from
	for ; next < min(from+messagesMax, q.End) && m.work < readBytesMax; next++ {
		if v, ok, err := r.view.MessageIn(t.Name(), id, next); err != nil {
			return err
		} else if ok {
			m.add(&v)
		}
	}
	if from > q.First {
		m.Older = new(max(from-messagesMax, q.First))
	}
	if next < q.End {
		m.Newer = &next
	}
	return nil
}

// add copies what it keeps of v.
func (m *messages) add(v *message.View) {
	item := storedMessage{Topic: string(v.Topic), Queue: v.QueueID, Offset: v.QueueOffset,
		OffsetID: string(message.AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset)), Born: v.BornTimestamp, BornHost: v.BornHost.String(),
		Stored: v.StoreTimestamp, ReconsumeTimes: v.ReconsumeTimes, Properties: [][2]string{}}
	it := message.Properties(v.Properties)
	for name, value, ok := it.Next(); ok; name, value, ok = it.Next() {
		item.Properties = append(item.Properties, [2]string{string(name), string(value)})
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
	item.Truncated = len(body) > bodyBytesMax
	if item.Truncated {
		end := bodyBytesMax
		for end > bodyBytesMax-utf8.UTFMax && !utf8.RuneStart(body[end]) {
			end--
		}
		body = body[:end]
	}
	if utf8.Valid(body) && !bytes.ContainsFunc(body, func(r rune) bool { return r < '\t' || r > '\r' && r < ' ' }) {
		item.Text = string(body)
	} else {
		item.Binary = bytes.Clone(body)
	}
	m.Items = append(m.Items, item)
}

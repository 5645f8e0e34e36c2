package commands

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/internal/output"
)

// Limits of a body after decompression. Escaping can make one six times as long.
const (
	escapedBytesMax = 8 << 20
	rawBytesMax     = 64 << 20
)

// shownMessage is the JSON form of a record. Times are Unix milliseconds.
type shownMessage struct {
	Topic          string            `json:"topic"`
	Broker         string            `json:"broker"`
	Queue          int32             `json:"queue"`
	Offset         int64             `json:"offset"`
	ID             string            `json:"id"`
	OffsetID       string            `json:"offsetId"`
	Tag            string            `json:"tag,omitempty"`
	Keys           []string          `json:"keys,omitempty"`
	BornTime       int64             `json:"bornTime"`
	BornHost       string            `json:"bornHost"`
	StoreTime      int64             `json:"storeTime"`
	ReconsumeTimes int32             `json:"reconsumeTimes"`
	Properties     map[string]string `json:"properties"`
	Body           string            `json:"body,omitempty"`
	BodyBase64     []byte            `json:"bodyBase64,omitempty"` // replaces Body unless that is UTF-8
	BodyError      string            `json:"bodyError,omitempty"`  // why the body is as stored
}

// text returns the body, whatever its encoding.
func (m *shownMessage) text() string { return m.Body + string(m.BodyBase64) }

// cell returns the body for a list of messages. It shortens a body that is not text, which would
// fill the screen with escapes.
func (m *shownMessage) cell() string {
	const shownBytes = 32
	if text := m.text(); len(text) > shownBytes && (m.BodyError != "" || m.BodyBase64 != nil) {
		return fmt.Sprintf("%s… (%d bytes; see --json)", text[:shownBytes], len(text))
	}
	return m.text()
}

// bodyOf is Record.PlainBody with a warning for the error.
func (a *app) bodyOf(r *admin.Record, bytesMax int) ([]byte, error) {
	body, err := r.PlainBody(bytesMax)
	if err != nil {
		a.note("warning: message %s: %v; showing the stored bytes", r.OffsetID(), err)
	}
	return body, err
}

// show decodes r for printing.
func (a *app) show(r *admin.Record) *shownMessage {
	m := &shownMessage{Topic: string(r.Topic), Broker: r.Broker.Name, Queue: int32(r.QueueID), Offset: int64(r.QueueOffset), ID: r.ID(),
		OffsetID: r.OffsetID(), Tag: r.Property(message.PropertyTags), Keys: strings.Fields(r.Property(message.PropertyKeys)),
		BornTime: int64(r.BornTimestamp), BornHost: r.BornHost.String(), StoreTime: int64(r.StoreTimestamp),
		ReconsumeTimes: r.ReconsumeTimes, Properties: tableOf(r.Properties)}
	for _, name := range []string{message.PropertyUniqKey, message.PropertyTags, message.PropertyKeys} {
		delete(m.Properties, name)
	}
	body, err := a.bodyOf(r, escapedBytesMax)
	if err != nil {
		m.BodyError = err.Error()
	}
	if utf8.Valid(body) {
		m.Body = string(body)
	} else {
		m.BodyBase64 = body
	}
	return m
}

// printDetails prints all fields of each record.
func (a *app) printDetails(records []*admin.Record) {
	for _, r := range records {
		m := a.show(r)
		a.out.Object(m)
		a.out.Table()
		for _, field := range [][2]any{{"id", m.ID}, {"offset id", m.OffsetID}, {"topic", m.Topic}, {"broker", m.Broker},
			{"queue", m.Queue}, {"offset", m.Offset}, {"tag", m.Tag}, {"keys", strings.Join(m.Keys, " ")},
			{"born", output.Time(m.BornTime) + " on " + m.BornHost}, {"stored", output.Time(m.StoreTime)},
			{"reconsumed", m.ReconsumeTimes}} {
			a.out.Row(nil, field[:]...)
		}
		for _, name := range slices.Sorted(maps.Keys(m.Properties)) {
			a.out.Row(nil, "property", name+"="+m.Properties[name])
		}
		a.out.Row(nil, "body", m.text())
	}
}

package commands

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/internal/textfile"
	"peregrine/wire"
)

// This file holds the format of "topic export" and "topic import". docs/reference/cli.md describes
// it.

const (
	exportVersion = 1
	// propertiesJSONBytesMax allows for an escape of six bytes for each byte.
	propertiesJSONBytesMax = 8 * message.PropertiesBytesMax
	// exportLineBytesMax allows for the largest body, which at most doubles; see isText.
	exportLineBytesMax = 2*wire.MaxFrameSize + 2*propertiesJSONBytesMax
	// importBodyBytesMax leaves room in a frame for the header of a send.
	importBodyBytesMax = wire.MaxFrameSize - propertiesJSONBytesMax
	brokerNameBytesMax = 1 << 10
	compressionBits    = message.SysFlagCompressed | message.SysFlagCompressionMask
)

// exportHeader is the first line of an export. It announces an exportEnd, without which a file that
// was cut off between two lines would look complete.
type exportHeader struct {
	Version int    `json:"version"`
	Topic   string `json:"topic"`
	Type    string `json:"type"`
	// Queues is the most that the topic has on a broker, including empty ones. Producers choose a
	// key's queue by that number.
	Queues    int32 `json:"queues"`
	Compacted bool  `json:"compacted,omitempty"`
}

// exportEnd is the last line of an export.
type exportEnd struct {
	Messages int64 `json:"messages"`
}

// exportedMessage is any other line. Times are Unix milliseconds.
type exportedMessage struct {
	Broker           string        `json:"broker"`
	Queue            int32         `json:"queue"`
	Offset           int64         `json:"offset"`    // not imported
	StoreTime        int64         `json:"storeTime"` // not imported
	BornTime         int64         `json:"bornTime"`
	Flag             int32         `json:"flag,omitempty"`
	SysFlag          int32         `json:"sysFlag,omitempty"` // only compressionBits
	Properties       propertyTable `json:"properties,omitempty"`
	PropertiesBase64 []byte        `json:"propertiesBase64,omitempty"` // as stored; replaces Properties unless they are UTF-8
	Body             *string       `json:"body,omitempty"`
	BodyBase64       []byte        `json:"bodyBase64,omitempty"` // replaces Body unless that is text
}

type propertyTable map[string]string

// UnmarshalJSON checks the size first, since a map of short names is much larger than its text.
func (t *propertyTable) UnmarshalJSON(data []byte) error {
	if len(data) > propertiesJSONBytesMax {
		return errLongProperties
	}
	if *t != nil {
		return errors.New("the field properties is repeated")
	}
	return json.Unmarshal(data, (*map[string]string)(t))
}

func tableOf(text []byte) propertyTable {
	table := propertyTable{}
	for name, value := range message.Properties(text).All {
		table[string(name)] = string(value)
	}
	return table
}

func (t propertyTable) encode() (text []byte) {
	for _, name := range slices.Sorted(maps.Keys(t)) {
		text = message.AppendProperty(text, name, t[name])
	}
	return text
}

var errLongProperties = fmt.Errorf("the properties have more than %d bytes", message.PropertiesBytesMax)

// isDeliveryProperty reports whether a property is about the message's way through the broker. On
// an imported message it would cause a delay, and so change the order, or a half message.
func isDeliveryProperty(name string) bool {
	return name == message.PropertyInnerNum || name == message.PropertyInnerBase || message.IsStaleProperty([]byte(name))
}

// isText reports whether body is readable as a JSON string, where no byte then takes more than two.
func isText(body []byte) bool {
	return utf8.Valid(body) && !bytes.ContainsFunc(body, func(r rune) bool {
		return !unicode.IsPrint(r) && r != '\n' && r != '\r' && r != '\t'
	})
}

// exported returns the line of a record. A compressed body stays so, since it might otherwise
// exceed maxMessageSize.
func exported(r *admin.Record) *exportedMessage {
	m := &exportedMessage{Broker: r.Broker.Name, Queue: int32(r.QueueID), Offset: int64(r.QueueOffset), Flag: r.Flag,
		StoreTime: int64(r.StoreTimestamp), BornTime: int64(r.BornTimestamp), SysFlag: r.SysFlag & compressionBits}
	properties := tableOf(r.Properties)
	properties[message.PropertyUniqKey] = r.ID()
	maps.DeleteFunc(properties, func(name, _ string) bool { return isDeliveryProperty(name) })
	if text := properties.encode(); utf8.Valid(text) {
		m.Properties = properties
	} else {
		m.PropertiesBase64 = text
	}
	if isText(r.Body) {
		m.Body = new(string(r.Body))
	} else {
		m.BodyBase64 = r.Body
	}
	return m
}

// importedMessage is a valid line.
type importedMessage struct {
	line   int64
	broker string
	queue  int32
	header wire.SendMessageHeader // it may lack the id and the born time
	body   []byte
}

func (m *exportedMessage) validate() (*importedMessage, error) {
	body := m.BodyBase64
	if m.Body != nil {
		body = []byte(*m.Body)
	}
	switch {
	case (m.Body == nil) == (m.BodyBase64 == nil):
		return nil, errors.New("a message needs either body or bodyBase64")
	case len(body) > importBodyBytesMax:
		return nil, fmt.Errorf("the body has more than %d bytes", importBodyBytesMax)
	case m.Queue < 0 || m.Queue >= admin.QueuesMax:
		return nil, fmt.Errorf("the message's queue id must be between 0 and %d", admin.QueuesMax-1)
	case len(m.Broker) > brokerNameBytesMax:
		return nil, fmt.Errorf("the broker name has more than %d bytes", brokerNameBytesMax)
	case m.SysFlag&^compressionBits != 0:
		return nil, errors.New("the sysFlag of an imported message may have only the bits for compression")
	}
	properties, err := m.validProperties()
	header := wire.SendMessageHeader{Properties: properties, Flag: m.Flag, SysFlag: m.SysFlag, BornTimestamp: m.BornTime}
	return &importedMessage{broker: m.Broker, queue: m.Queue, header: header, body: body}, err
}

func (m *exportedMessage) validProperties() ([]byte, error) {
	table := m.Properties
	switch {
	case m.PropertiesBase64 == nil:
	case table != nil:
		return nil, errors.New("properties and propertiesBase64 exclude each other")
	case len(m.PropertiesBase64) > message.PropertiesBytesMax:
		return nil, errLongProperties
	default:
		table = tableOf(m.PropertiesBase64)
	}
	for name, value := range table {
		switch {
		case name == "" || value == "":
			return nil, fmt.Errorf("the property %.100q needs a name and a value", name)
		// Java splits an entry at its first byte 1, so a value may have more of them.
		case strings.ContainsAny(name, "\x01\x02") || strings.Contains(value, "\x02"):
			return nil, fmt.Errorf("the property %.100q contains the byte 0x01 or 0x02, with which RocketMQ separates properties", name)
		case isDeliveryProperty(name):
			return nil, fmt.Errorf("the property %s controls delivery, and cannot be imported", name)
		}
	}
	text := table.encode()
	switch {
	case len(text) > message.PropertiesBytesMax:
		return nil, errLongProperties
	case len(text) < len(m.PropertiesBase64):
		return nil, errors.New("propertiesBase64 has a malformed or repeated entry")
	}
	return text, nil
}

// exportReader reads the messages of a file, and holds one line at a time.
type exportReader struct {
	lines    *bufio.Scanner
	line     int64
	messages int64
	header   *exportHeader // nil for a file that has only messages
	ended    bool
}

func newExportReader(source io.Reader) *exportReader {
	return &exportReader{lines: textfile.NewScanner(textfile.NewReader(source), exportLineBytesMax)}
}

// next returns nil at the end of a complete file. An error names the line.
func (r *exportReader) next() (*importedMessage, error) {
	// After a failed read, Scan still returns the part of the line that it has.
	for r.lines.Scan() && r.lines.Err() == nil {
		r.line++
		m, err := r.parse(r.lines.Bytes())
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", r.line, err)
		}
		if m != nil {
			m.line = r.line
			r.messages++
			return m, nil
		}
	}
	err := r.lines.Err()
	switch {
	case errors.Is(err, bufio.ErrTooLong):
		err = fmt.Errorf("the line has more than %d bytes", exportLineBytesMax)
	case err != nil:
	case r.header != nil && !r.ended:
		err = errors.New("the export is cut off before its last line")
	case r.header == nil && r.messages == 0:
		// Empty input is an error. In "export | import", it means that the export has failed.
		err = errors.New("the input is empty")
	default:
		return nil, nil
	}
	return nil, fmt.Errorf("line %d: %w", r.line+1, err)
}

// parse returns nil for a valid line without a message.
func (r *exportReader) parse(text []byte) (*importedMessage, error) {
	text = bytes.TrimSpace(text)
	switch {
	case len(text) == 0:
		return nil, nil
	case r.ended:
		return nil, errors.New(`there is more input after the last line of the export, which has the field "end"; ` +
			`import one export at a time`)
	case text[0] != '{':
		return nil, errors.New("each line of an export must be a JSON object")
	case !utf8.Valid(text): // package json would replace the bytes
		return nil, errors.New("the line is not UTF-8; use bodyBase64 for binary data")
	}
	var line struct {
		exportedMessage
		Export *exportHeader `json:"export"`
		End    *exportEnd    `json:"end"`
	}
	if err := decodeStrictly(text, &line); err != nil {
		return nil, err
	}
	hasBody := line.Body != nil || line.BodyBase64 != nil
	switch {
	case line.Export == nil && line.End == nil:
		return line.validate()
	case hasBody || (line.Export != nil && line.End != nil):
		return nil, errors.New(`the fields "export" and "end" need lines of their own, without a message`)
	case line.End != nil && line.End.Messages != r.messages:
		return nil, fmt.Errorf("the export had %d messages, but the file has %d", line.End.Messages, r.messages)
	case line.End != nil:
		r.ended = true
	case r.header != nil || r.messages > 0:
		return nil, errors.New(`an export must begin on the first line, but the field "export" comes later; import one export at a time`)
	case line.Export.Version != exportVersion:
		return nil, fmt.Errorf("the export has format version %d, and this peregrine reads %d", line.Export.Version, exportVersion)
	default:
		r.header = line.Export
	}
	return nil, nil
}

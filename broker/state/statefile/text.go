package statefile

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"strings"

	"peregrine/wire"
)

// verbatim makes jsontext accept what encoding/json has accepted in a file, and leave its strings
// as they are. wire.EncodeBody escapes the names "$ref" and "@type", which Apache RocketMQ would
// otherwise take for instructions.
var verbatim = jsonv2.JoinOptions(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true), jsontext.PreserveRawStrings(true))

// Extra holds the unknown members of a JSON object, so that those written by a newer broker are
// preserved.
type Extra map[string]json.RawMessage

// Unknown returns the members of raw that are not JSON fields of the struct type Known. It returns
// nil if there are none or raw is not an object.
func Unknown[Known any](raw json.RawMessage, _ Known) Extra {
	var object struct {
		Known Known `json:",embed"`
		Rest  Extra `json:",embed"`
	}
	if jsonv2.Unmarshal(raw, &object, verbatim, skipKnown) != nil {
		return nil
	}
	// A program that has rewritten the file may have moved the stamp among the other members. Do
	// not preserve it there, since it no longer describes the content.
	delete(object.Rest, stampName)
	if len(object.Rest) == 0 {
		return nil
	}
	return object.Rest
}

// skipKnown leaves out the values of the known members. Their own decoder accepts more than this
// one does, such as a number in quotes, and an error here would lose the unknown members.
var skipKnown = jsonv2.WithUnmarshalers(jsonv2.UnmarshalFromFunc(func(d *jsontext.Decoder, into any) error {
	if _, isUnknown := into.(*json.RawMessage); isUnknown || d.StackDepth() == 0 {
		return errors.ErrUnsupported
	}
	return d.SkipValue()
}))

// Merge encodes v, a struct, followed by the members of extra. Those must not be fields of v.
func Merge(v any, extra Extra) json.RawMessage {
	text := wire.EncodeBody(v)
	if len(extra) == 0 {
		return text
	}
	text = bytes.TrimSuffix(text, []byte("}"))
	if len(text) > len("{") {
		text = append(text, ',')
	}
	return append(text, wire.EncodeBody(extra)[len("{"):]...)
}

// Decode unmarshals a file's content into v, and returns the content as standard JSON, which may
// alias data. Apache's files have unquoted integer keys and are converted, within the limits of
// wire.StandardJSON; peregrine's need no conversion and may have any size.
func Decode(data []byte, v any) (standard json.RawMessage, err error) {
	if !json.Valid(data) || bytes.Contains(data, []byte(`"$ref"`)) {
		if data, err = wire.StandardJSON(data); err != nil {
			return nil, err
		}
	}
	return data, json.Unmarshal(data, v)
}

// AppendPretty appends valid, compact JSON in the layout of fastjson2's PrettyFormat: one member
// per line, tab indentation, no space after a colon, empty objects and arrays on one line.
func AppendPretty(dst, src []byte) []byte { return AppendPrettyAt(dst, src, 0) }

// AppendPrettyAt is AppendPretty for a value at the given nesting depth.
func AppendPrettyAt(dst, src []byte, depth int) []byte {
	dst, err := jsontext.AppendFormat(dst, src, verbatim, jsontext.WithIndent("\t"), jsontext.SpaceAfterColon(false),
		jsontext.WithIndentPrefix(strings.Repeat("\t", depth)))
	if err != nil {
		panic(fmt.Sprintf("BUG: a table has encoded invalid JSON: %v", err))
	}
	return dst
}

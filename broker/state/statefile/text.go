package statefile

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"peregrine/wire"
)

// Extra holds the unknown members of a JSON object, so that those written by a newer broker are
// preserved.
type Extra map[string]json.RawMessage

// Unknown returns the members of raw that are not JSON fields of known, a struct or a pointer to
// one. It returns nil if there are none or raw is not an object.
func Unknown(raw json.RawMessage, known any) Extra {
	var all map[string]json.RawMessage
	if json.Unmarshal(raw, &all) != nil {
		return nil
	}
	for _, name := range fieldNames(known) {
		delete(all, name)
	}
	// A program that has rewritten the file may have moved the stamp among the other members. Do
	// not preserve it there, since it no longer describes the content.
	delete(all, stampName)
	if len(all) == 0 {
		return nil
	}
	return all
}

// Merge encodes v together with the members of extra, with sorted keys like Apache RocketMQ. v
// takes precedence.
func Merge(v any, extra Extra) json.RawMessage {
	text := json.RawMessage(wire.EncodeBody(v))
	if len(extra) == 0 {
		return text
	}
	all := maps.Clone(map[string]json.RawMessage(extra))
	var own map[string]json.RawMessage
	if err := json.Unmarshal(text, &own); err != nil {
		panic(fmt.Sprintf("BUG: %T is not a JSON object: %v", v, err))
	}
	maps.Copy(all, own)
	return wire.EncodeBody(all) // sorts the keys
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

func fieldNames(v any) []string {
	t := reflect.TypeOf(v)
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	var names []string
	for i := range t.NumField() {
		field := t.Field(i)
		if !field.IsExported() {
			continue
		}
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		switch {
		case name == "-":
		case name != "":
			names = append(names, name)
		case field.Anonymous:
			names = append(names, fieldNames(reflect.New(field.Type).Interface())...)
		default:
			names = append(names, field.Name)
		}
	}
	return names
}

// AppendPretty appends valid, compact JSON in the layout of fastjson2's PrettyFormat: one member
// per line, tab indentation, no space after a colon, empty objects and arrays on one line.
func AppendPretty(dst, src []byte) []byte { return AppendPrettyAt(dst, src, 0) }

// AppendPrettyAt is AppendPretty for a value at the given nesting depth.
func AppendPrettyAt(dst, src []byte, depth int) []byte {
	dst = slices.Grow(dst, len(src)*2)
	inText := false
	for i := 0; i < len(src); i++ {
		c := src[i]
		if inText {
			dst = append(dst, c)
			switch c {
			case '\\':
				i++
				dst = append(dst, src[i])
			case '"':
				inText = false
			}
			continue
		}
		switch c {
		case ' ', '\t', '\n', '\r':
		case '"':
			inText = true
			dst = append(dst, c)
		case '{', '[':
			dst = append(dst, c)
			if rest := bytes.TrimLeft(src[i+1:], " \t\r\n"); len(rest) > 0 && (rest[0] == '}' || rest[0] == ']') {
				dst = append(dst, rest[0])
				i = len(src) - len(rest)
				continue
			}
			depth++
			dst = appendLine(dst, depth)
		case '}', ']':
			depth--
			dst = appendLine(dst, depth)
			dst = append(dst, c)
		case ',':
			dst = append(dst, c)
			dst = appendLine(dst, depth)
		default:
			dst = append(dst, c)
		}
	}
	return dst
}

func appendLine(dst []byte, depth int) []byte {
	dst = append(dst, '\n')
	return append(dst, strings.Repeat("\t", depth)...)
}

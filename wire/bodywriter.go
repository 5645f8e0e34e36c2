package wire

import (
	"bytes"
	"cmp"
	"encoding/json"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// AppendBody appends v to dst as compact JSON. Struct fields keep their declared order, map keys
// are sorted and integer keys are quoted. Nil pointers and empty omitempty fields are omitted; nil
// slices and maps become [] and {}.
//
// v may contain structs with `json` tags, slices, strings, numbers, booleans, json.RawMessage, and
// maps keyed by strings, integers or MessageQueue. Other types panic.
func AppendBody(dst []byte, v any) []byte {
	w := bodyWriter{dst: dst}
	w.value(reflect.ValueOf(v))
	return w.dst
}

// EncodeBody is like AppendBody, but allocates the result.
func EncodeBody(v any) []byte { return AppendBody(nil, v) }

var rawMessageType = reflect.TypeFor[json.RawMessage]()

// bodyField is a parsed `json` tag.
type bodyField struct {
	name      string
	index     int
	omitEmpty bool
}

// parsedFields caches bodyFields by type.
var parsedFields sync.Map

// bodyFields returns the JSON fields of a struct type. The result is shared.
func bodyFields(t reflect.Type) []bodyField {
	if fields, ok := parsedFields.Load(t); ok {
		return fields.([]bodyField)
	}
	fields := make([]bodyField, 0, t.NumField())
	for i := range t.NumField() {
		tag, ok := t.Field(i).Tag.Lookup("json")
		if !ok || tag == "-" {
			continue
		}
		name, options, _ := strings.Cut(tag, ",")
		fields = append(fields, bodyField{name: name, index: i, omitEmpty: options == "omitempty"})
	}
	parsedFields.Store(t, fields)
	return fields
}

type bodyWriter struct {
	dst []byte
}

func (w *bodyWriter) value(v reflect.Value) {
	if v.Type() == rawMessageType {
		w.dst = append(w.dst, v.Bytes()...)
		return
	}
	switch v.Kind() {
	case reflect.Pointer:
		if v.IsNil() {
			w.dst = append(w.dst, "null"...)
			return
		}
		w.value(v.Elem())
	case reflect.Struct:
		w.object(v)
	case reflect.Map:
		w.table(v)
	case reflect.Slice:
		w.dst = append(w.dst, '[')
		for i := range v.Len() {
			if i > 0 {
				w.dst = append(w.dst, ',')
			}
			w.value(v.Index(i))
		}
		w.dst = append(w.dst, ']')
	case reflect.String:
		w.text(v.String())
	case reflect.Bool:
		w.dst = strconv.AppendBool(w.dst, v.Bool())
	case reflect.Int, reflect.Int32, reflect.Int64:
		w.dst = strconv.AppendInt(w.dst, v.Int(), 10)
	case reflect.Float64:
		w.float(v.Float())
	default:
		panic("BUG: wire: unsupported body type " + v.Type().String())
	}
}

func (w *bodyWriter) text(s string) {
	w.dst = append(w.dst, '"')
	w.dst = append(appendEscaped(w.dst, s), '"')
}

// key writes a map key. The two that are special in the dialect are escaped, so that StandardJSON
// reads them as data.
func (w *bodyWriter) key(s string) {
	switch s {
	case "$ref":
		w.dst = append(w.dst, `"\u0024ref"`...)
	case "@type":
		w.dst = append(w.dst, `"\u0040type"`...)
	default:
		w.text(s)
	}
}

// float always writes a fractional part, like Double.toString. NaN and infinities become null.
func (w *bodyWriter) float(f float64) {
	if math.IsNaN(f) || math.IsInf(f, 0) {
		w.dst = append(w.dst, "null"...)
		return
	}
	at := len(w.dst)
	w.dst = strconv.AppendFloat(w.dst, f, 'f', -1, 64)
	if bytes.IndexByte(w.dst[at:], '.') < 0 {
		w.dst = append(w.dst, '.', '0')
	}
}

func (w *bodyWriter) object(v reflect.Value) {
	w.dst = append(w.dst, '{')
	first := true
	for _, f := range bodyFields(v.Type()) {
		field := v.Field(f.index)
		switch field.Kind() {
		case reflect.Pointer:
			if field.IsNil() {
				continue
			}
		case reflect.Slice, reflect.Map, reflect.String:
			if field.Len() == 0 && (f.omitEmpty || field.Type() == rawMessageType) {
				continue
			}
		default:
			if f.omitEmpty && field.IsZero() {
				continue
			}
		}
		if !first {
			w.dst = append(w.dst, ',')
		}
		first = false
		w.text(f.name)
		w.dst = append(w.dst, ':')
		w.value(field)
	}
	w.dst = append(w.dst, '}')
}

// table writes a map sorted by key. MessageQueue keys are written as objects.
func (w *bodyWriter) table(v reflect.Value) {
	keys := v.MapKeys()
	slices.SortFunc(keys, func(a, b reflect.Value) int {
		switch a.Kind() {
		case reflect.String:
			return strings.Compare(a.String(), b.String())
		case reflect.Struct:
			x, y := a.Interface().(MessageQueue), b.Interface().(MessageQueue)
			return cmp.Or(strings.Compare(x.Topic, y.Topic), strings.Compare(x.BrokerName, y.BrokerName), cmp.Compare(x.QueueID, y.QueueID))
		}
		return cmp.Compare(a.Int(), b.Int())
	})
	w.dst = append(w.dst, '{')
	for i, key := range keys {
		if i > 0 {
			w.dst = append(w.dst, ',')
		}
		switch key.Kind() {
		case reflect.String:
			w.key(key.String())
		case reflect.Struct:
			w.object(key) // invalid JSON, but the only form that 5.5.0 clients accept
		default:
			w.text(strconv.FormatInt(key.Int(), 10))
		}
		w.dst = append(w.dst, ':')
		w.value(v.MapIndex(key))
	}
	w.dst = append(w.dst, '}')
}

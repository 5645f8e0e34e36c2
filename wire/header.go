package wire

import (
	"reflect"
	"strconv"
	"strings"
	"sync"
	"unsafe"
)

// headerField is a parsed `wire` tag.
type headerField struct {
	name      string
	index     int
	kind      reflect.Kind // of the field, or of what it points to
	pointer   bool
	required  bool
	lenient   bool
	omitEmpty bool
}

// parsedHeaders holds the results of parseHeader by reflect.Type.
var parsedHeaders sync.Map

// headerFields returns the tagged fields of struct type t.
//
// hot: 0 allocs after the first call for t.
func headerFields(t reflect.Type) []headerField {
	fields, ok := parsedHeaders.Load(t)
	if !ok {
		fields, _ = parsedHeaders.LoadOrStore(t, parseHeader(t))
	}
	return fields.([]headerField)
}

func parseHeader(t reflect.Type) []headerField {
	fields := make([]headerField, 0, t.NumField())
	for i := range t.NumField() {
		f := t.Field(i)
		tag, ok := f.Tag.Lookup("wire")
		if !ok {
			continue
		}
		name, options, _ := strings.Cut(tag, ",")
		field := headerField{name: name, index: i, kind: f.Type.Kind()}
		if field.kind == reflect.Pointer {
			field.pointer = true
			field.kind = f.Type.Elem().Kind()
		}
		for option := range strings.SplitSeq(options, ",") {
			switch option {
			case "":
			case "required":
				field.required = true
			case "lenient":
				field.lenient = true
			case "omitempty":
				field.omitEmpty = true
			default:
				panic("BUG: wire: unknown option in the tag of " + t.Name() + "." + f.Name)
			}
		}
		fields = append(fields, field)
	}
	return fields
}

// DecodeHeader copies the ext fields of c into the struct that dst points to, following the tags
// `wire:"name"` and `wire:"name,required"`. Fields may be string, int32, int64, float64, bool or
// pointers to these.
//
// Unknown ext fields are ignored. An optional field keeps its value if it is absent, or numeric and
// empty. An integer with the tag `wire:"name,lenient"` also keeps it if the text is not a number,
// such as the "undefined" of a client in JavaScript. The error is a *HeaderError. It mirrors
// RemotingCommand.decodeCommandCustomHeader, for which every field is lenient.
func DecodeHeader(c *Command, dst any) error {
	return decodeHeader(c, dst, func(b []byte) string { return string(b) })
}

// BorrowHeader is DecodeHeader for an event loop. The strings alias c, so whatever outlives c must
// be copied.
//
// hot: 0 allocs if dst is on the heap and has no pointers.
func BorrowHeader(c *Command, dst any) error { return decodeHeader(c, dst, Borrow) }

// Borrow returns a string that aliases b, and must not be used after b has changed.
func Borrow(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

func decodeHeader(c *Command, dst any, text func([]byte) string) error {
	v := reflect.ValueOf(dst).Elem()
	for _, f := range headerFields(v.Type()) {
		value, ok := c.GetExt(f.name)
		if !ok {
			if f.required {
				return fieldMissing(f.name)
			}
			continue
		}
		number := f.kind == reflect.Int32 || f.kind == reflect.Int64 || f.kind == reflect.Float64
		if number && len(value) == 0 && !f.required {
			continue
		}
		if f.lenient && !isInteger(value) {
			continue
		}
		target := v.Field(f.index)
		if f.pointer {
			target.Set(reflect.New(target.Type().Elem()))
			target = target.Elem()
		}
		switch f.kind {
		case reflect.String:
			target.SetString(text(value))
		case reflect.Bool:
			target.SetBool(parseBool(value))
		case reflect.Int32:
			n, ok := parseInt32(value)
			if !ok {
				return fieldInvalid(f.name, ReasonInt32, value)
			}
			target.SetInt(int64(n))
		case reflect.Int64:
			n, ok := parseInt64(value)
			if !ok {
				return fieldInvalid(f.name, ReasonInt64, value)
			}
			target.SetInt(n)
		case reflect.Float64:
			n, err := strconv.ParseFloat(string(value), 64)
			if err != nil {
				return fieldInvalid(f.name, ReasonFloat, value)
			}
			target.SetFloat(n)
		default:
			panic("BUG: wire: header field " + f.name + " has an unsupported type")
		}
	}
	return nil
}

func isInteger(text []byte) bool {
	_, ok := parseInt64(text)
	return ok
}

// header writes the tagged fields of a struct or pointer to one, omitting nil pointers and zero
// omitempty fields.
func (w *frameWriter) header(header any) {
	v := reflect.Indirect(reflect.ValueOf(header))
	for _, f := range headerFields(v.Type()) {
		value := v.Field(f.index)
		isOmitted := f.omitEmpty && value.IsZero()
		if isOmitted || (f.pointer && value.IsNil()) {
			continue
		}
		if f.pointer {
			value = value.Elem()
		}
		switch f.kind {
		case reflect.String:
			w.str(f.name, value.String())
		case reflect.Bool:
			w.boolean(f.name, value.Bool())
		case reflect.Int32, reflect.Int64:
			w.num(f.name, value.Int())
		case reflect.Float64:
			w.str(f.name, strconv.FormatFloat(value.Float(), 'f', -1, 64))
		default:
			panic("BUG: wire: header field " + f.name + " has an unsupported type")
		}
	}
}

package grpc

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
)

// schema says what the length-delimited fields of a message type hold, by field number. Checking a
// request against it first lets the decoders in requests.go skip what they do not need, and still
// accept exactly what the generated code accepts.
type schema []fieldSchema

type fieldSchema struct {
	isText    bool
	isPacked  bool // of varints; no request has other repeated numbers
	isMessage bool
	message   schema
}

// schemaOf returns the schema of a type that does not contain itself, as no request does.
func schemaOf(message protoreflect.MessageDescriptor) schema {
	var s schema
	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		for len(s) <= int(field.Number()) {
			s = append(s, fieldSchema{})
		}
		f := &s[field.Number()]
		f.isText = field.Kind() == protoreflect.StringKind
		f.isPacked = field.IsPacked()
		f.isMessage = field.Message() != nil
		if f.isMessage {
			f.message = schemaOf(field.Message())
		}
	}
	return s
}

var (
	errMalformed     = errors.New("the request is not valid protobuf")
	errInvalidText   = errors.New("a string field of the request contains invalid UTF-8")
	errTooManyFields = fmt.Errorf("the request has more than %d fields, or a protobuf group; send smaller batches", requestFieldsMax)
)

// check validates an encoded message, and adds its fields and those of the messages within it to
// count. It rejects groups, which no request has and which take a stack frame per byte to skip.
//
// hot: 0 allocs.
func (s schema) check(encoded []byte, count *int) error {
	r := fieldReader{rest: encoded}
	for r.next() {
		*count++
		if *count > requestFieldsMax {
			return errTooManyFields
		}
		if protowire.Type(r.tag&7) != protowire.BytesType || r.tag>>3 >= uint64(len(s)) {
			continue
		}
		if err := s[r.tag>>3].check(r.bytes, count); err != nil {
			return err
		}
	}
	switch {
	case len(r.rest) == 0:
		return nil
	case protowire.Type(r.tag&7) == protowire.StartGroupType:
		return errTooManyFields
	}
	return errMalformed
}

// hot: 0 allocs.
func (f *fieldSchema) check(value []byte, count *int) error {
	switch {
	case f.isMessage:
		return f.message.check(value, count)
	case f.isText && !utf8.Valid(value):
		return errInvalidText
	}
	for f.isPacked && len(value) > 0 {
		_, n := protowire.ConsumeVarint(value)
		if n < 0 {
			return errMalformed
		}
		*count++
		if *count > requestFieldsMax {
			return errTooManyFields
		}
		value = value[n:]
	}
	return nil
}

// A tag is a field number times 8 plus one of these wire types. A decoder that switches on the
// whole tag ignores a field of the wrong type, as protobuf requires.
const (
	varint    = uint64(protowire.VarintType)
	delimited = uint64(protowire.BytesType)
)

// fieldReader iterates over the fields of an encoded message.
type fieldReader struct {
	rest   []byte
	tag    uint64
	number uint64 // the value of a varint field
	bytes  []byte // the value of a length-delimited field; it aliases the message and is not nil
}

// next reads a field. It returns false at the end, and also at a group or at malformed input, which
// then remains in rest.
//
// hot: 0 allocs.
func (r *fieldReader) next() bool {
	b := r.rest
	if len(b) == 0 {
		return false
	}
	// Most fields have a tag and a value or length of one byte each.
	if len(b) >= 2 && b[0]|b[1] < 0x80 && b[0] >= 8 {
		r.tag = uint64(b[0])
		end := 2 + int(b[1])
		switch kind := r.tag & 7; {
		case kind == varint:
			r.number = uint64(b[1])
			r.rest = b[2:]
			return true
		case kind == delimited && end <= len(b):
			r.bytes = b[2:end:end]
			r.rest = b[end:]
			return true
		}
	}
	return r.nextLong()
}

// hot: 0 allocs.
func (r *fieldReader) nextLong() bool {
	tag, n := protowire.ConsumeVarint(r.rest)
	r.tag = tag
	if n < 0 || tag>>3 < uint64(protowire.MinValidNumber) || tag>>3 > uint64(protowire.MaxValidNumber) {
		return false
	}
	value := r.rest[n:]
	switch protowire.Type(tag & 7) {
	case protowire.VarintType:
		r.number, n = protowire.ConsumeVarint(value)
	case protowire.BytesType:
		r.bytes, n = protowire.ConsumeBytes(value)
		r.bytes = slices.Clip(r.bytes)
	case protowire.Fixed32Type:
		_, n = protowire.ConsumeFixed32(value)
	case protowire.Fixed64Type:
		_, n = protowire.ConsumeFixed64(value)
	default:
		return false
	}
	if n < 0 {
		return false
	}
	r.rest = value[n:]
	return true
}

// timeValue is a google.protobuf.Timestamp or Duration. Both have the same fields.
type timeValue struct {
	seconds int64
	nanos   int32
	present bool
}

// hot: 0 allocs.
func (t *timeValue) merge(encoded []byte) {
	t.present = true
	for r := (fieldReader{rest: encoded}); r.next(); {
		switch r.tag {
		case 1<<3 | varint:
			t.seconds = int64(r.number)
		case 2<<3 | varint:
			t.nanos = int32(r.number)
		}
	}
}

func (t timeValue) asTime() time.Time { return time.Unix(t.seconds, int64(t.nanos)) }

// asDuration saturates. An absent value is 0.
func (t timeValue) asDuration() time.Duration {
	return (&durationpb.Duration{Seconds: t.seconds, Nanos: t.nanos}).AsDuration()
}

// The range of a protobuf timestamp, in seconds: the years 1 to 9999.
const timestampMin, timestampMax = -62135596800, 253402300799

func (t timeValue) isValidTime() bool {
	secondsInRange := t.seconds >= timestampMin && t.seconds <= timestampMax
	nanosInRange := t.nanos >= 0 && t.nanos < 1e9
	return secondsInRange && nanosInRange
}

// appendNumber appends a varint field. A negative int32 takes ten bytes, as protobuf requires.
//
// hot: 0 allocs.
func appendNumber[N ~int32 | ~int64](dst []byte, field uint64, n N) []byte {
	return protowire.AppendVarint(protowire.AppendVarint(dst, field<<3|varint), uint64(n))
}

// appendNonZero is appendNumber for a field that is not declared optional.
//
// hot: 0 allocs.
func appendNonZero[N ~int32 | ~int64](dst []byte, field uint64, n N) []byte {
	if n == 0 {
		return dst
	}
	return appendNumber(dst, field, n)
}

// appendText appends a length-delimited field, unless it is empty. A string must be valid UTF-8.
//
// hot: 0 allocs.
func appendText[T string | []byte](dst []byte, field uint64, text T) []byte {
	if len(text) == 0 {
		return dst
	}
	dst = protowire.AppendVarint(dst, field<<3|delimited)
	dst = protowire.AppendVarint(dst, uint64(len(text)))
	return append(dst, text...)
}

// appendStoredText is appendText for stored text, which may contain invalid UTF-8.
//
// hot: 0 allocs for valid text.
func appendStoredText(dst []byte, field uint64, text []byte) []byte {
	if !utf8.Valid(text) {
		text = bytes.ToValidUTF8(text, []byte("\uFFFD"))
	}
	return appendText(dst, field, text)
}

// beginField starts a length-delimited field whose length is not known yet. Append its content, and
// then pass start to endField.
//
// hot: 0 allocs.
func beginField(dst []byte, field uint64) (_ []byte, start int) {
	dst = protowire.AppendVarint(dst, field<<3|delimited)
	dst = append(dst, 0)
	return dst, len(dst)
}

// hot: 0 allocs.
func endField(dst []byte, start int) []byte { return endFieldBefore(dst, start, 0) }

// endFieldBefore is endField for a field whose last following bytes the caller appends afterwards.
// A length above 127 moves the content, which this spares a large body.
//
// hot: 0 allocs.
func endFieldBefore(dst []byte, start, following int) []byte {
	length := uint64(len(dst) - start + following)
	if more := protowire.SizeVarint(length) - 1; more > 0 {
		end := len(dst)
		dst = slices.Grow(dst, more)[:end+more]
		copy(dst[start+more:], dst[start:end])
	}
	protowire.AppendVarint(dst[:start-1], length)
	return dst
}

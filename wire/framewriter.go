package wire

import (
	"encoding/binary"
	"strconv"
)

// frameWriter appends a frame in either encoding. Call beginFrame, write any ext fields and call
// finish. It stays on the caller's stack.
type frameWriter struct {
	dst    []byte
	begin  int // position of the length field
	extLen int // binary: position of the ext length, 0 when no ext was begun
	enc    Encoding
	// Fields that follow extFields in JSON.
	opaque    int32
	flag      int32
	version   int32
	language  Language
	remark    string
	hasRemark bool // the remark is written, even when empty
	first     bool // no ext field yet
}

// beginFrame starts a frame. A remark is written when it is not empty.
func beginFrame(dst []byte, enc Encoding, code, opaque, flag, version int32, language Language, remark string) frameWriter {
	w := frameWriter{dst: dst, begin: len(dst), enc: enc, opaque: opaque, flag: flag, version: version, language: language,
		remark: remark, hasRemark: remark != "", first: true}
	w.dst = append(w.dst, 0, 0, 0, 0, byte(enc), 0, 0, 0)
	if enc == EncodingBinary {
		be := binary.BigEndian
		w.dst = be.AppendUint16(w.dst, uint16(code))
		w.dst = append(w.dst, byte(language))
		w.dst = be.AppendUint16(w.dst, uint16(version))
		w.dst = be.AppendUint32(w.dst, uint32(opaque))
		w.dst = be.AppendUint32(w.dst, uint32(flag))
		w.dst = be.AppendUint32(w.dst, uint32(len(remark)))
		w.dst = append(w.dst, remark...)
		w.extLen = len(w.dst)
		w.dst = be.AppendUint32(w.dst, 0)
		return w
	}
	w.dst = append(w.dst, `{"code":`...)
	w.dst = strconv.AppendInt(w.dst, int64(code), 10)
	return w
}

// beginExt opens the ext fields. If it is not called, they are absent rather than empty.
func (w *frameWriter) beginExt() {
	if w.enc == EncodingJSON {
		w.dst = append(w.dst, `,"extFields":{`...)
	}
}

// endExt ends the ext fields.
func (w *frameWriter) endExt() {
	if w.enc == EncodingJSON {
		w.dst = append(w.dst, '}')
		return
	}
	binary.BigEndian.PutUint32(w.dst[w.extLen:], uint32(len(w.dst)-w.extLen-4))
}

// key starts an ext field. The caller appends the value and calls endValue. key must not need
// escaping.
func (w *frameWriter) key(key string) (valueLenAt int) {
	if w.enc == EncodingJSON {
		if !w.first {
			w.dst = append(w.dst, ',')
		}
		w.first = false
		w.dst = append(w.dst, '"')
		w.dst = append(w.dst, key...)
		w.dst = append(w.dst, `":"`...)
		return 0
	}
	w.dst = binary.BigEndian.AppendUint16(w.dst, uint16(len(key)))
	w.dst = append(w.dst, key...)
	w.dst = append(w.dst, 0, 0, 0, 0)
	return len(w.dst)
}

// endValue completes the field for which key returned valueLenAt.
func (w *frameWriter) endValue(valueLenAt int) {
	if w.enc == EncodingJSON {
		w.dst = append(w.dst, '"')
		return
	}
	binary.BigEndian.PutUint32(w.dst[valueLenAt-4:], uint32(len(w.dst)-valueLenAt))
}

// text writes a field whose value may need escapes.
func (w *frameWriter) text(key string, value []byte) { w.str(key, Borrow(value)) }

// str is like text, but takes a string.
func (w *frameWriter) str(key, value string) {
	at := w.key(key)
	if w.enc == EncodingJSON {
		w.dst = appendEscaped(w.dst, value)
	} else {
		w.dst = append(w.dst, value...)
	}
	w.endValue(at)
}

// num writes an integer field.
func (w *frameWriter) num(key string, value int64) {
	at := w.key(key)
	w.dst = appendDecimal(w.dst, value)
	w.endValue(at)
}

// boolean writes a boolean field.
func (w *frameWriter) boolean(key string, value bool) {
	at := w.key(key)
	w.dst = strconv.AppendBool(w.dst, value)
	w.endValue(at)
}

// finish ends the header and fills in the lengths for a body of bodyLen bytes, which the caller
// appends.
func (w *frameWriter) finish(bodyLen int) []byte {
	if w.enc == EncodingJSON {
		w.dst = append(w.dst, `,"flag":`...)
		w.dst = strconv.AppendInt(w.dst, int64(w.flag), 10)
		w.dst = append(w.dst, `,"language":"`...)
		w.dst = append(w.dst, w.language.String()...)
		w.dst = append(w.dst, `","opaque":`...)
		w.dst = strconv.AppendInt(w.dst, int64(w.opaque), 10)
		if w.hasRemark {
			w.dst = append(w.dst, `,"remark":"`...)
			w.dst = appendEscaped(w.dst, w.remark)
			w.dst = append(w.dst, '"')
		}
		w.dst = append(w.dst, `,"`+serializeTypeKey+`":"JSON","version":`...)
		w.dst = strconv.AppendInt(w.dst, int64(w.version), 10)
		w.dst = append(w.dst, '}')
	}
	headerLen := len(w.dst) - w.begin - 8
	binary.BigEndian.PutUint32(w.dst[w.begin:], uint32(4+headerLen+bodyLen))
	binary.BigEndian.PutUint32(w.dst[w.begin+4:], uint32(w.enc)<<24|uint32(headerLen)&0x00FFFFFF)
	return w.dst
}

const hexLower = "0123456789abcdef"

// mustEscape marks the bytes that need escaping in a JSON string.
var mustEscape = func() (t [256]bool) {
	for c := range 0x20 {
		t[c] = true
	}
	t['"'] = true
	t['\\'] = true
	return t
}()

// appendEscaped appends text as the contents of a JSON string. Like fastjson, it escapes only
// quotes, backslashes and control characters. text need not be valid UTF-8.
//
// hot: 0 allocs when dst has capacity.
func appendEscaped[T ~string | ~[]byte](dst []byte, text T) []byte {
	start := 0
	for i := 0; i < len(text); i++ {
		c := text[i]
		if !mustEscape[c] {
			continue
		}
		dst = append(dst, text[start:i]...)
		start = i + 1
		switch c {
		case '"', '\\':
			dst = append(dst, '\\', c)
		case '\n':
			dst = append(dst, '\\', 'n')
		case '\r':
			dst = append(dst, '\\', 'r')
		case '\t':
			dst = append(dst, '\\', 't')
		case '\b':
			dst = append(dst, '\\', 'b')
		case '\f':
			dst = append(dst, '\\', 'f')
		default:
			dst = append(dst, '\\', 'u', '0', '0', hexLower[c>>4], hexLower[c&15])
		}
	}
	return append(dst, text[start:]...)
}

package wire

import (
	"bytes"
	"encoding/binary"
	"math/bits"
)

// Fast paths for JSON headers as real clients write them: no white space, no escapes in keys and,
// for Java, alphabetical order. Each matches one exact form or consumes nothing. Only the general
// scanner reports errors.

// The constant parts of a header without a remark, as written by Java clients and brokers.
const (
	javaCode     = `{"code":`
	javaExt      = `,"extFields":`
	javaFlag     = `,"flag":`
	javaLanguage = `,"language":"`
	javaOpaque   = `","opaque":`
	javaVersion  = `,"` + serializeTypeKey + `":"JSON","version":`
)

// hasPrefixAt reports whether h[at:] begins with text.
func hasPrefixAt(h []byte, at int, text string) bool {
	return at+len(text) <= len(h) && string(h[at:at+len(text)]) == text
}

// digitsAt parses an unsigned number and returns the offset after it. If there is none or it
// overflows int32, the offset is len(h), so the next match fails.
func digitsAt(h []byte, at int) (int32, int) {
	n, i := 0, at
	for ; i < len(h) && h[i]-'0' <= 9; i++ {
		n = n*10 + int(h[i]-'0')
	}
	if uint(i-at-1) >= 10 || n>>31 != 0 {
		return 0, len(h)
	}
	return int32(n), i
}

// javaHead returns the code and the offset of the extFields value, or zeros if h has another form.
//
// hot: 0 allocs.
func javaHead(h []byte) (code int32, at int) {
	if hasPrefixAt(h, 0, javaCode) {
		if code, at = digitsAt(h, len(javaCode)); hasPrefixAt(h, at, javaExt) {
			return code, at + len(javaExt)
		}
	}
	return 0, 0
}

// javaTail parses h, the part of a header after extFields, into c. If it returns false, c is
// unchanged.
//
// hot: 0 allocs.
func javaTail(h []byte, c *Command) bool {
	if !hasPrefixAt(h, 0, javaFlag) {
		return false
	}
	flag, at := digitsAt(h, len(javaFlag))
	if !hasPrefixAt(h, at, javaLanguage) {
		return false
	}
	name := at + len(javaLanguage)
	if at = plainEnd(h, name); !hasPrefixAt(h, at, javaOpaque) {
		return false
	}
	language := languageOf(h[name:at])
	opaque, at := digitsAt(h, at+len(javaOpaque))
	if !hasPrefixAt(h, at, javaVersion) {
		return false
	}
	version, at := digitsAt(h, at+len(javaVersion))
	if string(h[at:]) != "}" {
		return false
	}
	c.Flag = flag
	c.Language = language
	c.Opaque = opaque
	c.Version = version
	return true
}

// plainEnd returns the index of the next quote or backslash. It scans only whole words and returns
// len(h) if it finds none.
func plainEnd(h []byte, at int) int {
	for ; at+wordBytes <= len(h); at += wordBytes {
		if m := special(binary.LittleEndian.Uint64(h[at : at+wordBytes])); m != 0 {
			return at + bits.TrailingZeros64(m)>>3
		}
	}
	return len(h)
}

// plainMembers appends consecutive "key":"value" members to ext, up to its capacity. first is set
// if the scanner is just past the opening brace.
//
// hot: 0 allocs.
func (s *jsonScanner) plainMembers(ext []extEntry, first bool) []extEntry {
	h := s.src
	at := s.pos
	n := len(ext)
	for ext = ext[:min(cap(ext), ExtEntriesMax)]; n < len(ext); n, first = n+1, false {
		key := at + 2
		if first {
			if key--; !hasPrefixAt(h, at, `"`) {
				break
			}
		} else if !hasPrefixAt(h, at, `,"`) {
			break
		}
		keyEnd := key + 1 // sends use one-letter keys
		if !hasPrefixAt(h, keyEnd, `":"`) || h[key] < 'a' {
			if keyEnd = plainEnd(h, key); !hasPrefixAt(h, keyEnd, `":"`) {
				break
			}
		}
		value := keyEnd + len(`":"`)
		end := plainEnd(h, value)
		if end >= len(h) {
			break
		}
		e := &ext[n]
		e.key = h[key:keyEnd:keyEnd]
		if h[end] == '"' {
			e.value = h[value:end:end]
			at = end + 1
			continue
		}
		text, err := s.escapedText(value, end)
		if err != nil {
			break
		}
		e.value = text
		at = s.pos
	}
	s.pos = at
	return ext[:n]
}

// PeekSuccess returns the opaque of a successful response without parsing its ext fields, for
// clients that only count responses. frame excludes the length field. If ok is false, use Decode.
//
// hot: 0 allocs.
func PeekSuccess(frame []byte) (opaque int32, ok bool) {
	encoding, h, err := headerOf(frame)
	if be := binary.BigEndian; err == nil && encoding == EncodingBinary && len(h) >= binaryHeaderFixedLength {
		return int32(be.Uint32(h[5:])), be.Uint16(h) == 0 && int32(be.Uint32(h[9:]))&flagResponse != 0
	}
	if err != nil || encoding != EncodingJSON || !hasPrefixAt(h, 0, javaCode+"0"+javaExt+"{") {
		return 0, false
	}
	var c Command
	ok = javaTail(h[bytes.IndexByte(h, '}')+1:], &c)
	return c.Opaque, ok && c.IsResponse()
}

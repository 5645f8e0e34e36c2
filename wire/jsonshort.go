package wire

import (
	"bytes"
	"encoding/binary"
	"math/bits"
)

// Short cuts through JSON headers as clients really write them: no white space, no escapes in keys, and from Java the members in the
// order of the alphabet. Each reads exactly that or nothing; what it leaves is the scanner's, which alone says what is malformed.

// What the original and its Java clients write around the ext fields of a header without a remark, between the values.
const (
	javaCode     = `{"code":`
	javaExt      = `,"extFields":`
	javaFlag     = `,"flag":`
	javaLanguage = `,"language":"`
	javaOpaque   = `","opaque":`
	javaVersion  = `,"` + serializeTypeKey + `":"JSON","version":`
)

// standsAt tells whether text stands at h[at:].
func standsAt(h []byte, at int, text string) bool {
	return at+len(text) <= len(h) && string(h[at:at+len(text)]) == text
}

// digitsAt reads a number without a sign and returns the position behind it. Without one, or with one beyond 32 bits, that is
// len(h), where nothing stands.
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

// javaHead reads the code and returns the position of the value of extFields, 0 if h begins otherwise.
//
// hot: 0 allocs.
func javaHead(h []byte) (code int32, at int) {
	if standsAt(h, 0, javaCode) {
		if code, at = digitsAt(h, len(javaCode)); standsAt(h, at, javaExt) {
			return code, at + len(javaExt)
		}
	}
	return 0, 0
}

// javaTail reads h, all that follows the ext fields, into c. After false c is unchanged.
//
// hot: 0 allocs.
func javaTail(h []byte, c *Command) bool {
	if !standsAt(h, 0, javaFlag) {
		return false
	}
	flag, at := digitsAt(h, len(javaFlag))
	if !standsAt(h, at, javaLanguage) {
		return false
	}
	name := at + len(javaLanguage)
	if at = plainEnd(h, name); !standsAt(h, at, javaOpaque) {
		return false
	}
	language := languageOf(h[name:at])
	opaque, at := digitsAt(h, at+len(javaOpaque))
	if !standsAt(h, at, javaVersion) {
		return false
	}
	version, at := digitsAt(h, at+len(javaVersion))
	if string(h[at:]) != "}" {
		return false
	}
	c.Flag, c.Language, c.Opaque, c.Version = flag, language, opaque, version
	return true
}

// plainEnd is the position of the first quote or backslash from at on. Close to the end of h it gives up and returns len(h).
func plainEnd(h []byte, at int) int {
	for ; at+wordBytes <= len(h); at += wordBytes {
		if m := special(binary.LittleEndian.Uint64(h[at : at+wordBytes])); m != 0 {
			return at + bits.TrailingZeros64(m)>>3
		}
	}
	return len(h)
}

// plainMembers adds to ext, as far as it has room, the members of the form "key":"text" that come next. first says that the scanner
// stands right behind the brace.
//
// hot: 0 allocs.
func (s *jsonScanner) plainMembers(ext []extEntry, first bool) []extEntry {
	h, at, n := s.src, s.pos, len(ext)
	for ext = ext[:min(cap(ext), ExtEntriesMax)]; n < len(ext); n, first = n+1, false {
		key := at + 2
		if first {
			if key--; !standsAt(h, at, `"`) {
				break
			}
		} else if !standsAt(h, at, `,"`) {
			break
		}
		keyEnd := key + 1 // those of sends are letters
		if !standsAt(h, keyEnd, `":"`) || h[key] < 'a' {
			if keyEnd = plainEnd(h, key); !standsAt(h, keyEnd, `":"`) {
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
			e.value, at = h[value:end:end], end+1
			continue
		}
		text, err := s.escapedText(value, end)
		if err != nil {
			break
		}
		e.value, at = text, s.pos
	}
	s.pos = at
	return ext[:n]
}

// PeekSuccess returns the opaque of a frame (as for Decode) that is an answer with code 0, without reading or checking its ext fields: for
// a client that only counts. False means that Decode has to tell.
//
// hot: 0 allocs.
func PeekSuccess(frame []byte) (opaque int32, ok bool) {
	encoding, h, err := headerOf(frame)
	if be := binary.BigEndian; err == nil && encoding == EncodingBinary && len(h) >= binaryHeaderFixedLength {
		return int32(be.Uint32(h[5:])), be.Uint16(h) == 0 && int32(be.Uint32(h[9:]))&flagResponse != 0
	}
	if err != nil || encoding != EncodingJSON || !standsAt(h, 0, javaCode+"0"+javaExt+"{") {
		return 0, false
	}
	var c Command
	ok = javaTail(h[bytes.IndexByte(h, '}')+1:], &c)
	return c.Opaque, ok && c.IsResponse()
}

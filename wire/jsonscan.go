package wire

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"unicode/utf8"
)

// wordBytes is the scanner's stride. Strings are copied in whole words, so the scratch buffer needs
// that much slack.
const wordBytes = 8

// jsonScanner is a single-pass JSON reader. Strings without escapes alias src. Others are unescaped
// into out, which must hold len(src)+wordBytes bytes. It accepts a superset of JSON, including raw
// control characters and some malformed numbers.
type jsonScanner struct {
	src []byte
	pos int
	out []byte
	use int // bytes of out in use
}

func (s *jsonScanner) start(src, out []byte) {
	s.src = src
	s.pos = 0
	s.out = out
	s.use = 0
}

// peek skips white space and returns the next byte, or 0 at the end.
func (s *jsonScanner) peek() byte {
	for s.pos < len(s.src) {
		c := s.src[s.pos]
		if c > ' ' || (c != ' ' && c != '\t' && c != '\n' && c != '\r') {
			return c
		}
		s.pos++
	}
	return 0
}

// open consumes c if it comes next.
func (s *jsonScanner) open(c byte) bool {
	if s.peek() != c {
		return false
	}
	s.pos++
	return true
}

// atEnd reports whether only white space remains.
func (s *jsonScanner) atEnd() bool {
	s.peek()
	return s.pos >= len(s.src)
}

// nextKey consumes the next key and colon of an open object. more is false at the closing brace.
func (s *jsonScanner) nextKey(first bool) (key []byte, more bool, err error) {
	c := s.peek()
	if c == '}' {
		s.pos++
		return nil, false, nil
	}
	if !first {
		if c != ',' {
			return nil, false, ErrHeaderJSON
		}
		s.pos++
		c = s.peek()
	}
	if c != '"' {
		return nil, false, ErrHeaderJSON
	}
	if key, err = s.text(); err != nil {
		return nil, false, err
	}
	if s.peek() != ':' {
		return nil, false, ErrHeaderJSON
	}
	s.pos++
	return key, true, nil
}

// special sets the top bit of the first quote or backslash byte in w. Higher bytes may be false
// positives.
func special(w uint64) uint64 {
	const ones, highs = 0x0101010101010101, 0x8080808080808080
	q := w ^ '"'*ones
	b := w ^ '\\'*ones
	return ((q-ones)&^q | (b-ones)&^b) & highs
}

// text reads the string that starts at the current position.
func (s *jsonScanner) text() ([]byte, error) {
	src, start := s.src, s.pos+1
	i := start
	for {
		if i+wordBytes <= len(src) {
			if m := special(binary.LittleEndian.Uint64(src[i : i+wordBytes])); m == 0 {
				i += wordBytes
				continue
			} else {
				i += bits.TrailingZeros64(m) >> 3
			}
		} else {
			for i < len(src) && src[i] != '"' && src[i] != '\\' {
				i++
			}
			if i == len(src) {
				return nil, ErrHeaderJSON
			}
		}
		if src[i] == '"' {
			s.pos = i + 1
			return src[start:i:i], nil
		}
		return s.escapedText(start, i)
	}
}

// escapedText unescapes the string that begins at start and has its first backslash at i.
func (s *jsonScanner) escapedText(start, i int) ([]byte, error) {
	src, out := s.src, s.out
	begin := s.use
	at := begin + copy(out[begin:], src[start:i])
	for {
		// src[i] is a backslash.
		if i+1 >= len(src) {
			return nil, ErrHeaderJSON
		}
		if i+5 < len(src) && string(src[i+1:i+5]) == "u000" && src[i+5]-'0' <= 9 { // fast path for property separators
			out[at] = src[i+5] - '0'
			at, i = at+1, i+6
		} else if c := src[i+1]; c != 'u' {
			c = unescape[c]
			if c == 0 {
				return nil, ErrHeaderJSON
			}
			out[at] = c
			at, i = at+1, i+2
		} else {
			r := hex4(src, i+2)
			if r < 0 {
				return nil, ErrHeaderJSON
			}
			i += 6
			if r < utf8.RuneSelf {
				out[at] = byte(r)
				at++
			} else {
				if r >= 0xD800 && r < 0xE000 {
					r, i = joinSurrogates(r, src, i)
				}
				at += utf8.EncodeRune(out[at:at+utf8.UTFMax], r)
			}
		}
		// Copy up to the next special byte, a word at a time.
		for i+wordBytes <= len(src) {
			w := binary.LittleEndian.Uint64(src[i : i+wordBytes])
			binary.LittleEndian.PutUint64(out[at:at+wordBytes], w)
			if m := special(w); m != 0 {
				n := bits.TrailingZeros64(m) >> 3
				at, i = at+n, i+n
				goto stop
			}
			at, i = at+wordBytes, i+wordBytes
		}
		for i < len(src) && src[i] != '"' && src[i] != '\\' {
			out[at] = src[i]
			at, i = at+1, i+1
		}
		if i == len(src) {
			return nil, ErrHeaderJSON
		}
	stop:
		if src[i] == '"' {
			s.pos = i + 1
			s.use = at
			return out[begin:at:at], nil
		}
	}
}

// joinSurrogates combines the surrogate first with the escape at src[i], and returns the position
// after what it has used. An unpaired surrogate becomes U+FFFD.
func joinSurrogates(first rune, src []byte, i int) (r rune, next int) {
	low := rune(-1)
	if first < 0xDC00 && i+1 < len(src) && src[i] == '\\' && src[i+1] == 'u' {
		low = hex4(src, i+2)
	}
	if low < 0xDC00 || low >= 0xE000 {
		return utf8.RuneError, i
	}
	return (first-0xD800)<<10 + (low - 0xDC00) + 0x10000, i + 6
}

// unescape maps the character after a backslash to its value, or to 0 if it is invalid.
var unescape = [256]byte{'"': '"', '\\': '\\', '/': '/', 'b': '\b', 'f': '\f', 'n': '\n', 'r': '\r', 't': '\t'}

// hexValue is 1 + the value of a hex digit, 0 for other bytes.
var hexValue = [256]uint8{'0': 1, '1': 2, '2': 3, '3': 4, '4': 5, '5': 6, '6': 7, '7': 8, '8': 9, '9': 10,
	'a': 11, 'b': 12, 'c': 13, 'd': 14, 'e': 15, 'f': 16, 'A': 11, 'B': 12, 'C': 13, 'D': 14, 'E': 15, 'F': 16}

// hex4 parses four hex digits at src[at:], or returns -1.
func hex4(src []byte, at int) rune {
	if at+4 > len(src) {
		return -1
	}
	h := src[at : at+4]
	a := rune(hexValue[h[0]])
	b := rune(hexValue[h[1]])
	c := rune(hexValue[h[2]])
	d := rune(hexValue[h[3]])
	if a == 0 || b == 0 || c == 0 || d == 0 {
		return -1
	}
	return (a-1)<<12 | (b-1)<<8 | (c-1)<<4 | (d - 1)
}

// textValue returns a string unescaped, and any other value as its source text.
func (s *jsonScanner) textValue() (value []byte, null bool, err error) {
	if s.peek() == '"' {
		value, err = s.text()
		return value, false, err
	}
	start := s.pos
	if err = s.skipValue(); err != nil {
		return nil, false, err
	}
	value = s.src[start:s.pos:s.pos]
	if string(value) == "null" {
		return nil, true, nil
	}
	return value, false, nil
}

// int32Value reads a number, which may be quoted. null is 0; see also parseJSONInteger.
func (s *jsonScanner) int32Value(dst *int32) error {
	// Fast path for unsigned, unquoted numbers.
	if n, i := digitsAt(s.src, s.pos); i < len(s.src) && (s.src[i] == ',' || s.src[i] == '}') {
		s.pos = i
		*dst = n
		return nil
	}
	value, _, err := s.textValue()
	if err != nil {
		return err
	}
	n, ok := parseJSONInteger(value)
	if !ok || n != int64(int32(n)) {
		return ErrHeaderNumber
	}
	*dst = int32(n)
	return nil
}

// parseJSONInteger reads an integer as fastjson does. Empty text is 0, and a language that has only
// floating-point numbers may write 3.0 for 3.
func parseJSONInteger(text []byte) (n int64, ok bool) {
	if len(text) == 0 {
		return 0, true
	}
	return parseInt64(bytes.TrimSuffix(text, []byte(".0")))
}

// languageValue reads the name of a language, or its number.
func (s *jsonScanner) languageValue(dst *Language) error {
	isText := s.peek() == '"'
	value, null, err := s.textValue()
	switch {
	case err != nil:
		return err
	case null:
		*dst = LanguageUnknown
	case isText:
		*dst = languageOf(value)
	default:
		*dst = LanguageUnknown
		if n, ok := parseInt32(value); ok && n >= 0 && n < int32(len(languageNames)) {
			*dst = Language(n)
		}
	}
	return nil
}

// skipValue skips one value. For arrays and objects, it checks only that brackets match.
func (s *jsonScanner) skipValue() error {
	var objects [JSONDepthMax/8 + 1]byte // a bit for each open bracket: set for objects
	for depth := 0; ; {
		switch c := s.peek(); c {
		case 0:
			return ErrHeaderJSON
		case '"':
			if err := s.skipText(); err != nil {
				return err
			}
		case '{', '[':
			if depth == JSONDepthMax {
				return ErrDepth
			}
			objects[depth>>3] &^= 1 << (depth & 7)
			if c == '{' {
				objects[depth>>3] |= 1 << (depth & 7)
			}
			depth++
			s.pos++
		case '}', ']':
			depth--
			if depth < 0 || (c == '}') != (objects[depth>>3]&(1<<(depth&7)) != 0) {
				return ErrHeaderJSON
			}
			s.pos++
		case ',', ':':
			if depth == 0 {
				return ErrHeaderJSON
			}
			s.pos++
			continue
		default:
			if !s.skipLiteral() {
				return ErrHeaderJSON
			}
		}
		if depth == 0 {
			return nil
		}
	}
}

// skipText skips a string without unescaping it.
func (s *jsonScanner) skipText() error {
	src := s.src
	for i := s.pos + 1; i < len(src); i++ {
		switch src[i] {
		case '"':
			s.pos = i + 1
			return nil
		case '\\':
			i++
		}
	}
	return ErrHeaderJSON
}

// skipLiteral skips a number, true, false or null.
func (s *jsonScanner) skipLiteral() bool {
	start := s.pos
	for s.pos < len(s.src) {
		switch c := s.src[s.pos]; {
		case (c >= '0' && c <= '9') || (c >= 'a' && c <= 'z') || c == '-' || c == '+' || c == '.' || c == 'E':
			s.pos++
			continue
		}
		break
	}
	if s.pos == start {
		return false
	}
	if c := s.src[start]; c >= 'a' && c <= 'z' {
		switch string(s.src[start:s.pos]) {
		case "true", "false", "null":
		default:
			return false
		}
	}
	return true
}

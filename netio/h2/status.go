package h2

import (
	"math"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// Code is a gRPC status code.
type Code uint8

// The codes that are in use, with the numbers that gRPC defines.
const (
	OK                Code = 0
	InvalidArgument   Code = 3
	DeadlineExceeded  Code = 4
	NotFound          Code = 5
	PermissionDenied  Code = 7
	ResourceExhausted Code = 8
	Unimplemented     Code = 12
	Internal          Code = 13
	Unavailable       Code = 14
	Unauthenticated   Code = 16
)

// Encoded header fields. None enters the HPACK table, so they are the same on all connections.
const (
	fieldsResponse = "\x88" + "\x0f\x10\x10application/grpc" // :status 200 and content-type
	fieldStatusOK  = "\x00\x0bgrpc-status\x010"
	emptyTable     = 0x20 // a dynamic table size update to 0
)

// appendField appends a literal field without indexing and without Huffman coding.
func appendField(b []byte, name, value string) []byte {
	return appendString(appendString(append(b, 0), name), value)
}

func appendString(b []byte, s string) []byte {
	const prefixMax = 127
	n := len(s)
	if n >= prefixMax {
		b = append(b, prefixMax)
		for n -= prefixMax; n >= 0x80; n >>= 7 {
			b = append(b, byte(n)|0x80)
		}
	}
	return append(append(b, byte(n)), s...)
}

// appendStatus appends the trailers of a call. message is already percent-encoded.
//
// hot: 0 allocs.
func appendStatus(b []byte, code Code, message string) []byte {
	if code == OK {
		b = append(b, fieldStatusOK...)
	} else {
		b = appendField(b, "grpc-status", strconv.Itoa(int(code)))
	}
	if message != "" {
		b = appendField(b, "grpc-message", message)
	}
	return b
}

// percentEncode returns message as a grpc-message, cut between characters at statusBytesMax.
// Invalid UTF-8 becomes U+FFFD.
func percentEncode(message string) string {
	const digits = "0123456789ABCDEF"
	var b []byte
	for i, r := range message {
		if len(b)+3*utf8.UTFMax > statusBytesMax {
			break
		}
		// HTTP/2 forbids a space at either end of a value.
		isPrintable := r > ' ' && r <= '~' && r != '%'
		isInnerSpace := r == ' ' && i > 0 && i < len(message)-1
		if isPrintable || isInnerSpace {
			b = append(b, byte(r))
			continue
		}
		for _, c := range []byte(string(r)) {
			b = append(b, '%', digits[c>>4], digits[c&15])
		}
	}
	return strings.TrimRight(string(b), " ")
}

// parseTimeout parses a grpc-timeout: up to eight digits and a unit.
func parseTimeout(s string) (time.Duration, bool) {
	if len(s) < 2 || len(s) > 9 {
		return 0, false
	}
	n, err := strconv.ParseUint(s[:len(s)-1], 10, 32)
	i := strings.IndexByte("numSMH", s[len(s)-1])
	if err != nil || i < 0 {
		return 0, false
	}
	unit := [...]time.Duration{time.Nanosecond, time.Microsecond, time.Millisecond, time.Second, time.Minute, time.Hour}[i]
	return min(time.Duration(n), math.MaxInt64/unit) * unit, true
}

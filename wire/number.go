package wire

import (
	"encoding/binary"
	"math/bits"
	"strconv"
)

// appendDecimal is a faster strconv.AppendInt for base 10. It may overwrite up to seven bytes of
// spare capacity.
//
// hot: 0 allocs when dst has capacity.
func appendDecimal(dst []byte, n int64) []byte {
	const zeros = 0x3030303030303030
	switch {
	case n < 0:
		return strconv.AppendInt(dst, n, 10)
	case n < 10:
		return append(dst, '0'+byte(n))
	case n >= 1e8:
		return binary.LittleEndian.AppendUint64(appendDecimal(dst, n/1e8), eightDigits(uint64(n%1e8))+zeros)
	}
	w := eightDigits(uint64(n))
	leading := bits.TrailingZeros64(w) / 8
	return binary.LittleEndian.AppendUint64(dst, (w+zeros)>>(8*leading))[:len(dst)+8-leading]
}

// eightDigits returns the decimal digits of n < 1e8, one per byte, most significant in the lowest
// byte. It divides all lanes of the word in parallel.
func eightDigits(n uint64) uint64 {
	w := n/1e4 | n%1e4<<32
	q := w * 5243 >> 19 & 0x0000007F0000007F // by 100, exact below 10,000
	w = q | (w-q*100)<<16
	q = w * 103 >> 10 & 0x000F000F000F000F // by 10, exact below 100
	return q | (w-q*10)<<8
}

// parseInt32 reads a decimal 32-bit integer as Integer.parseInt does; ok is false for anything
// else.
//
// hot: 0 allocs.
func parseInt32(b []byte) (n int32, ok bool) {
	if len(b) == 1 && b[0]-'0' <= 9 { // most send fields are a single digit
		return int32(b[0] - '0'), true
	}
	v, ok := parseInt64(b)
	if !ok || v != int64(int32(v)) {
		return 0, false
	}
	return int32(v), true
}

// parseInt64 reads a decimal 64-bit integer as Long.parseLong does; ok is false for anything else.
//
// hot: 0 allocs.
func parseInt64(b []byte) (n int64, ok bool) {
	if len(b) == 0 {
		return 0, false
	}
	negative := b[0] == '-'
	if negative || b[0] == '+' {
		b = b[1:]
	}
	if len(b) == 0 {
		return 0, false
	}
	var v uint64
	if len(b) <= 18 { // cannot overflow
		for _, c := range b {
			c -= '0'
			if c > 9 {
				return 0, false
			}
			v = v*10 + uint64(c)
		}
	} else {
		for _, c := range b {
			c -= '0'
			if c > 9 || v > (1<<63)/10 {
				return 0, false
			}
			v = v*10 + uint64(c)
			if v > 1<<63 {
				return 0, false
			}
		}
		if v == 1<<63 && !negative {
			return 0, false
		}
	}
	if negative {
		return -int64(v), true
	}
	return int64(v), true
}

// parseBool reads a boolean: true in any case, or 1 as the C++ client may write it. Everything else
// is false, as in Boolean.parseBoolean.
//
// hot: 0 allocs.
func parseBool(b []byte) bool {
	switch len(b) {
	case 1:
		return b[0] == '1'
	case 4:
		return b[0]|0x20 == 't' && b[1]|0x20 == 'r' && b[2]|0x20 == 'u' && b[3]|0x20 == 'e'
	}
	return false
}

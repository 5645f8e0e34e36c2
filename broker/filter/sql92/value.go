package sql92

import (
	"cmp"
	"math"
	"strconv"
	"strings"
	"unicode"
)

type kind uint8

const (
	kindNull  kind = iota
	kindError      // an exception in Apache RocketMQ; it ends the evaluation
	kindBool
	kindString
	kindProperty // a string whose conversions are remembered
	kindInt
	kindLong
	kindDouble
)

func (k kind) isString() bool { return k == kindString || k == kindProperty }
func (k kind) isNumber() bool { return k >= kindInt }

type value struct {
	kind kind
	slot uint8 // of a property
	bits int64 // an integer, the bits of a double, or 1 for TRUE
	text string
}

func failed() value          { return value{kind: kindError} }
func double(f float64) value { return value{kind: kindDouble, bits: int64(math.Float64bits(f))} }

func boolean(b bool) value {
	if b {
		return value{kind: kindBool, bits: 1}
	}
	return value{kind: kindBool}
}

func (v value) is(b bool) bool { return v.kind == kindBool && (v.bits == 1) == b }

func (v value) float() float64 {
	if v.kind == kindDouble {
		return math.Float64frombits(uint64(v.bits))
	}
	return float64(v.bits)
}

// compareNumbers orders doubles as Java's Double.compare does: -0.0 is less than 0.0, and NaN is
// the greatest value.
func compareNumbers(a, b value) outcomes {
	x, y := a.bits, b.bits
	if a.kind == kindDouble || b.kind == kindDouble {
		x, y = rank(a.float()), rank(b.float())
	}
	return 1 << (cmp.Compare(x, y) + 1)
}

func rank(f float64) int64 {
	bits := int64(math.Float64bits(f))
	switch {
	case math.IsNaN(f):
		return math.MaxInt64
	case bits < 0:
		return bits ^ math.MaxInt64
	}
	return bits
}

// parseLong is Java's Long.parseLong, which accepts the digits of every script in the BMP.
func parseLong(s string) (bits int64, ok bool) {
	s, negative := cutSign(s)
	var n uint64
	for _, r := range s {
		d, ok := digit(r)
		if !ok || n > math.MaxInt64/10 {
			return 0, false
		}
		n = n*10 + d
	}
	if negative {
		return -int64(n), s != "" && n <= 1<<63
	}
	return int64(n), s != "" && n < 1<<63
}

func digit(r rune) (uint64, bool) {
	for _, zeroToNine := range unicode.Nd.R16 {
		if rune(zeroToNine.Lo) <= r && r <= rune(zeroToNine.Hi) {
			return uint64(r-rune(zeroToNine.Lo)) % 10, true
		}
	}
	return 0, false
}

// parseDouble is Java's Double.parseDouble. The syntax is checked here because that of strconv
// differs, and its errors allocate.
func parseDouble(s string) (bits int64, ok bool) {
	s, negative := cutSign(strings.TrimFunc(s, func(r rune) bool { return r <= ' ' }))
	var f float64
	switch s {
	case "NaN":
		f = math.NaN()
	case "Infinity":
		f = math.Inf(1)
	default:
		n := floatLength(s)
		hasInvalidSuffix := len(s) > n && lower(s[n]) != 'd' && lower(s[n]) != 'f'
		if n == 0 || len(s) > n+1 || hasInvalidSuffix {
			return 0, false
		}
		f, _ = strconv.ParseFloat(s[:n], 64) // an overflow is infinite in Java too
	}
	if negative {
		f = -f
	}
	return double(f).bits, true
}

// floatLength returns the length of the unsigned decimal or hexadecimal number at the start of s.
func floatLength(s string) int {
	if len(s) > 2 && s[0] == '0' && lower(s[1]) == 'x' {
		n := 2 + mantissa(s[2:], isHex)
		if power := exponent(s[n:], 'p'); n > 2 && power > 0 {
			return n + power
		}
		return 0
	}
	n := mantissa(s, isDigit)
	if n == 0 {
		return 0
	}
	return n + exponent(s[n:], 'e')
}

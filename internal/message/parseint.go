package message

// ParseInt32 parses a property value like Java's Integer.parseInt; ok is false where that throws.
//
// hot: 0 allocs.
func ParseInt32(value []byte) (_ int32, ok bool) {
	digits, negative := value, false
	if len(digits) > 0 && (digits[0] == '-' || digits[0] == '+') {
		negative = digits[0] == '-'
		digits = digits[1:]
	}
	n := int64(0)
	for _, b := range digits {
		if b < '0' || b > '9' {
			return 0, false
		}
		if n = n*10 + int64(b-'0'); n > 1<<31 {
			return 0, false
		}
	}
	if negative {
		n = -n
	}
	return int32(n), len(digits) > 0 && n < 1<<31
}

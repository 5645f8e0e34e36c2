//go:build race || invariants

package netio

// poison overwrites released memory to expose use after free.
func poison(b []byte) {
	// Use copy: the race detector checks it as one range rather than byte by byte.
	for n := copy(b, "\xDB"); n < len(b); {
		n += copy(b[n:], b[:n])
	}
}

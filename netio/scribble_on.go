//go:build race || invariants

package netio

// scribble overwrites bytes whose owner gave them up, so that a late use shows.
func scribble(b []byte) {
	// By doubling: the race detector checks a copy as one range, a loop byte by byte.
	for n := copy(b, "\xDB"); n < len(b); {
		n += copy(b[n:], b[:n])
	}
}

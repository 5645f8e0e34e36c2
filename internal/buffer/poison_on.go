//go:build race || invariants

package buffer

// Poisons is set in the builds for tests, in which Poison has an effect.
const Poisons = true

// Poison overwrites released memory to expose use after free.
func Poison(b []byte) {
	// Use copy: the race detector checks it as one range rather than byte by byte.
	for n := copy(b, "\xDB"); n < len(b); {
		n += copy(b[n:], b[:n])
	}
}

//go:build !race && !invariants

package buffer

// Poisons is set in the builds for tests, in which Poison has an effect.
const Poisons = false

// Poison does nothing in this build.
func Poison([]byte) {}

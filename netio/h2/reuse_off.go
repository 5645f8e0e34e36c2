//go:build race || invariants

package h2

// reuseStreams is off to expose the use of a stream after its end.
const reuseStreams = false

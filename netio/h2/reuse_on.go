//go:build !race && !invariants

package h2

const reuseStreams = true

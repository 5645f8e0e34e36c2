//go:build !race && !invariants

package netio

func poison([]byte) {}

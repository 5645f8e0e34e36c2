//go:build !amd64

package sysio

// LoadIntoCPUCache is only a hint, which other processors than amd64 do without.
func LoadIntoCPUCache([]byte) {}

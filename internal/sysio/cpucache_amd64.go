package sysio

// LoadIntoCPUCache asks the processor to fetch b from memory while it goes on with other work. That
// is only a hint, which never faults, so b may be unmapped or evicted meanwhile. Go has no function
// for the instruction, and an ordinary read would wait for the memory.
//
//go:noescape
func LoadIntoCPUCache(b []byte)

package sysio

import "syscall"

// MapMemory returns zeros that are not on Go's heap. A page takes memory only once it is written.
func MapMemory(size int) ([]byte, error) {
	return syscall.Mmap(-1, 0, size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
}

// UnmapMemory releases the result of MapMemory.
func UnmapMemory(b []byte) error { return syscall.Munmap(b) }

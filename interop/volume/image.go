package main

import (
	"errors"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// blockBytes must be the sector size of the loop device, so that no write covers part of a block.
const blockBytes = 4096

// image is a disk image whose writes may go to a second file, the overlay. Several volumes can
// then start from the same image, which takes minutes to fill, without copying or changing it.
type image struct {
	base, overlay *os.File // the same file if there is no overlay
	size          int64

	mu        sync.Mutex
	isWritten []bool // by block
}

func openImage(base, overlay string) (*image, error) {
	file, err := os.OpenFile(base, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	m := &image{base: file, overlay: file, size: info.Size(), isWritten: make([]bool, info.Size()/blockBytes)}
	if overlay != "" {
		m.overlay, err = os.Create(overlay)
	}
	return m, err
}

// preload reads the image, except for its holes, into the page cache.
func (m *image) preload() error {
	null, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer null.Close()
	for at := int64(0); ; {
		at, err = m.base.Seek(at, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) {
			return nil
		} else if err != nil {
			return err
		}
		_, err = unix.Sendfile(int(null.Fd()), int(m.base.Fd()), &at, operationBytesMax)
		if err != nil && err != unix.EINTR {
			return err
		}
	}
}

func (m *image) ReadAt(into []byte, at int64) (read int, err error) {
	for read < len(into) && err == nil {
		from := at + int64(read)
		file, n := m.locate(from, len(into)-read)
		n, err = file.ReadAt(into[read:read+n], from)
		read += n
	}
	return read, err
}

// locate returns the file that has the block at an offset, and how many of the next length bytes
// are in that same file.
func (m *image) locate(at int64, length int) (file *os.File, n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	blocks := m.isWritten[at/blockBytes:]
	for n < length && blocks[n/blockBytes] == blocks[0] {
		n += blockBytes
	}
	if blocks[0] {
		return m.overlay, n
	}
	return m.base, n
}

func (m *image) WriteAt(data []byte, at int64) (int, error) {
	n, err := m.overlay.WriteAt(data, at)
	m.mu.Lock()
	defer m.mu.Unlock()
	for block := range int64(n / blockBytes) {
		m.isWritten[at/blockBytes+block] = true
	}
	return n, err
}

package generator

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"peregrine/internal/sysio"
)

const (
	relayLogBytes = 64 << 20
	// relayBufferBytes is the largest write of the relay.
	relayBufferBytes = 4 << 20
)

// relayLog is the cheapest way to make bytes durable: one direct, synchronous write over blocks
// that were written before, so that the file system has no metadata to update. The file is a ring,
// and nothing ever reads it.
type relayLog struct {
	file *os.File
	// buffer is aligned to a page. It begins with the part of the last page that is durable
	// already.
	buffer  []byte
	at      int64 // where buffer begins in the file
	isDirty bool
	err     error
}

// openRelayLog writes a new file in dir. The file is unlinked first, so it cannot outlive the
// process.
func openRelayLog(dir string) (*relayLog, error) {
	path := filepath.Join(dir, fmt.Sprintf(".peregrine-bench-relay-%d", os.Getpid()))
	file, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY|unix.O_DSYNC|openDirect, 0o600)
	if err != nil {
		return nil, fmt.Errorf("%w; --dir must be a writable directory on a file system with direct I/O", err)
	}
	l := &relayLog{file: file}
	l.buffer, err = unix.Mmap(-1, 0, relayBufferBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	err = errors.Join(err, os.Remove(path))
	for at := int64(0); at < relayLogBytes && err == nil; at += relayBufferBytes {
		_, err = file.WriteAt(l.buffer, at)
	}
	if err != nil {
		l.close()
		return nil, err
	}
	l.buffer = l.buffer[:0]
	return l, nil
}

func (l *relayLog) close() {
	_ = l.file.Close()
	_ = unix.Munmap(l.buffer[:cap(l.buffer)])
}

// append adds p to the next sync, which also reports any error.
func (l *relayLog) append(p []byte) {
	for len(p) > 0 && l.err == nil {
		n := min(len(p), cap(l.buffer)-len(l.buffer))
		l.buffer = append(l.buffer, p[:n]...)
		l.isDirty = true
		if p = p[n:]; len(p) > 0 {
			_ = l.sync()
		}
	}
}

func (l *relayLog) sync() error {
	if !l.isDirty || l.err != nil {
		return l.err
	}
	l.isDirty = false
	wholePages := len(l.buffer) &^ (sysio.PageSize - 1)
	pages := l.buffer[:(len(l.buffer)+sysio.PageSize-1)&^(sysio.PageSize-1)]
	if l.at+int64(len(pages)) > relayLogBytes {
		l.at = 0
	}
	_, l.err = l.file.WriteAt(pages, l.at)
	l.at += int64(wholePages)
	l.buffer = l.buffer[:copy(l.buffer, l.buffer[wholePages:])]
	return l.err
}

package backup

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"

	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/store/snapshot"
)

// partBytesMin is the size from which the generations share a state file.
const partBytesMin = 64 << 10

// snapshotReader reads the stream of a snapshot from the source of a transfer.
type snapshotReader struct {
	*transfer
	baseTime int64
	sequence int64
	unread   bytes.Reader
	isLast   bool
}

func (r *snapshotReader) Read(p []byte) (int, error) {
	for r.unread.Len() == 0 && !r.isLast {
		data, isLast, err := r.source.ReadSnapshot(r.ctx, r.baseTime, r.sequence)
		if err != nil {
			return 0, sourceError{err}
		}
		r.sequence++
		r.unread.Reset(data)
		r.isLast = isLast
		if len(data) == 0 && !isLast {
			loop.Sleep(r.ctx, pollInterval)
		}
		r.pace(r.ctx, len(data))
	}
	return r.unread.Read(p)
}

// partWriter implements snapshot.Parts. It names each part after its content.
type partWriter struct {
	*transfer
	names []string
	file  sysio.File // nil between two parts
	size  int64
	sum   hash.Hash
}

const unnamedPart = partPrefix + "new"

func (w *partWriter) Write(p []byte) (n int, err error) {
	if w.file == nil {
		w.file, err = w.FS.OpenFile(w.dir.file(unnamedPart), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, fileMode)
		if err != nil {
			return 0, err
		}
		w.size = 0
		w.sum = sha256.New()
	}
	n, err = w.file.WriteAt(p, w.size)
	w.size += int64(n)
	w.sum.Write(p[:n])
	return n, err
}

func (w *partWriter) EndPart() error {
	name := fmt.Sprintf("%s%x", partPrefix, w.sum.Sum(nil))
	w.names = append(w.names, name)
	if _, isListed := w.listed[name]; isListed && w.damaged[name] == nil {
		return w.close()
	}
	if err := cmp.Or(w.file.Sync(), w.close()); err != nil {
		return err
	}
	if err := w.FS.Rename(w.dir.file(unnamedPart), w.dir.file(name)); err != nil {
		return err
	}
	delete(w.damaged, name)
	_, err := w.dir.verifySnapshot(name)
	return err
}

func (w *partWriter) close() (err error) {
	if w.file != nil {
		err = w.file.Close()
	}
	w.file = nil
	return err
}

// copySnapshot writes and verifies the snapshot of g, and sets its parts and the end of its log.
func (t *transfer) copySnapshot(g *Generation) error {
	parts := &partWriter{transfer: t}
	defer parts.close()
	stream := &snapshotReader{transfer: t}
	if g.IsBase {
		stream.baseTime = g.Time.UnixMilli()
	}
	err := sysio.Replace(t.FS, t.dir.file(g.Snapshot), fileMode, func(file sysio.File) error {
		w := bufio.NewWriter(io.NewOffsetWriter(file, 0))
		_, err := snapshot.Split(stream, snapshot.ForBackup, w, partBytesMin, parts)
		return cmp.Or(err, w.Flush())
	})
	if err != nil {
		return err
	}
	m, err := t.dir.verifySnapshot(g.Snapshot)
	if err != nil {
		return err
	}
	if m.History != g.History {
		return t.failure("does not have the state of its master yet")
	}
	g.Parts = parts.names
	g.End = int64(m.End)
	return nil
}

func (d directory) verifySnapshot(name string) (m *snapshot.Manifest, _ error) {
	err := d.read(name, func(r io.Reader) (err error) {
		m, err = snapshot.Verify(bufio.NewReader(r), snapshot.ForBackup)
		return err
	})
	if errors.Is(err, snapshot.ErrCorrupt) {
		return nil, damaged(d.file(name), err)
	}
	return m, err
}

// installSnapshot passes the snapshot of g, with its parts, to a store.
func (d directory) installSnapshot(g Generation, later snapshot.Tombstones, target snapshot.Target) error {
	eachPart := func(add func(io.Reader) error) (err error) {
		for i := 0; i < len(g.Parts) && err == nil; i++ {
			err = d.read(g.Parts[i], func(r io.Reader) error { return add(bufio.NewReader(r)) })
		}
		return err
	}
	stream, w := io.Pipe()
	joined := make(chan struct{})
	go func() {
		defer close(joined)
		join := func(r io.Reader) error {
			return snapshot.Join(w, snapshot.ForBackup, bufio.NewReader(r), eachPart, later)
		}
		w.CloseWithError(d.read(g.Snapshot, join))
	}()
	err := target.Install(stream)
	stream.Close()
	<-joined
	return err
}

package objstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

const (
	// callsMax bounds the threads that a hanging file system can block.
	callsMax = 64
	// directBytesMin is the size from which an object bypasses the page cache.
	directBytesMin = 256 << 10
)

// dir keeps each object in a file. A listing includes the temporary file that a crash has left,
// under the name of its object plus ".tmp".
type dir struct {
	fs    sysio.FS
	root  string
	calls chan struct{}
	// putting has the names of the objects that are being written.
	putting sync.Map
	// landmark is the directory of the first object that was put; see checkMounted.
	landmark atomic.Pointer[string]
}

// NewDir returns a Store in a directory, which the first Put creates.
func NewDir(fsys sysio.FS, root string) Store {
	return &dir{fs: fsys, root: root, calls: make(chan struct{}, callsMax)}
}

// within runs do on another goroutine, because a system call cannot be interrupted.
func within[T any](ctx context.Context, d *dir, do func() (T, error)) (none T, _ error) {
	// Check the context first. The select below chooses at random if both cases are ready, and
	// could start a call although the context has already ended.
	if err := ctx.Err(); err != nil {
		return none, err
	}
	select {
	case d.calls <- struct{}{}:
	case <-ctx.Done():
		return none, ctx.Err()
	}

	// The goroutine keeps its slot in d.calls until do returns, even if the caller has given up.
	// done has a buffer, so that the goroutine can still end in that case. result is read only
	// after the goroutine has sent on done.
	var result T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = do()
		<-d.calls
		done <- err
	}()
	select {
	case err := <-done:
		return result, err
	case <-ctx.Done():
		return none, ctx.Err()
	}
}

func (d *dir) Put(ctx context.Context, name string, data []byte) error {
	_, err := within(ctx, d, func() (any, error) {
		// Refuse to write an object while an earlier Put of it, whose caller has given up, is still
		// running. Both would use the same temporary file. The earlier Put could truncate that file
		// just before the later Put renames it, which would publish an empty object.
		if _, running := d.putting.LoadOrStore(name, true); running {
			return nil, errors.New("an earlier write of the same file of tiered storage has not returned yet; check the file system")
		}
		defer d.putting.Delete(name)

		path := filepath.Join(d.root, name)
		if err := d.checkMounted(); err != nil {
			return nil, err
		}
		if err := base.MakeDir(d.fs, filepath.Dir(path)); err != nil {
			return nil, err
		}
		if err := d.write(path, data); err != nil {
			return nil, err
		}
		d.landmark.CompareAndSwap(nil, new(filepath.Dir(path)))
		return nil, d.checkMounted()
	})
	return err
}

// checkMounted fails if the objects that were put earlier are not there. While a volume is
// unmounted, its mount point may be writable. An object would then land below the mount, count as
// uploaded, and be hidden when the volume comes back.
func (d *dir) checkMounted() error {
	landmark := d.landmark.Load()
	if landmark == nil {
		return nil
	}
	if _, err := d.fs.Stat(*landmark); err != nil {
		return fmt.Errorf("the objects in %s are missing; mount its volume: %w", d.root, err)
	}
	return nil
}

func (d *dir) write(path string, data []byte) error {
	// Only the broker's user may read the objects, as for acl.json.
	const mode = 0o600
	return sysio.Replace(d.fs, path, mode, func(file sysio.File) error {
		// Whatever writeDirect has not written, which may be everything, goes through the page
		// cache. The sync in Replace covers both parts.
		n := d.writeDirect(file.Name(), data)
		_, err := file.WriteAt(data[n:], int64(n))
		return err
	})
}

// writeDirect writes the whole pages of a large object past the page cache, where they would cost a
// copy and displace the log. It returns their size, or 0 if the file system or the alignment of
// data does not allow that.
func (d *dir) writeDirect(path string, data []byte) int {
	n := len(data) - len(data)%sysio.PageSize
	if n < directBytesMin {
		return 0
	}
	file, err := d.fs.OpenFile(path, os.O_RDWR|directFlag, 0)
	if err != nil {
		return 0
	}
	if _, err := file.WriteAt(data[:n], 0); errors.Join(err, file.Close()) != nil {
		return 0
	}
	return n
}

func (d *dir) Get(ctx context.Context, name string, offset, n int64) ([]byte, error) {
	return within(ctx, d, func() ([]byte, error) {
		file, err := d.fs.OpenFile(filepath.Join(d.root, name), os.O_RDONLY, 0)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		size, err := file.Size()
		if err != nil {
			return nil, err
		}

		// n is only an upper bound, and for a document a very large one.
		b := make([]byte, max(0, min(n, size-offset)))
		got, err := file.ReadAt(b, offset)
		if err == io.EOF {
			err = nil
		}
		return b[:got], err
	})
}

// List reads only the names. On a network file system each stat can be a round trip, and a tier has
// so many files that a stat of each would outlast the caller's timeout.
func (d *dir) List(ctx context.Context, kind, after string) ([]Object, bool, error) {
	objects, err := within(ctx, d, func() (objects []Object, err error) {
		path := filepath.Join(d.root, kind)
		files, err := d.fs.ReadDirNames(path)
		for _, file := range files {
			if name := kind + "/" + file; name > after {
				objects = append(objects, Object{name, func(ctx context.Context) (time.Time, error) { return d.modified(ctx, name) }})
			}
		}
		if len(objects) > 0 {
			// A writer may have been killed between its rename and the sync of the directory. Sync
			// it now, so that no object in this listing can vanish in a power cut.
			_ = d.fs.SyncDir(path) // fails on a read-only mount
		}
		return objects, sysio.IgnoreMissing(err)
	})
	return objects, false, err
}

func (d *dir) modified(ctx context.Context, name string) (time.Time, error) {
	info, err := within(ctx, d, func() (sysio.Info, error) { return d.fs.Stat(filepath.Join(d.root, name)) })
	return info.ModTime, err
}

func (d *dir) Delete(ctx context.Context, name string) error {
	_, err := within(ctx, d, func() (any, error) { return nil, d.fs.Remove(filepath.Join(d.root, name)) })
	if errors.Is(err, fs.ErrNotExist) {
		// As in S3, a deletion can be repeated.
		return nil
	}
	return err
}

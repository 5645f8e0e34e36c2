package broker_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/wire"
)

// The index directory is really read-only: by a mount for root, by permissions otherwise. Messages
// flow, there is one attempt and one error, no stray files remain, and the next start completes the
// index.
func TestReadOnlyIndexDirectory(t *testing.T) {
	dir := t.TempDir()
	index := filepath.Join(dir, "index")
	if err := os.Mkdir(index, 0o555); err != nil {
		t.Fatal(err)
	}
	lift := func() error { return os.Chmod(index, 0o755) }
	if os.Getuid() == 0 {
		if err := syscall.Mount("peregrine-test", index, "tmpfs", syscall.MS_RDONLY, "size=4m"); err != nil { // root in a container
			x := faultfs.New()
			t.Logf("cannot mount (%v); simulating EROFS", err)
			heal := x.Inject(faultfs.Fault{Op: faultfs.OpMkdir | faultfs.OpOpen, Path: "2*", Err: syscall.EROFS})
			readOnlyIndex(t, x, "store", func() error { heal(); return nil })
			return
		}
		unmount := func() error { return syscall.Unmount(index, syscall.MNT_DETACH) }
		t.Cleanup(func() { _ = unmount() }) // in case the test ends early
		lift = func() error { return errors.Join(unmount(), os.Chmod(index, 0o755)) }
	}
	readOnlyIndex(t, sysio.OS{}, dir, lift)
}

func readOnlyIndex(t *testing.T, fsys sysio.FS, dir string, lift func() error) {
	const messages = 5000
	b := Start(t, OnDiskAt(fsys, dir), With(AsyncFlush, SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	for i := range messages {
		c.MustSend(SendHeader("T", 0, keyProperties(fmt.Sprint("k", i))), []byte("x"))
	}
	c.Drain("T", 0, 0, messages)
	for deadline := time.Now().Add(WaitMax); !b.Stats().Indexer.Paused; runtime.Gosched() {
		if time.Now().After(deadline) {
			t.Fatal("no alarm")
		}
	}
	s := b.Stats()
	if s.Indexer.LagBytes == 0 || s.Indexer.NewFiles != 0 || s.Index.Files != 0 {
		t.Errorf("%+v %+v", s.Indexer, s.Index)
	}
	if took := time.Since(b.Began); s.Indexer.Pauses > 1+int64(took/store.IndexRetryInterval) {
		t.Errorf("%d attempts in %v", s.Indexer.Pauses, took)
	}
	if n := strings.Count(b.Log.String(), "indexing paused"); n != 1 {
		t.Errorf("%d alarms:\n%s", n, b.Log.String())
	}
	if _, onDisk := fsys.(sysio.OS); onDisk {
		used := int64(0)
		err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
			if err != nil {
				return err
			}
			if filepath.Base(filepath.Dir(path)) == "index" {
				t.Errorf("unexpected file %s", path)
			}
			if info, err := e.Info(); err == nil && !e.IsDir() {
				used += info.Sys().(*syscall.Stat_t).Blocks * 512
			}
			return nil
		})
		// 1 MB of messages, at most 64 MiB preallocated, and a queue file.
		if err != nil || used > 80<<20 {
			t.Errorf("%d bytes on the disk, %v", used, err)
		}
	}
	b.Shutdown()
	if err := lift(); err != nil {
		t.Fatal(err)
	}
	b = Start(t, OnDiskAt(fsys, dir), With(SmallFiles))
	awaitIndex(b)
	c = Dial(t, b.Addr, wire.EncodingBinary)
	for _, key := range []string{"k0", fmt.Sprint("k", messages-1)} {
		if code, got := queryKey(c, "T", key, false); code != wire.ResponseSuccess || len(got) != 1 {
			t.Errorf("%s: %d %v", key, code, got)
		}
	}
}

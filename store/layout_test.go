package store

import (
	"bufio"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// filled makes a small closed store.
func filled(t testing.TB, root string) base.Settings {
	t.Helper()
	set := storetest.Settings(root)
	s := openTest(t, sysio.OS{}, set)
	for s.Wrote() < 2*storetest.SegmentBytes {
		send(t, s, s.Queue("T", 0), strings.Repeat("x", 1000))
	}
	mustDispatch(t, s, 0)
	closeTest(t, s, true)
	return set
}

func put(path string, size int) error {
	return errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, make([]byte, size), 0o644))
}

// An unusable directory is refused with a one-line error and left unchanged.
func TestForeignDirectoriesAreRefusedUntouched(t *testing.T) {
	t.Parallel()
	type change func(root string, set *base.Settings) error
	for name, c := range map[string]struct {
		corrupt  change
		wantText []string
	}{
		"stale dledger": {func(r string, s *base.Settings) error {
			s.DLedgerDirs = []string{r + "/dledger-n0/data"}
			return put(r+"/dledger-n0/data/00000000000000000000", 10)
		}, []string{"dledger-n0", "has the same name"}},
		"rocksdb queues": {func(r string, _ *base.Settings) error { return put(r+"/consumequeue_rocksdb/000004.log", 10) },
			[]string{"RocksDB"}},
		"rocksdb in place": {func(r string, _ *base.Settings) error { return put(r+"/consumequeue/000004.sst", 10) },
			[]string{"RocksDB"}},
		"pops in rocksdb": {func(r string, _ *base.Settings) error { return put(r+"/kvStore/000004.log", 10) },
			[]string{"popConsumerKVServiceEnable", "move this directory away"}},
		"tiered": {func(r string, _ *base.Settings) error { return put(r+"/tieredstore/h_c/b/T/0/COMMIT_LOG/0", 10) },
			[]string{"tiered"}},
		"tiered elsewhere": {func(r string, _ *base.Settings) error { return put(r+"/config/tieredStoreMetadata.json", 10) },
			[]string{"tiered", "move this file away"}},
		"topics in rocksdb": {func(r string, _ *base.Settings) error { return put(r+"/config/topics/000012.sst", 10) },
			[]string{"config/topics", "RocksDB", "rocksDBConfigToJson"}},
		"groups in rocksdb": {func(r string, _ *base.Settings) error { return put(r+"/config/subscriptionGroups/000004.log", 10) },
			[]string{"config/subscriptionGroups"}},
		"tables in rocksdb": {func(r string, _ *base.Settings) error { return put(r+"/config/metadata/000004.log", 10) },
			[]string{"config/metadata"}},
		"tables of v2": {func(r string, _ *base.Settings) error { return put(r+"/config/rdb/000004.log", 10) },
			[]string{"config/rdb", "restore it"}},
		"short first file": {func(r string, s *base.Settings) error { return os.Truncate(s.LogDir+"/"+format.FileName(0), 4096) },
			[]string{format.FileName(0), "4096", "65536"}},
		"long last file": {func(r string, s *base.Settings) error {
			return os.Truncate(s.LogDir+"/"+format.FileName(2*storetest.SegmentBytes), 2*storetest.SegmentBytes)
		}, []string{format.FileName(2 * storetest.SegmentBytes), "131072", "65536"}},
		"other size": {func(r string, s *base.Settings) error { s.SegmentBytes *= 2; return nil },
			[]string{format.FileName(0), "65536", "131072", "mappedFileSizeCommitLog=65536"}},
		"gap": {func(r string, s *base.Settings) error {
			return os.Remove(s.LogDir + "/" + format.FileName(storetest.SegmentBytes))
		}, []string{format.FileName(storetest.SegmentBytes), "missing"}},
		"swapped": {func(r string, s *base.Settings) error {
			a, b, c := s.LogDir+"/"+format.FileName(0), s.LogDir+"/"+format.FileName(storetest.SegmentBytes), r+"/aside"
			return errors.Join(os.Rename(a, c), os.Rename(b, a), os.Rename(c, b))
		}, []string{format.FileName(0), "position 65536", "in file " + format.FileName(storetest.SegmentBytes), "swapped or renamed"}},
		"copied over": {func(r string, s *base.Settings) error {
			return errors.Join(os.Remove(s.LogDir+"/"+format.FileName(storetest.SegmentBytes)),
				os.Link(s.LogDir+"/"+format.FileName(0), s.LogDir+"/"+format.FileName(storetest.SegmentBytes)))
		}, []string{format.FileName(storetest.SegmentBytes), "position 0", "in file " + format.FileName(0), "from a backup"}},
		"odd start": {func(r string, s *base.Settings) error {
			return put(s.LogDir+"/"+format.FileName(3*storetest.SegmentBytes+1), storetest.SegmentBytes)
		}, []string{"multiple"}},
		"log is a file": {func(r string, s *base.Settings) error { return errors.Join(os.RemoveAll(s.LogDir), put(s.LogDir, 3)) },
			[]string{"commitlog", "not a directory", "move the file"}},
		"queues are a file": {func(r string, s *base.Settings) error {
			return errors.Join(os.RemoveAll(s.QueueDir), put(s.QueueDir, 3))
		}, []string{"consumequeue", "not a directory"}},
		"empty first file": {func(r string, s *base.Settings) error { return os.Truncate(s.LogDir+"/"+format.FileName(0), 0) },
			[]string{format.FileName(0), "0 bytes", "65536", "dump --repair --fill --yes"}},
		"empty middle file": {func(r string, s *base.Settings) error {
			return os.Truncate(s.LogDir+"/"+format.FileName(storetest.SegmentBytes), 0)
		}, []string{format.FileName(storetest.SegmentBytes), "0 bytes", "65536"}},
		"short middle file": {func(r string, s *base.Settings) error {
			return os.Truncate(s.LogDir+"/"+format.FileName(storetest.SegmentBytes), 500)
		},
			[]string{format.FileName(storetest.SegmentBytes), "500 bytes", "dump --repair --fill --yes",
				"move it and all older files away"}},
		"short middle file after a crash": {func(r string, s *base.Settings) error {
			return errors.Join(put(r+"/abort", 0), os.Truncate(s.LogDir+"/"+format.FileName(storetest.SegmentBytes), 500))
		}, []string{format.FileName(storetest.SegmentBytes), "500 bytes"}},
		"queue is a file": {func(r string, s *base.Settings) error {
			return errors.Join(os.RemoveAll(s.QueueDir+"/T/0"), put(s.QueueDir+"/T/0", 0))
		}, []string{"consumequeue/T/0", "not a directory; move the file away and the queue", "rebuilt from the log"}},
		"topic is a file": {func(r string, s *base.Settings) error {
			return errors.Join(os.RemoveAll(s.QueueDir+"/T"), put(s.QueueDir+"/T", 0))
		}, []string{"consumequeue/T", "not a directory; move the file away and the topic", "rebuilt from the log"}},
		"ext queue is a file": {func(r string, s *base.Settings) error { return put(s.ExtDir+"/T/0", 0) },
			[]string{"consumequeue_ext/T/0", "not a directory; move the file away and the queue"}},
		"ext topic is a file": {func(r string, s *base.Settings) error { return put(s.ExtDir+"/T", 0) },
			[]string{"consumequeue_ext/T", "not a directory; move the file away and the topic"}},
		"topics directory": {func(r string, _ *base.Settings) error { return os.MkdirAll(r+"/config/topics.json", 0o755) },
			[]string{"config/topics.json", "expected a file", "move it away"}},
		"offsets backup directory": {func(r string, _ *base.Settings) error {
			return os.MkdirAll(r+"/config/consumerOffset.json.bak", 0o755)
		}, []string{"config/consumerOffset.json.bak", "expected a file"}},
		"config is a file": {func(r string, _ *base.Settings) error { return put(r+"/config", 3) }, []string{"config", "not a directory"}},
		"lock directory": {func(r string, _ *base.Settings) error {
			return errors.Join(os.RemoveAll(r+"/lock"), os.Mkdir(r+"/lock", 0o755))
		}, []string{"lock", "expected a file", "move it away"}},
		"checkpoint directory": {func(r string, s *base.Settings) error {
			return errors.Join(os.Remove(r+"/checkpoint"), os.Mkdir(r+"/checkpoint", 0o755))
		}, []string{"checkpoint", "expected a file", "move it away", "checkpoint is rebuilt from the log"}},
		"state directory": {func(r string, s *base.Settings) error {
			return errors.Join(os.Remove(r+"/peregrine.state"), os.Mkdir(r+"/peregrine.state", 0o755))
		}, []string{"peregrine.state", "expected a file"}},
		"abort directory": {func(r string, s *base.Settings) error { return os.Mkdir(r+"/abort", 0o755) },
			[]string{"abort", "expected a file"}},
		"log file directory": {func(r string, s *base.Settings) error {
			return os.Mkdir(filepath.Join(s.LogDir, format.FileName(3*storetest.SegmentBytes)), 0o755)
		}, []string{format.FileName(3 * storetest.SegmentBytes), "expected a data file"}},
		"smaller queue files": {func(r string, s *base.Settings) error { s.QueueFileBytes = 8000; return nil },
			[]string{"4000", "8000", "mappedFileSizeConsumeQueue=4000"}},
		"smaller ext file": {func(r string, s *base.Settings) error {
			s.ExtWrite, s.ExtFileBytes = true, 4096
			return errors.Join(put(s.ExtDir+"/T/0/"+format.FileName(0), 1024), put(s.ExtDir+"/T/1/"+format.FileName(0), 1024))
		}, []string{"1024", "4096", "mappedFileSizeConsumeQueueExt=1024"}},
		"larger queue file": {func(r string, s *base.Settings) error { s.QueueFileBytes = 2000; return nil },
			[]string{"4000", "2000", "created with mappedFileSizeConsumeQueue=4000"}},
		"two smaller queue files": {func(r string, s *base.Settings) error {
			s.QueueFileBytes = 6000
			return put(filepath.Join(s.QueueDir, "T", "1", format.FileName(0)), storetest.QueueFileBytes)
		}, []string{"4000", "6000", "created with mappedFileSizeConsumeQueue=4000"}},
		"other queue names": {func(r string, s *base.Settings) error {
			s.QueueFileBytes = 6000
			return put(filepath.Join(s.QueueDir, "T", "0", format.FileName(storetest.QueueFileBytes)), storetest.QueueFileBytes)
		}, []string{"4000", "6000", "created with mappedFileSizeConsumeQueue=4000"}},
		"odd queue file": {func(r string, s *base.Settings) error {
			return put(filepath.Join(s.QueueDir, "T", "0", format.FileName(storetest.QueueFileBytes+20)), storetest.QueueFileBytes)
		}, []string{format.FileName(storetest.QueueFileBytes + 20), "not a multiple of mappedFileSizeConsumeQueue=4000",
			"move the file away"}},
		"light queues": {func(r string, s *base.Settings) error {
			return errors.Join(put(r+"/lock", 4), put(s.QueueDir+"/%LMQ%a/0/"+format.FileName(0), storetest.QueueFileBytes))
		}, []string{"enableLmq"}},
	} {
		t.Run(name, func(t *testing.T) {
			for _, locked := range testutil.Rounds([]bool{false}, []bool{true, false}) {
				root := t.TempDir()
				set := filled(t, root)
				if !locked {
					if err := os.Remove(filepath.Join(root, datadir.LockName)); err != nil {
						t.Fatal(err)
					}
				}
				if err := c.corrupt(root, &set); err != nil {
					t.Fatal(err)
				}
				before := dirContents(t, root)
				s, err := open(sysio.OS{}, set, quietLogger(), nowMillis, nil)
				if err == nil {
					s.Close(false)
					t.Fatal("it was opened")
				}
				if !errors.Is(err, ErrRefused) {
					t.Errorf("refused with %v", err)
				}
				for _, part := range c.wantText {
					if !strings.Contains(err.Error(), part) {
						t.Errorf("%q does not contain %q", err, part)
					}
				}
				if strings.Contains(err.Error(), "\n") {
					t.Errorf("more than one line: %q", err)
				}
				if after := dirContents(t, root); !maps.Equal(before, after) {
					t.Errorf("files changed: before %d, after %d: %v", len(before), len(after), slices.Sorted(maps.Keys(after)))
				}
			}
		})
	}
}

func TestForeignNamesAreIgnoredWithAWarning(t *testing.T) {
	root := t.TempDir()
	set := filled(t, root)
	for _, name := range []string{"core.123", "x", ".lock.swp"} {
		if err := put(filepath.Join(set.LogDir, name), 5); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Mkdir(filepath.Join(set.LogDir, "lost+found"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(filepath.Join(set.LogDir, format.FileName(2*storetest.SegmentBytes)), storetest.SegmentBytes/2); err != nil {
		t.Fatal(err) // half a segment at the end is a torn end
	}
	s := openTest(t, sysio.OS{}, set)
	defer s.Close(false)
	w := strings.Join(s.Recovery().Warnings, "\n")
	for _, part := range []string{"core.123", ".lock.swp", "lost+found is an unexpected directory",
		format.FileName(2 * storetest.SegmentBytes)} {
		if !strings.Contains(w, part) {
			t.Errorf("%q is not in the warnings: %s", part, w)
		}
	}
	send(t, s, s.Queue("T", 0), "goes on")
}

// Apache RocketMQ would refuse to start with any of these files.
func TestTemporaryFilesAreRemoved(t *testing.T) {
	set := filled(t, t.TempDir())
	queueFile := filepath.Join(set.QueueDir, "T", "0", format.FileName(0))
	removed := map[string]bool{
		filepath.Join(set.LogDir, format.ProbeName):                    true,
		filepath.Join(set.LogDir, format.FileName(0)+sysio.TempSuffix): true,
		queueFile + format.ConvertingSuffix:                            true,
		filepath.Join(set.LogDir, "notes.tmp"):                         false,
		queueFile + ".bak":                                             false,
	}
	for path := range removed {
		if err := put(path, 5); err != nil {
			t.Fatal(err)
		}
	}
	closeTest(t, openTest(t, sysio.OS{}, set), true)
	for path, want := range removed {
		if _, err := os.Stat(path); os.IsNotExist(err) != want {
			t.Errorf("%s: %v", path, err)
		}
	}
}

// A single record with another file's offset is skipped as corrupt.
func TestCorruptOffsetIsNotASwappedFile(t *testing.T) {
	root := t.TempDir()
	set := filled(t, root)
	path := filepath.Join(set.LogDir, format.FileName(storetest.SegmentBytes))
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	b[30] ^= 0x10 // 2^44 more
	if err := errors.Join(os.WriteFile(path, b, 0o644), os.Remove(filepath.Join(root, datadir.StateName))); err != nil {
		t.Fatal(err)
	}
	s := openTest(t, sysio.OS{}, set)
	defer s.Close(false)
	if r := s.Recovery(); r.CorruptCount != 1 || r.Corrupt[0].Phy != storetest.SegmentBytes || r.End <= 2*storetest.SegmentBytes {
		t.Errorf("corrupt %v, the log ends at %d", r.Corrupt, r.End)
	}
}

// A second Open fails immediately, identifies the holder and does not disturb it. Files left by a
// dead process do not block.
func TestSecondProcessIsRefused(t *testing.T) {
	if root := os.Getenv("PEREGRINE_TEST_HOLD_STORE"); root != "" {
		s := openTest(t, sysio.OS{}, storetest.Settings(root))
		fmt.Println("held")
		_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
		send(t, s, s.Queue("T", 0), "still fine")
		s.Close(false)
		return
	}
	root := t.TempDir()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	child := exec.Command(self, "-test.run=^TestSecondProcessIsRefused$")
	child.Env = append(os.Environ(), "PEREGRINE_TEST_HOLD_STORE="+root)
	in, _ := child.StdinPipe()
	out, _ := child.StdoutPipe()
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewReader(out)
	if line, err := lines.ReadString('\n'); err != nil || line != "held\n" {
		t.Fatalf("child: %q, %v", line, err)
	}
	// The child keeps the lock until this has returned, so an open that waited would never end.
	_, err = open(sysio.OS{}, storetest.Settings(root), quietLogger(), nowMillis, nil)
	var locked *LockedError
	if !errors.As(err, &locked) || !errors.Is(err, ErrLocked) || locked.PID != child.Process.Pid || !strings.Contains(err.Error(), root) {
		t.Errorf("second open: %v (holder %d)", err, child.Process.Pid)
	}
	_, _ = in.Write([]byte("\n"))
	if rest, _ := lines.ReadString(0); !strings.Contains(rest, "PASS") {
		t.Errorf("child: %s", rest)
	}
	if err := child.Wait(); err != nil {
		t.Errorf("child: %v", err)
	}
	s := openTest(t, sysio.OS{}, storetest.Settings(root)) // abort and lock are left over
	if s.Recovery().Clean {
		t.Error("taken for a clean shutdown")
	}
	closeTest(t, s, true)
}

func TestUnknownLockHolder(t *testing.T) {
	root := t.TempDir()
	s := openTest(t, sysio.OS{}, storetest.Settings(root))
	defer s.Close(false)
	if err := os.WriteFile(filepath.Join(root, datadir.AbortName), []byte("999999999"), 0o644); err != nil {
		t.Fatal(err)
	}
	_, err := open(sysio.OS{}, storetest.Settings(root), quietLogger(), nowMillis, nil)
	if !errors.Is(err, ErrLocked) || !strings.Contains(err.Error(), "unknown process") {
		t.Errorf("%v", err)
	}
}

// With default file sizes, opening an empty store and the first append are fast.
func TestEmptyStoreOpensQuickly(t *testing.T) {
	best, bestSend := time.Hour, time.Hour
	for range 3 {
		root := filepath.Join(t.TempDir(), "new")
		began := time.Now()
		s := openTest(t, sysio.OS{},
			storetest.Settings(root, func(s *base.Settings) { s.SegmentBytes, s.QueueFileBytes = 1<<30, 6_000_000 }))
		best = min(best, time.Since(began))
		began = time.Now()
		send(t, s, s.Queue("T", 0), "x")
		bestSend = min(bestSend, time.Since(began))
		s.abandon()
	}
	t.Logf("open %v, first append %v", best, bestSend)
	if best > 250*time.Millisecond {
		t.Errorf("opening an empty store took %v", best)
	}
}

// Empty RocksDB directories are ignored. Unreadable data may hold timers, and is refused.
func TestRocksDirsWithoutData(t *testing.T) {
	root := t.TempDir()
	set := filled(t, root)
	for _, name := range []string{"rocksdbstore", "kvStore", "config/topics"} {
		for file, size := range map[string]int{"000004.log": 0, "CURRENT": 16, "IDENTITY": 36, "LOG": 20_000, "MANIFEST-000005": 170,
			"OPTIONS-000009": 16_014} {
			if err := put(filepath.Join(root, name, file), size); err != nil {
				t.Fatal(err)
			}
		}
	}
	s := openTest(t, sysio.OS{}, set)
	if len(s.Recovery().Warnings) > 0 {
		t.Errorf("%v", s.Recovery().Warnings)
	}
	closeTest(t, s, true)
	if err := put(filepath.Join(root, "rocksdbstore", "000004.log"), 100); err != nil {
		t.Fatal(err)
	}
	if _, err := open(sysio.OS{}, set, quietLogger(), nowMillis, nil); err == nil || !strings.Contains(err.Error(), "rocksdbstore") {
		t.Errorf("opening the store: %v", err)
	}
}

// A missing or short checkpoint causes a warning and is rebuilt.
func TestLostCheckpointIsLogged(t *testing.T) {
	for name, corrupt := range map[string]func(path string) error{
		"is missing":          os.Remove,
		"has 0 bytes of 4096": func(path string) error { return os.Truncate(path, 0) },
	} {
		set := filled(t, t.TempDir())
		path := filepath.Join(set.Root, format.CheckpointName)
		if err := corrupt(path); err != nil {
			t.Fatal(err)
		}
		s := openTest(t, sysio.OS{}, set)
		if w := strings.Join(s.Recovery().Warnings, "\n"); !strings.Contains(w, path+" "+name) {
			t.Errorf("no warning with %s: %q", name, w)
		}
		closeTest(t, s, true)
		s = openTest(t, sysio.OS{}, set)
		if w := s.Recovery().Warnings; len(w) > 0 {
			t.Errorf("the start after that says %q", w)
		}
		closeTest(t, s, true)
	}
}

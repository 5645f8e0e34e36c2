package store

import (
	"bytes"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// corruptTombstones changes one digit in a tombstone file, leaving it parsable.
func corruptTombstones(t *testing.T, fsys sysio.FS, set base.Settings, name string) {
	t.Helper()
	path := filepath.Join(set.Root, name)
	data, err := sysio.ReadFile(fsys, path)
	if err != nil {
		t.Fatal(err)
	}
	data[bytes.IndexByte(data, '\n')+1] ^= 1
	if err := sysio.AtomicWriteFile(fsys, path, data, false); err != nil {
		t.Fatal(err)
	}
}

// A corrupt or missing tombstone file neither prevents a start nor resurrects messages. It is
// logged and kept, and both copies are restored.
func TestCorruptTombstones(t *testing.T) {
	path := func(name string) string { return filepath.Join(memoryRoot, name) }
	for name, corrupt := range map[string]func(t *testing.T, fsys sysio.FS, set base.Settings){
		"a digit": func(t *testing.T, fsys sysio.FS, set base.Settings) {
			corruptTombstones(t, fsys, set, datadir.TombstonesName)
		},
		"nonsense": func(t *testing.T, fsys sysio.FS, _ base.Settings) {
			putText(t, fsys, path(datadir.TombstonesName), "12 T\nnonsense\n")
		},
		"cut between lines": func(t *testing.T, fsys sysio.FS, _ base.Settings) {
			whole, err := sysio.ReadFile(fsys, path(datadir.TombstonesName))
			if err != nil {
				t.Fatal(err)
			}
			putText(t, fsys, path(datadir.TombstonesName), string(whole[:bytes.IndexByte(whole, '\n')+1]))
		},
		"empty": func(t *testing.T, fsys sysio.FS, _ base.Settings) { putText(t, fsys, path(datadir.TombstonesName), "") },
		"missing": func(t *testing.T, fsys sysio.FS, _ base.Settings) {
			if err := fsys.Remove(path(datadir.TombstonesName)); err != nil {
				t.Fatal(err)
			}
		},
	} {
		for _, killed := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", killed ", killed), func(t *testing.T) {
				fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
				s := openTest(t, fsys, set)
				sendAll(t, s, "Again", "old", 9, true)
				sendAll(t, s, "Away", "old", 9, true)
				sendAll(t, s, "Stays", "stays", 3, true)
				sendAll(t, s, "Unborn", "old", 9, true)
				for _, topic := range []string{"Again", "Away", "Unborn"} {
					if err := s.DeleteTopic(topic); err != nil {
						t.Fatal(err)
					}
				}
				sendAll(t, s, "Again", "new", 2, true)
				whole, err := sysio.ReadFile(fsys, path(datadir.TombstonesName))
				if err != nil {
					t.Fatal(err)
				}
				end := func() {
					if !killed {
						closeTest(t, s, true)
						return
					}
					next := fsys.Kill()
					s.abandon()
					fsys = next
				}
				end()
				corrupt(t, fsys, set)
				corrupted, corruptedErr := sysio.ReadFile(fsys, path(datadir.TombstonesName))

				var log bytes.Buffer
				for round := range 3 {
					if s, err = open(fsys, set, slog.New(slog.NewTextHandler(&log, nil)), nowMillis, nil); err != nil {
						t.Fatal(err)
					}
					if got := strings.Count(log.String(), "; using "); got != 1 ||
						!strings.Contains(log.String(), path(datadir.TombstonesName)) {
						t.Errorf("round %d: %d lines name the file: %s", round, got, log.String())
					}
					mustDispatch(t, s, 0)
					expectBodies(t, s, "Stays", "stays0", "stays1", "stays2")
					expectBodies(t, s, "Again", "new0", "new1")
					expectBodies(t, s, "Away")
					expectBodies(t, s, "Unborn")
					for _, name := range []string{datadir.TombstonesName, datadir.TombstonesBackupName} {
						if data, err := sysio.ReadFile(fsys, path(name)); err != nil || !bytes.Equal(data, whole) {
							t.Errorf("round %d: %s is %q, %v; want %q", round, name, data, err, whole)
						}
					}
					if kept, err := sysio.ReadFile(fsys, path(datadir.TombstonesName+datadir.CorruptSuffix)); corruptedErr == nil &&
						(err != nil || !bytes.Equal(kept, corrupted)) {
						t.Errorf("round %d: kept %q, %v; want %q", round, kept, err, corrupted)
					}
					end()
				}
			})
		}
	}
}

// If that recovery fails, the next one still does a full scan.
func TestCorruptTombstonesAndFailedStart(t *testing.T) {
	for _, messageKey := range []string{datadir.TombstonesName + "*", datadir.StateName + "*", datadir.TombstonesBackupName + "*"} {
		t.Run(messageKey, func(t *testing.T) {
			fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
			s := openTest(t, fsys, set)
			sendAll(t, s, "Stays", "stays", 2, true)
			sendAll(t, s, "Away", "old", 3, true)
			if err := s.DeleteTopic("Away"); err != nil {
				t.Fatal(err)
			}
			closeTest(t, s, true)
			corruptTombstones(t, fsys, set, datadir.TombstonesName)
			corruptTombstones(t, fsys, set, datadir.TombstonesBackupName)
			heal := fsys.Inject(faultfs.Fault{Op: faultfs.OpRename | faultfs.OpWrite, Path: messageKey})
			if s, err := open(fsys, set, quietLogger(), nowMillis, nil); err == nil {
				s.abandon()
			}
			heal()
			next := fsys.Kill()
			s = openTest(t, next, set)
			if got := s.Recovery().TopicsWithoutDir; len(got) != 1 || got[0] != "Away" {
				t.Errorf("topics without a directory: %v", got)
			}
			s.abandon()
		})
	}
}

func putText(t *testing.T, fsys sysio.FS, path, text string) {
	t.Helper()
	if err := sysio.AtomicWriteFile(fsys, path, []byte(text), false); err != nil {
		t.Fatal(err)
	}
}

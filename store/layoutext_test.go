package store

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// Missing ext files are logged once per start, with the queue and the number of affected units.
func TestLostExtFilesAreLogged(t *testing.T) {
	const wantText = "consumequeue_ext files are missing"
	for name, lose := range map[string]func(dir string) error{
		"none":      func(string) error { return nil },
		"all":       func(dir string) error { return os.RemoveAll(filepath.Dir(filepath.Dir(dir))) },
		"the first": func(dir string) error { return os.Remove(filepath.Join(dir, format.FileName(0))) },
		"the last": func(dir string) error {
			files, err := os.ReadDir(dir)
			return errors.Join(err, os.Remove(filepath.Join(dir, files[len(files)-1].Name())))
		},
	} {
		t.Run(name, func(t *testing.T) {
			root := unpack(t, "ext-5.5.0", t.TempDir())
			set := storetest.Settings(root, asTheFixture)
			s := openTest(t, sysio.OS{}, set)
			mustDispatch(t, s, s.Recovery().RedispatchFrom)
			closeTest(t, s, true)
			if err := lose(filepath.Join(set.ExtDir, "ExtTopic", "0")); err != nil {
				t.Fatal(err)
			}
			for range 2 { // after the first start the directory is known
				var lines testutil.Log
				s := openLogged(t, sysio.OS{}, set, &lines)
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				want := 0
				for _, u := range unitsOf(t, s.Queue("ExtTopic", 0)) {
					if u.Tags.IsExtAddress() {
						want = 1
					}
				}
				if got := strings.Count(lines.String(), wantText); got != want ||
					got > 0 && !strings.Contains(lines.String(), "topic=ExtTopic queue=0 units=") {
					t.Errorf("%d lines, want %d:\n%s", got, want, lines.String())
				}
				if (want == 1) != (name != "none") {
					t.Errorf("case %s: %d queues point to missing ext files", name, want)
				}
				closeTest(t, s, true)
			}
		})
	}
}

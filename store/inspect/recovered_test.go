package inspect

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/dispatch"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/internal/base"
)

// recoverStore starts the store on a directory, lets it dispatch and index, and stops it.
func recoverStore(t *testing.T, fsys sysio.FS, root string, lines io.Writer) error {
	t.Helper()
	cfg, _, err := config.Load([]string{"storePathRootDir=" + root, "mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000",
		"maxHashSlotNum=200", "maxIndexNum=1000",
		"fileReservedTime=876000"}, func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	s, err := store.Open(store.Options{FS: fsys, Config: cfg, Logger: slog.New(slog.NewTextHandler(lines, nil))})
	if err != nil {
		return err
	}
	d := dispatch.New(dispatch.Options{Store: s, Shards: 2, ScheduleTags: dispatch.DelayLevels{1000}.TagsCode})
	index := dispatch.NewIndexer(d, s.Index(), dispatch.IndexerOptions{FlushInterval: time.Second, RetryInterval: time.Second})
	d.Start(s.Recovery().RedispatchFrom)
	index.Start()
	until := time.Now().Add(30 * time.Second)
	if !d.Stop(until) || !index.Stop(until) {
		t.Error("not everything was dispatched")
	}
	return s.Close(true)
}

// startLine returns the log attributes that recovery must print for f, or "" if f is not about log
// corruption.
func startLine(f *Finding) string {
	if f.Kind != KindRecord && f.Kind != KindLogCorrupt {
		return ""
	}
	line := fmt.Sprintf("file=%s at=%d ", filepath.Base(f.File), f.At)
	if f.Queue != nil {
		line += fmt.Sprintf("topic=%s queue=%d offset=%d ", f.Topic, *f.Queue, *f.Offset)
	}
	return line
}

// A recovered directory verifies, except for corrupt records, which recovery and verification must
// describe alike.
func TestRecoveredDirectoriesVerify(t *testing.T) {
	passed := map[string]string{
		"a unit of other tags":      "recovery trusts well-formed units after a clean shutdown",
		"a unit too many":           "the same",
		"a lost file in the middle": "the directory is refused",
		"a foreign file":            "it is left alone",
	}
	whole := fixture(t, "clean-5.5.0")
	for i, c := range corruptions() {
		if passed[c.name] != "" {
			continue
		}
		m := whole.clone()
		c.do(m)
		if i%2 == 1 {
			m.files["abort"] = []byte("1")
		}
		fsys, root := faultfs.New(), "/store"
		for name, b := range m.files {
			path := filepath.Join(root, name)
			testutil.Must(t, fsys.MkdirAll(filepath.Dir(path), 0o755))
			testutil.Must(t, base.WriteSynced(fsys, path, string(b)))
		}
		before, _ := verify(t, m.open(t))
		var lines testutil.Log
		testutil.Must(t, recoverStore(t, fsys, root, &lines))
		for _, f := range before {
			if want := startLine(&f); want != "" && !strings.Contains(lines.String(), want) {
				t.Errorf("%s: no line of the start has %s:\n%s", c.name, want, lines.String())
			}
		}
		d, err := Open(Options{FS: fsys, Root: root})
		testutil.Must(t, err)
		all, r := verify(t, d)
		for _, f := range all {
			if f.Level == Fault && f.Kind != KindRecord && f.Kind != KindLogCorrupt && f.Kind != KindApache {
				t.Errorf("%s: %s", c.name, f.String())
			}
		}
		if r.Records != c.records {
			t.Errorf("%s: %+v", c.name, r)
		}
	}
}

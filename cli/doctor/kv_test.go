package doctor

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/light"
)

func TestKeyValueStores(t *testing.T) {
	root := testutil.Unpack(t, "../../broker/testdata/kinds/lmq.tar.gz", t.TempDir())
	settings := func(more ...string) []string {
		return append([]string{"storePathRootDir=" + root, "mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000",
			"maxHashSlotNum=200", "maxIndexNum=1000"}, more...)
	}
	check := func(more ...string) string {
		d := newDoctor(t, sysio.OS{}, settings(more...)...)
		d.checkStore()
		return lines(t, d.findings)
	}
	expect(t, check(), "set enableLmq=true")

	cfg := newDoctor(t, sysio.OS{}, settings("enableLmq=true", "storeType=defaultRocksDB")...).cfg
	st, err := store.Open(store.Options{Config: cfg, KV: pebbledb.Open})
	testutil.Must(t, err)
	queues, err := light.Open(light.Options{FS: sysio.OS{}, Config: cfg, Store: st, Logger: slog.New(slog.DiscardHandler)})
	testutil.Must(t, errors.Join(err, queues.Close(), st.Close(true)))
	expect(t, check(), "2 queues", "not in the form that storeType=default selects", "light message queues, which are not served")

	manifests, _ := filepath.Glob(filepath.Join(light.Dir(root), "MANIFEST-*"))
	for _, path := range manifests {
		testutil.Must(t, os.WriteFile(path, []byte("garbage"), 0o644))
	}
	expect(t, check("enableLmq=true", "storeType=defaultRocksDB"), "the key-value store is corrupt")
}

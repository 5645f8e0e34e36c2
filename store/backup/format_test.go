package backup

import (
	"errors"
	"strings"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
)

// The tests with a running broker are in broker/backup_test.go.

func withManifest(t *testing.T, text string) directory {
	d := directory{faultfs.New(), "/backup"}
	err := errors.Join(d.fsys.MkdirAll(d.path, dirMode), sysio.ReplaceWith(d.fsys, d.file(manifestName), fileMode, []byte(text)))
	if err != nil {
		t.Fatal(err)
	}
	return d
}

const validManifest = `{"format":1,"segmentBytes":100,"snapshot":"s",
	"log":[{"start":100,"end":150,"last":120},{"start":150,"end":200,"last":170}]}`

func TestManifestMustDescribeAContiguousLog(t *testing.T) {
	if m, err := withManifest(t, validManifest).readManifest(); err != nil || m.LogBytes() != 100 {
		t.Fatalf("read %+v, %v", m, err)
	}
	for _, c := range [][3]string{
		{`"format":1`, `"format":2`, "use a newer release"},
		{`"format":1,`, ``, "damaged"},
		{`"segmentBytes":100`, `"segmentBytes":0`, "damaged"},
		{`"snapshot":"s"`, `"snapshot":"../s"`, "damaged"},
		{`"start":100`, `"start":110`, "damaged"},
		{`"start":150`, `"start":151`, "damaged"},
		{`"end":200`, `"end":201`, "damaged"},
		{`"end":200`, `"end":150`, "damaged"},
		{`"last":170`, `"last":270`, "damaged"},
		{`"last":170`, `"last":70`, "damaged"},
	} {
		_, err := withManifest(t, strings.Replace(validManifest, c[0], c[1], 1)).readManifest()
		if err == nil || !strings.Contains(err.Error(), c[2]) {
			t.Errorf("with %s: %v", c[1], err)
		}
	}
}

func FuzzManifest(f *testing.F) {
	f.Add(validManifest)
	f.Fuzz(func(t *testing.T, text string) {
		d := withManifest(t, text)
		c := &config.Config{StorePathRootDir: "/data"}
		if _, err := Restore(t.Context(), d.fsys, c, d.path, func(int64, int64) {}); err == nil {
			t.Error("a backup without a snapshot was restored")
		}
	})
}

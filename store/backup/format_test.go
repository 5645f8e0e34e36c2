package backup

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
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
	if m, err := withManifest(t, validManifest).readManifest(); err != nil || m.newest().newest().LogBytes() != 100 {
		t.Fatalf("read %+v, %v", m, err)
	}
	for _, c := range [][3]string{
		{`"format":1`, `"format":3`, "use a newer release"},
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
	f.Add(`{"format":2,"branches":[{"segmentBytes":100,"log":[{"start":0,"end":50}],"generations":[{"end":50,"snapshot":"s"}]}]}`)
	f.Fuzz(func(t *testing.T, text string) {
		d := withManifest(t, text)
		c := &config.Config{StorePathRootDir: "/data"}
		if _, err := Restore(t.Context(), RestoreOptions{FS: d.fsys, Config: c, From: d.path, Warn: func(error) {}}); err == nil {
			t.Error("a backup without a snapshot was restored")
		}
	})
}

func TestGenerationStaysUntilItsSuccessorIsOld(t *testing.T) {
	day := func(n int64) time.Time { return time.Unix(n*86400, 0) }
	for _, c := range []struct{ days, want []int64 }{
		{[]int64{1, 2, 3, 4, 9, 10}, []int64{2, 3, 4, 9, 10}},
		{[]int64{1, 10, 10, 10}, []int64{1, 10, 10, 10}},
		{[]int64{0, 1, 2}, []int64{1, 2}},
		{[]int64{1}, []int64{1}},
	} {
		m := new(manifest)
		for _, n := range c.days {
			m.add(Generation{Time: day(n), First: 100 * n, End: 100*n + 50}, []piece{{Start: 100 * n, End: 100*n + 50}}, 100)
		}
		m.expire(day(3))
		var got []int64
		for _, g := range m.list(nil) {
			got = append(got, g.Time.Unix()/86400)
		}
		testutil.Equal(t, fmt.Sprint("the generations left of ", c.days), got, c.want)
	}
}

func TestWeakerSettings(t *testing.T) {
	for _, c := range []struct {
		key, value, than string
		want             bool
	}{
		{"fileReservedTime", "48", "720", true},
		{"fileReservedTime", "720", "48", false},
		{"flushDiskType", "ASYNC_FLUSH", "SYNC_FLUSH", true},
		{"flushDiskType", "ASYNC_FLUSH", "ASYNC_FLUSH", false},
		{"cleanFileForciblyEnable", "true", "false", true},
		{"cleanFileForciblyEnable", "auto", "false", false},
		{"brokerRole", "SLAVE", "SYNC_MASTER", false},
		{"tls.server.mode", "permissive", "enforcing", true},
		{"tls.server.mode", "permissive", "disabled", false},
	} {
		testutil.Equal(t, fmt.Sprint(c), isWeaker(c.key, c.value, c.than), c.want)
	}
	for key := range protections {
		testutil.Equal(t, key+" is a key", slices.ContainsFunc(config.Keys(), func(k config.Key) bool { return k.Name == key }), true)
	}
}

// An elected master reports itself as a SYNC_MASTER, which its broker.conf does not say.
func TestElectedRoleIsNoSavedSetting(t *testing.T) {
	for mode, want := range map[string]string{"true": "", "false": "SYNC_MASTER"} {
		saved := SettingsOf(map[string]string{"enableControllerMode": mode, "brokerRole": "SYNC_MASTER"})
		testutil.Equal(t, "the role with enableControllerMode="+mode, saved["brokerRole"], want)
	}
}

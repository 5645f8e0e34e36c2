package config

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"peregrine/internal/testutil"
)

const deployDir = "../../deploy"

func TestShippedConfigurationsWaitForTheSync(t *testing.T) {
	files := []string{"package/broker.conf", "rocketmq/conf/broker.conf", "cluster/n0.conf", "cluster/n1.conf", "cluster/n2.conf"}
	for _, file := range files {
		for _, layout := range []string{"", LayoutImage} {
			env := func(name string) string { return map[string]string{LayoutEnv: layout}[name] }
			c, _, err := Cmdline.Load([]string{"-c", filepath.Join(deployDir, file)}, env, os.ReadFile)
			testutil.Must(t, err)
			testutil.Equal(t, "the flush mode of "+file, c.FlushDiskType, SyncFlush)
		}
	}
}

// The image, the compose files, the chart, the service and the scripts can also choose the mode, by
// an argument, a variable or a template. None of them may turn the default off.
func TestNoShippedFileTurnsTheSyncOff(t *testing.T) {
	turnsOff := regexp.MustCompile(`(?im)^[^#\n]*(flush_?disk_?type\W+ASYNC|--dev\b|peregrine\.dev\W+true).*`)
	files := 0
	testutil.Must(t, filepath.WalkDir(deployDir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || filepath.Ext(path) == ".md" {
			return err
		}
		files++
		text, err := os.ReadFile(path)
		if line := turnsOff.Find(text); line != nil {
			t.Errorf("%s does not wait for syncs: %s", path, line)
		}
		return err
	}))
	if files == 0 {
		t.Errorf("%s has no files", deployDir)
	}
}

func TestOnlyDevelopmentModeDoesNotWaitByDefault(t *testing.T) {
	for _, c := range []struct {
		conf string
		args []string
		want string
	}{
		{"", nil, SyncFlush},
		{"flushDiskType=ASYNC_FLUSH", nil, AsyncFlush},
		{"", []string{"--dev"}, AsyncFlush},
		{"flushDiskType=SYNC_FLUSH", []string{"--dev"}, SyncFlush},
		{"", []string{"--dev", "flushDiskType=SYNC_FLUSH"}, SyncFlush},
	} {
		loaded, _ := mustLoad(t, c.conf, c.args...)
		if loaded.FlushDiskType != c.want {
			t.Errorf("the file %q with the arguments %q gives %s, want %s", c.conf, c.args, loaded.FlushDiskType, c.want)
		}
	}
}

package statefile

import (
	"bufio"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// writerEnv makes the test binary save the state files of a directory in a loop until it is killed.
const writerEnv = "PEREGRINE_TEST_STATEFILES"

// kills returns the number of writer processes to kill.
func kills() int {
	return testutil.Scale(20, 200)
}

func writtenFiles() []string {
	return []string{"topics.json", "subscriptionGroup.json", "consumerOffset.json", "delayOffset.json"}
}

// versioned returns the content of a version. It spans several pages, so that a kill can interrupt
// the save.
func versioned(version int) string {
	return fmt.Sprintf(`{"version":%d,"filling":%q,"again":%d}`, version, strings.Repeat("x", 20_000), version)
}

// versionOf returns the version of a complete file.
func versionOf(data []byte) (int, error) {
	text, _, _ := strings.Cut(strings.TrimPrefix(string(data), `{"version":`), ",")
	version, err := strconv.Atoi(text)
	if err != nil || string(data) != versioned(version) {
		return 0, fmt.Errorf("%d bytes match no version", len(data))
	}
	return version, nil
}

func loadVersion(dir, name string, logger *slog.Logger) (f *File, source sysio.Source, version int, err error) {
	f = New(sysio.OS{}, filepath.Join(dir, name), logger)
	source, err = f.Load(func(data []byte) (err error) {
		version, err = versionOf(data)
		return err
	})
	return f, source, version, err
}

// saveForEver is the writer process. It prints the file and version before and after each save.
func saveForEver(dir string) error {
	var files []*File
	next := 1
	for _, name := range writtenFiles() {
		f, _, version, err := loadVersion(dir, name, slog.New(slog.DiscardHandler))
		if err != nil {
			return err
		}
		files, next = append(files, f), max(next, version+1)
	}
	for ; ; next++ {
		for i, f := range files {
			fmt.Printf("saving %d %d\n", i, next)
			if err := f.Replace([]byte(versioned(next))); err != nil {
				return err
			}
			fmt.Printf("saved %d %d\n", i, next)
		}
	}
}

// After kill -9 during saves, each file holds the last saved version or the one in progress, and
// its backup is complete.
func TestKillsLeaveWholeFiles(t *testing.T) {
	dir := t.TempDir()
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, seed))
	saved := make([]int, len(writtenFiles()))
	for range kills() {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), writerEnv+"="+dir)
		out, err := cmd.StdoutPipe()
		testutil.Must(t, err)
		testutil.Must(t, cmd.Start())
		lines := bufio.NewScanner(out)
		saving := append([]int(nil), saved...)
		take := func(line string) {
			var what string
			var i, version int
			if _, err := fmt.Sscan(line, &what, &i, &version); err != nil {
				t.Fatalf("the writer printed %q", line)
			}
			if what == "saving" {
				saving[i] = version
			} else {
				saved[i] = version
			}
		}
		for range 1 + random.IntN(20) { // kill shortly after a random step
			if !lines.Scan() {
				t.Fatalf("the writer ended: %v", cmd.Wait())
			}
			take(lines.Text())
		}
		for until := time.Now().Add(time.Duration(random.IntN(1000)) * time.Microsecond); time.Now().Before(until); {
		}
		testutil.Must(t, cmd.Process.Kill())
		for lines.Scan() {
			take(lines.Text())
		}
		_, _ = io.Copy(io.Discard, out)
		_ = cmd.Wait() // it was killed
		for i, name := range writtenFiles() {
			_, source, version, err := loadVersion(dir, name, slog.New(slog.DiscardHandler))
			if saving[i] == 0 && source == sysio.SourceNone && err == nil {
				continue
			}
			switch {
			case err != nil:
				t.Fatalf("%s: %v", name, err)
			case version != saved[i] && version != saving[i]:
				t.Fatalf("%s has version %d, want %d, which was saved, or %d, which was being saved", name, version, saved[i], saving[i])
			case source == sysio.SourceNone && saved[i] > 0:
				t.Fatalf("%s is missing, although version %d was saved", name, saved[i])
			case source == sysio.SourceBackup:
				t.Fatalf("%s was loaded from its backup, which a kill must not make necessary", name)
			}
			saved[i] = version
			if data, err := os.ReadFile(filepath.Join(dir, name+backupSuffix)); err == nil {
				if _, err := versionOf(data); err != nil {
					t.Fatalf("%s: the backup has %v", name, err)
				}
			}
		}
	}
	t.Logf("%d kills, %d saves of each file", kills(), saved[0])
}

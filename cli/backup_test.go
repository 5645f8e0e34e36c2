package cli

import (
	"archive/zip"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/backup"
)

// expectCommand runs a command, and fails unless its output has each text.
func expectCommand(t *testing.T, line string, code int, texts ...string) {
	t.Helper()
	var output strings.Builder
	got := Main("v9.9.9", strings.Fields(line), &output, &output)
	for _, text := range texts {
		if got != code || !strings.Contains(output.String(), text) {
			t.Fatalf("%s: exit code %d, want %d and %q:\n%s", line, got, code, text, &output)
		}
	}
}

const testSizes = " mappedFileSizeCommitLog=16777216 brokerName=broker-a"

func TestBackupAndRestore(t *testing.T) {
	t.Parallel()
	s, dir, store := startServer(t), filepath.Join(t.TempDir(), "backup"), filepath.Join(t.TempDir(), "store")
	at := " -n " + s.nameServer
	expectCommand(t, "produce orders saved"+at, exit.OK, "")
	expectCommand(t, "backup "+dir+at, exit.OK, "broker-a  "+s.addr)
	expectCommand(t, "backup --rate unlimited --json "+dir+at, exit.OK, `"broker":"broker-a"`, `"hasTier":false`)
	expectCommand(t, "backup --rate 50 "+dir+at, exit.Usage, "at least 1MiB")
	expectCommand(t, "backup "+filepath.Join(dir, "broker-a")+at, exit.Failed, "for one broker name; pass "+dir+"\n")
	expectCommand(t, "backup "+filepath.Join(dir, "unmounted", "x")+at, exit.Failed, "unmounted does not exist")
	if code := Main("v9.9.9", []string{"backup", "", "-n", s.nameServer}, io.Discard, io.Discard); code != exit.Usage {
		t.Errorf("an empty directory name gives the exit code %d", code)
	}
	s.check(filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		info, err := os.Stat(path)
		if err == nil && info.Size() > 0 && info.Mode()&0o077 != 0 {
			t.Errorf("%s has the mode %v", path, info.Mode())
		}
		return err
	}))

	restore := "restore --from " + dir + " --store " + store
	expectCommand(t, restore+" brokerName=broker-b", exit.Store, "only of broker-a", "--from "+filepath.Join(dir, "broker-a"))
	expectCommand(t, restore+" brokerName=broker-a", exit.Store, "mappedFileSizeCommitLog=16777216")
	expectCommand(t, "restore --from= peregrine.tier=/tier", exit.Usage, "--from is empty")
	expectCommand(t, restore+testSizes, exit.OK, "restored "+store+": broker broker-a as of")
	expectCommand(t, restore+testSizes, exit.Store, "is not empty")
	expectCommand(t, "dump --verify --store "+store, exit.OK, "0 findings")
	restored := startServerIn(t, store)
	expectCommand(t, "consume orders --from beginning --count 1 -n "+restored.nameServer, exit.OK, "saved")

	other := startServer(t, "brokerName=broker-b")
	expectCommand(t, "produce orders other -n "+other.nameServer, exit.OK, "")
	expectCommand(t, "backup "+dir+" -n "+other.nameServer, exit.Failed, "the backup of broker-a, which is not a broker of this cluster")
	if entries, _ := os.ReadDir(dir); len(entries) != 1 {
		t.Errorf("the directory has %v", entries)
	}

	// A broker name that has been saved before, and is now down, does not keep out the others.
	s.check(os.CopyFS(filepath.Join(dir, "broker-b"), os.DirFS(filepath.Join(dir, "broker-a"))))
	expectCommand(t, "backup "+dir+at, exit.Failed, "broker-a  "+s.addr, "broker-b is down and was not saved")
}

func TestGenerationsAreListedVerifiedAndRestored(t *testing.T) {
	t.Parallel()
	s, dir := startServer(t, "fileReservedTime=720"), t.TempDir()
	at := " -n " + s.nameServer
	expectCommand(t, "produce orders saved"+at, exit.OK, "")
	expectCommand(t, "backup "+dir+at, exit.OK, "broker-a")
	time.Sleep(time.Second)
	moment := time.Now().Format(time.RFC3339Nano)
	time.Sleep(10 * time.Millisecond)
	expectCommand(t, "topic delete orders --yes"+at, exit.OK, "")
	expectCommand(t, "backup --keep 0 "+dir+at, exit.OK, "broker-a")
	expectCommand(t, "backup --keep week "+dir+at, exit.Usage, "such as 7d")
	expectCommand(t, "backup list"+at, exit.Usage, "DIRECTORY")
	expectCommand(t, "backup list "+dir, exit.OK, "SINCE", "broker-a")
	expectCommand(t, "backup list "+t.TempDir(), exit.Failed, "has no complete backup")
	expectCommand(t, "backup verify "+filepath.Join(dir, "broker-a"), exit.OK, "broker-a")

	store := filepath.Join(t.TempDir(), "store")
	restore := "restore --from " + dir + " --store " + store + testSizes
	expectCommand(t, restore+" --topic x", exit.Usage, "peregrine topic restore TOPIC")
	expectCommand(t, restore+" --topics x", exit.Usage, "peregrine restore --help")
	expectCommand(t, restore+" --until 2020-01-01", exit.Store, "does not cover 2020-01-01 00:00:00; it covers 20")
	expectCommand(t, restore+" --until "+moment, exit.Store, "fileReservedTime=720 instead of 72")
	expectCommand(t, restore+" --accept-weaker-settings --until "+moment, exit.OK, "restored")
	expectCommand(t, "consume orders --from beginning --count 1 -n "+startServerIn(t, store).nameServer, exit.OK, "saved")

	pieces, _ := filepath.Glob(filepath.Join(dir, "broker-a", "log-*"))
	s.check(os.Truncate(pieces[0], 1))
	expectCommand(t, "backup verify "+dir, exit.Failed, pieces[0], "problems in 2 generations")
}

// Release 0.7.0 has written the backup in two runs, with the messages "first" and "second".
func TestBackupOfTheFirstFormatIsRestoredAndContinued(t *testing.T) {
	t.Parallel()
	archive, err := zip.OpenReader("testdata/backup-0.7.0.zip")
	testutil.Must(t, err)
	defer archive.Close()
	dir, store := filepath.Join(t.TempDir(), "backup"), filepath.Join(t.TempDir(), "store")
	testutil.Must(t, os.CopyFS(dir, archive))
	expectCommand(t, "backup verify "+dir, exit.OK, "broker-a")
	expectCommand(t, "restore --from "+dir+" --store "+store+testSizes, exit.OK, "as of 2027-01-")
	at := " -n " + startServerIn(t, store).nameServer
	expectCommand(t, "produce orders third"+at, exit.OK, "")
	expectCommand(t, "backup "+dir+at, exit.OK, "broker-a")
	generations, err := backup.List(sysio.OS{}, filepath.Join(dir, "broker-a"))
	testutil.Must(t, err)
	testutil.Equal(t, "the generations", len(generations), 2)
	testutil.Equal(t, "the moment that the second generation continues", generations[1].Since, generations[0].Moment())

	store = filepath.Join(t.TempDir(), "store")
	expectCommand(t, "restore --from "+dir+" --store "+store+testSizes, exit.OK, "restored")
	at = " -n " + startServerIn(t, store).nameServer
	expectCommand(t, "consume orders --from beginning --count 3"+at, exit.OK, "first", "second", "third")
}

func TestBackupSaysThatItLacksTheTier(t *testing.T) {
	t.Parallel()
	s, dir := startServer(t, "peregrine.tier="+t.TempDir()), t.TempDir()
	expectCommand(t, "produce orders saved -n "+s.nameServer, exit.OK, "")
	expectCommand(t, "backup "+dir+" -n "+s.nameServer, exit.OK, "does not have the messages that are only in its tier")
	expectCommand(t, "restore --from "+dir+" --store "+t.TempDir()+testSizes, exit.OK, "only in the tier are not in the backup")
}

func TestBackupPrefersASlave(t *testing.T) {
	t.Parallel()
	master, dir := startServer(t, "brokerRole=ASYNC_MASTER", "haListenPort="+testutil.FreePort(t)), t.TempDir()
	slave := startServer(t, "brokerRole=SLAVE", "brokerId=1", "namesrvAddr="+master.nameServer)
	at := " -n " + master.nameServer
	expectCommand(t, "produce orders saved"+at, exit.OK, "")
	expectCommand(t, "health --min-in-sync 2 --wait 30s"+at, exit.OK, "")
	expectCommand(t, "backup "+dir+at, exit.OK, "broker-a  "+slave.addr)
}

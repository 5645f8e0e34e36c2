package doctor

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/cli/cmdline"
	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/tiered/tiertest"
)

// noPorts keeps a test independent of what else listens on this machine.
const noPorts = " --bind 127.0.0.1 --http off peregrine.grpcListen=off peregrine.namesrvListen=off --port 0 "

// lines returns one "check verdict detail" line per finding. Every problem must come with a fix.
func lines(t *testing.T, findings []finding) (text string) {
	t.Helper()
	for _, f := range findings {
		if text += f.Check + " " + f.Verdict + " " + f.Detail + "\n"; f.Fix == "" && (f.Verdict == warn || f.Verdict == fail) {
			t.Errorf("no fix: %+v", f)
		}
	}
	return text
}

func expect(t *testing.T, got string, want ...string) {
	t.Helper()
	for _, w := range want {
		if !strings.Contains(got, w) {
			t.Errorf("%q is missing from:\n%s", w, got)
		}
	}
}

func run(t *testing.T, args string) string {
	t.Helper()
	var stdout, stderr strings.Builder
	code := exit.Run(Command(), strings.Fields(noPorts+args+" --json"), &stdout, &stderr)
	var findings []finding
	for line := range strings.Lines(stdout.String()) {
		findings = append(findings, finding{})
		testutil.Must(t, json.Unmarshal([]byte(line), &findings[len(findings)-1]))
	}
	text := lines(t, findings)
	if failed := strings.Contains(stdout.String(), `"verdict":"fail"`); failed != (code == exit.Failed) || stderr.Len() > 0 {
		t.Errorf("exit code %d, stderr %q after:\n%s", code, &stderr, text)
	}
	return text
}

// snapshot describes every file and directory under dir.
func snapshot(t *testing.T, dir string) map[string]string {
	all := map[string]string{}
	testutil.Must(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			content, _ := os.ReadFile(path) // nil for a directory
			all[path] = fmt.Sprint(info.Mode(), info.ModTime(), sha256.Sum256(content))
		}
		return err
	}))
	return all
}

func TestMigrationCheckModifiesNothing(t *testing.T) {
	const sizes = "mappedFileSizeCommitLog=65536\nmappedFileSizeConsumeQueue=4000\nmaxHashSlotNum=200\nmaxIndexNum=1000\n" +
		"maxMessageSize=1000\n"
	for _, c := range []struct {
		name, archive, conf, extra string
		want                       []string
	}{
		{"clean", "clean-5.5.0", sizes, "", []string{"configuration ok", "store ok", "sync latency skipped",
			"the next start reads the whole log", "peregrine.state is missing"}},
		{"killed", "killed-5.5.0", sizes, "", []string{"store warn", "did not stop cleanly"}},
		{"other sizes", "clean-5.5.0", "", "", []string{"store fail", "mappedFileSizeCommitLog"}},
		{"no data", "clean-5.5.0", "storePathRootDir=missing\n", "", []string{"store warn", "would start empty"}},
		{"all obstacles at once", "clean-5.5.0", sizes + "duplicationEnable=true\ndeleteWhn=05\n", "config/rdb/000004.log",
			[]string{"configuration fail broker.conf:6: duplicationEnable=true", "did you mean deleteWhen?", "store fail",
				"cannot take over"}},
		{"takeover", "clean-5.5.0", sizes, "consumequeue_rocksdb/LOG", []string{"takeover warn", "queues in RocksDB"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			home := t.TempDir()
			root := testutil.Unpack(t, "../../store/testdata/"+c.archive+".tar.gz", home)
			t.Chdir(home)
			t.Setenv("HOME", home)
			testutil.Must(t, os.WriteFile("broker.conf", []byte(c.conf), 0o644))
			testutil.Must(t, os.Remove(filepath.Join(root, "lock"))) // taking the lock would create it
			if path := filepath.Join(root, c.extra); c.extra != "" {
				testutil.Must(t, os.MkdirAll(filepath.Dir(path), 0o755))
				testutil.Must(t, os.WriteFile(path, []byte("data"), 0o644))
			}
			for path := range snapshot(t, home) { // so that any write changes a time, however coarse the clock
				testutil.Must(t, os.Chtimes(path, time.Time{}, time.Unix(1e9, 0)))
			}
			before := snapshot(t, home)
			expect(t, run(t, "-c broker.conf"), c.want...)
			if after := snapshot(t, home); !maps.Equal(before, after) {
				t.Errorf("files changed:\n%v\n%v", before, after)
			}
		})
	}
	expect(t, run(t, "-c /no/such.conf"), "configuration fail", "other checks skipped")
}

func TestFirstStartIsEstimated(t *testing.T) {
	d := newDoctor(t, sysio.OS{})
	d.checkStart(store.Survey{LogBytes: 712e9, Queues: 1624, FullScan: "Apache RocketMQ did not stop cleanly"})
	expect(t, lines(t, d.findings), "start warn", "1h35m5s", "did not stop cleanly")
}

func TestStoreThatNeedsItsTier(t *testing.T) {
	root := t.TempDir()
	testutil.Must(t, tiertest.MarkRestored(root))
	expect(t, run(t, "--store "+root), "tier fail", "the store was restored")
}

func TestNewMachine(t *testing.T) {
	dir := t.TempDir()
	expect(t, run(t, "--store "+dir+"/new"), "store ok", "\ndisk ", " a sync takes ", "\nopen files ", "\nmemory ", "ports ok",
		"advertised address warn clients are told 127.0.0.1:0 (bindAddress); remote clients cannot reach")
	if left, _ := os.ReadDir(dir); len(left) > 0 {
		t.Errorf("left behind: %v", left)
	}
	testutil.Must(t, os.WriteFile(dir+"/file", nil, 0o644))
	expect(t, run(t, "--store "+dir+"/file"), "store fail uid", "sync latency fail")
}

func TestSecretsAreHidden(t *testing.T) {
	text := run(t, "-c "+os.DevNull+" --store "+t.TempDir()+" initAuthenticationUser=hunter2 innerClientAuthenticationCredentials=hunter2 "+
		"metricsExporterType=OTLP_GRPC metricsGrpcExporterTarget=http://127.0.0.1:4317 "+
		"metricsGrpcExporterHeader=hunter2 keyPassword=hunter2")
	if strings.Contains(text, "hunter2") || strings.Count(text, "=(hidden)") != 4 {
		t.Error(text)
	}
}

func TestStoreThatOthersCanEnter(t *testing.T) {
	root := t.TempDir()
	testutil.Must(t, os.Mkdir(filepath.Join(root, "commitlog"), 0o700))
	testutil.Must(t, os.Chmod(filepath.Join(root, "commitlog"), 0o755))
	for mode, reported := range map[fs.FileMode]bool{0o750: false, 0o755: true} {
		testutil.Must(t, os.Chmod(root, mode))
		if text := run(t, "-c "+os.DevNull+" --store "+root); strings.Contains(text, "permissions warn") != reported {
			t.Errorf("mode %v:\n%s", mode, text)
		}
	}
}

func TestNetwork(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer listener.Close()
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			conn.Close()
		}
	}()
	addr, dir := listener.Addr().String(), t.TempDir()
	base := "-c " + os.DevNull + " --store " + dir
	onPort := fmt.Sprint(base, " --port ", listener.Addr().(*net.TCPAddr).Port)
	expect(t, run(t, onPort+" -n "+addr+";127.0.0.1:1"), "ports fail cannot listen on "+addr, "name server warn dial",
		"name server warn "+addr+" accepts connections but does not serve")
	expect(t, run(t, fmt.Sprint(base, " metricsExporterType=PROM metricsPromExporterPort=", listener.Addr().(*net.TCPAddr).Port)),
		"ports fail cannot listen on "+addr)
	expect(t, run(t, base+" --advertise 192.0.2.1"), "not an address of this machine")
	expect(t, run(t, base+" --bind 192.0.2.1 --advertise 127.0.0.1"), "ports fail", "advertised address fail")

	lock, err := sysio.OS{}.Lock(filepath.Join(dir, "lock"))
	testutil.Must(t, err)
	defer lock.Close()
	expect(t, run(t, onPort), "as expected while a broker runs: "+addr, "a connection from here succeeds")
	expect(t, run(t, onPort+" --advertise 127.0.0.1:1"), "a connection from here fails")
}

func newDoctor(t *testing.T, fsys sysio.FS, settings ...string) *doctor {
	cfg, _, err := cmdline.Load(append(settings, "--store", t.TempDir()), func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	return &doctor{fs: fsys, cfg: cfg}
}

// disk is a file system with a given usage, on which syncs fail.
type disk struct {
	sysio.OS
	usedGiB, freeGiB int64
}

func (d disk) DiskUsage(string) (sysio.Usage, error) {
	return sysio.Usage{Total: (d.usedGiB + d.freeGiB) << 30, Used: d.usedGiB << 30, Usable: d.freeGiB << 30}, nil
}

func (d disk) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	f, err := d.OS.OpenFile(path, flag, perm)
	return failingFile{f}, err
}

type failingFile struct{ sysio.File }

func (failingFile) Datasync() error { return syscall.EIO }

func TestDiskVerdicts(t *testing.T) {
	for want, fsys := range map[string]disk{
		"91 % used, 19 GiB free; a full disk deletes": {usedGiB: 181, freeGiB: 19},
		"a full disk deletes consumed messages early": {usedGiB: 43, freeGiB: 7},
		"; sends would be rejected\n":                 {usedGiB: 47, freeGiB: 3},
		"retention cannot delete the newest":          {usedGiB: 0, freeGiB: 2},
	} {
		d := newDoctor(t, fsys)
		d.checkDisks(1 << 30)
		expect(t, lines(t, d.findings), want)
	}
	d := newDoctor(t, disk{usedGiB: 43, freeGiB: 7}, "cleanFileForciblyEnable=true")
	d.checkDisks(1 << 30)
	expect(t, lines(t, d.findings), "unexpired messages would be deleted")

	d = newDoctor(t, disk{})
	for _, kind := range []string{"tmpfs", "btrfs", "zfs"} {
		d.checkFileSystem("/data", kind, true)
		expect(t, lines(t, d.findings), "file system warn /data is on "+kind)
	}
	d.checkSync()
	d.judgeSync([]time.Duration{time.Millisecond})
	d.judgeSync([]time.Duration{20 * time.Millisecond})
	d.judgeSync([]time.Duration{time.Millisecond, time.Millisecond, time.Second})
	expect(t, lines(t, d.findings), "file system warn", "sync latency fail input/output error", "ok a sync takes 1ms, ",
		"warn a sync takes 20ms, ", "at most about 50 messages a second", "flushDiskType=ASYNC_FLUSH",
		"warn a sync takes 1ms, ", "the slowest of 3 syncs took 1s, so the device stalls")

	d = newDoctor(t, disk{}, "flushDiskType=ASYNC_FLUSH")
	d.judgeSync([]time.Duration{20 * time.Millisecond})
	expect(t, lines(t, d.findings), "sync latency ok a sync takes 20ms, ")
}

func TestLogOnTheRootFileSystemIsReported(t *testing.T) {
	d := new(doctor)
	d.checkFileSystem("/", "ext4", isOnRootFileSystem("/"))
	d.checkFileSystem("/dev", "ext4", isOnRootFileSystem("/dev"))
	expect(t, lines(t, d.findings), "file system warn / is on the root file system", "file system ok /dev is on ext4")
}

func TestLimitVerdicts(t *testing.T) {
	d := new(doctor)
	d.checkLimits(limits{openFiles: 1024, memoryBytes: 128 << 20, fileBytes: 1 << 20, addressBytes: 4 << 30, mappings: 100}, 1<<30)
	expect(t, lines(t, d.findings), "open files warn", "memory warn", "file size fail", "address space warn", "mappings warn")
	d = new(doctor)
	d.checkLimits(limits{openFiles: 1 << 20, memoryBytes: 8 << 30, mappings: 65530}, 1<<30)
	if text := lines(t, d.findings); strings.Count(text, " ok ") != len(d.findings) {
		t.Error(text)
	}
}

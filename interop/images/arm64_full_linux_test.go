//go:build full

package images

import (
	"debug/elf"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// The release is built without its profile, which would only make the build take longer.
func TestArm64Release(t *testing.T) {
	interop.PeregrineOnly(t)
	interop.Must(t, interop.FindPrograms("make", "qemu-aarch64", "dpkg-deb"))
	dist := filepath.Join(t.TempDir(), "dist")
	release := exec.Command("make", "release", "PLATFORMS=linux/arm64", "PGO=off", "VERSION=1.0.0", "DIST="+dist)
	release.Dir = interop.InRepository()
	if out, err := release.CombinedOutput(); err != nil {
		t.Fatalf("make release: %v\n%s", err, out)
	}
	binary := filepath.Join(dist, "peregrine-1.0.0-linux-arm64")

	t.Run("has no debug sections", func(t *testing.T) {
		file, err := elf.Open(binary)
		interop.Must(t, err)
		defer file.Close()
		for _, section := range file.Sections {
			if strings.Contains(section.Name, "debug_") {
				t.Errorf("the binary has the section %s, of %d bytes", section.Name, section.Size)
			}
		}
	})
	t.Run("carries its notices", func(t *testing.T) { checkNotices(t, dist, binary) })
	t.Run("has the pages in its archive", func(t *testing.T) {
		listing, err := interop.Command(dist, "tar", "-tzf", binary+".tar.gz").Output()
		interop.Must(t, err)
		testutil.Contains(t, "the archive", string(listing),
			"-arm64/README.md", "-arm64/docs/runbooks/full-disk.md", "-arm64/deploy/prometheus/alerts.yml")
	})
	t.Run("recovers under qemu", func(t *testing.T) { runUnderQemu(t, binary) })
}

func checkNotices(t *testing.T, dist, binary string) {
	notices, err := os.ReadFile(binary + "-THIRD-PARTY-NOTICES.txt")
	interop.Must(t, err)
	testutil.Contains(t, "the notices", string(notices), "The Go Authors", "uPlot", "Mozilla Public License", "/NOTICE")
	build, err := exec.Command("go", "version", "-m", binary).Output()
	interop.Must(t, err)
	for line := range strings.Lines(string(build)) {
		if fields := strings.Fields(line); fields[0] == "dep" && !strings.Contains(string(notices), "======== "+fields[1]+"/") {
			t.Errorf("the notices have no licence of the module %s", fields[1])
		}
	}
	for what, extract := range map[string]string{
		"archive": "tar -xzOf *.tar.gz --wildcards '*/THIRD-PARTY-NOTICES.txt'",
		"deb":     "dpkg-deb --fsys-tarfile *.deb | tar -xO ." + installedNotices,
	} {
		packed, err := interop.Command(dist, "sh", "-c", extract).Output()
		interop.Must(t, err)
		testutil.Equal(t, "the notices in the "+what, string(packed), string(notices))
	}
}

// emulated is a broker that runs under qemu, with SYNC_FLUSH.
type emulated struct {
	t                *testing.T
	binary, dir      string
	nameServer, http string
	port             int
}

func (e emulated) start() *interop.Process {
	cmd := interop.Command(e.dir, "qemu-aarch64", e.binary, "serve", "--store", "store", "--bind", interop.Loopback, "--http", e.http,
		"--port", fmt.Sprint(e.port), "peregrine.namesrvListen="+e.nameServer, "peregrine.grpcListen=off", "flushDiskType=SYNC_FLUSH")
	p, err := interop.StartProcess("qemu", filepath.Join(e.dir, "broker.log"), cmd, nil)
	interop.Must(e.t, err)
	e.t.Cleanup(func() {
		p.Kill()
		if e.t.Failed() {
			e.t.Log(interop.LogTail(p.LogFile))
		}
	})
	e.run("health", "--wait", "2m", "--max-disk", "100")
	return p
}

// run runs a command of the same binary, and returns its standard output.
func (e emulated) run(args ...string) string {
	e.t.Helper()
	cmd := interop.Command(e.dir, "qemu-aarch64", append([]string{e.binary}, args...)...)
	cmd.Env = append(cmd.Env, "NAMESRV_ADDR="+e.nameServer)
	var errors strings.Builder
	cmd.Stderr = &errors
	out, err := cmd.Output()
	if err != nil {
		e.t.Fatalf("%.80v: %v\n%s%s", args, err, out, errors.String())
	}
	return string(out)
}

// consume returns the sorted bodies that a group gets.
func (e emulated) consume(group string) []string {
	e.t.Helper()
	return slices.Sorted(strings.FieldsSeq(e.run("consume", "orders", "--group", group, "--raw")))
}

func runUnderQemu(t *testing.T, binary string) {
	e := emulated{t: t, binary: binary, dir: t.TempDir(), port: interop.FreeBrokerPort(t),
		nameServer: interop.Address(interop.FreeBrokerPort(t)), http: interop.Address(interop.FreeBrokerPort(t))}
	var bodies []string
	for i := range 200 {
		bodies = append(bodies, fmt.Sprintf("order-%03d", i))
	}
	early, late := bodies[:100], bodies[100:]

	broker := e.start()
	e.run(append([]string{"produce", "orders"}, early...)...)
	testutil.Equal(t, "the messages before the kill", e.consume("billing"), early)
	pprof := exec.Command("go", "tool", "pprof", "-symbolize=none", "-traces", "http://"+e.http+"/debug/pprof/goroutine")
	pprof.Env = interop.CleanEnvironment("PPROF_TMPDIR=" + e.dir)
	profile, err := pprof.Output()
	interop.Must(t, err)
	testutil.Contains(t, "the functions in a profile", string(profile), "peregrine/node.")
	e.run(append([]string{"produce", "orders"}, late...)...)
	broker.Kill()

	broker = e.start()
	testutil.Equal(t, "the messages after kill -9", e.consume("audit"), bodies)
	interop.StopCleanly(t, broker)
	testutil.Contains(t, "the check of the store", e.run("dump", "--verify", "--store", "store"), "0 findings")
}

//go:build full || measure

package images

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/interop"
)

// containerHost is podman with its own storage and network namespace, so that a test publishes no
// port on the machine and leaves nothing behind. It has the image localhost/peregrine.
type containerHost struct {
	*testing.T
	dir, netns string
}

// containersConf suits a machine that is itself a container: it has no systemd, and its limits
// cannot be raised.
const containersConf = `[containers]
default_ulimits = ["nofile=16384:16384", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "%[1]s/tmp"
[network]
network_backend = "netavark"
network_config_dir = "%[1]s/networks"
`

const storageConf = `[storage]
driver = "overlay"
graphroot = "%[1]s/root"
runroot = "%[1]s/run"
`

// buildImage needs no registry: the base is made of Debian's packages, and kept for the next run.
const buildImage = `
if [ ! -f "$BASE" ]; then
	mkdir -p "${BASE%/*}"
	mmdebstrap --variant=minbase bookworm "$BASE.$$.tar"
	mv "$BASE.$$.tar" "$BASE"
fi
podman import --change ENV=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$BASE" localhost/base
cp "$BINARY" peregrine
tar c peregrine | podman import - localhost/binary
cd "$SOURCE"
buildah build --isolation chroot --format docker --pull-never --ignorefile deploy/Dockerfile.dockerignore \
	--build-arg BASE=localhost/base --build-arg BINARY=localhost/binary -f deploy/Dockerfile -t localhost/peregrine .
`

func newContainerHost(t *testing.T, binary string) containerHost {
	interop.RequireRoot(t)
	h := containerHost{T: t}
	h.check(interop.FindPrograms("podman", "docker-compose", "buildah", "runc", "mmdebstrap", "iptables", "ip", "nsenter"))
	cache, err := os.UserCacheDir()
	h.check(err)
	h.dir, err = os.MkdirTemp("", "podman") // podman allows only a short path
	h.check(err)
	t.Cleanup(func() {
		_ = unix.Unmount(h.dir+"/root/overlay", unix.MNT_DETACH)
		h.check(os.RemoveAll(h.dir))
	})
	h.check(os.WriteFile(h.dir+"/containers.conf", fmt.Appendf(nil, containersConf, h.dir), 0o600))
	h.check(os.WriteFile(h.dir+"/storage.conf", fmt.Appendf(nil, storageConf, h.dir), 0o600))

	build := h.command("sh", "-ec", buildImage)
	build.Env = append(build.Env, "BASE="+cache+"/peregrine/bookworm.tar", "BINARY="+binary, "SOURCE="+interop.InRepository())
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("building the image: %v\n%s", err, out)
	}

	name := filepath.Base(h.dir)
	h.check(interop.RunProgram(h.dir, "ip", "netns", "add", name))
	t.Cleanup(func() { h.check(interop.RunProgram(h.dir, "ip", "netns", "delete", name)) })
	h.netns = "/run/netns/" + name
	h.sh("ip link set lo up")
	t.Cleanup(h.removeAll)
	return h
}

func (h containerHost) check(err error) {
	h.Helper()
	if err != nil {
		h.Fatal(err)
	}
}

func (h containerHost) command(program string, args ...string) *exec.Cmd {
	cmd := exec.Command(program, args...)
	cmd.Dir = h.dir
	cmd.Env = interop.CleanEnvironment("CONTAINERS_CONF="+h.dir+"/containers.conf", "CONTAINERS_STORAGE_CONF="+h.dir+"/storage.conf")
	return cmd
}

// script returns a command that runs on the host, in a directory with ./peregrine.
func (h containerHost) script(text string) *exec.Cmd {
	return h.command("nsenter", "--net="+h.netns, "timeout", "120", "sh", "-ec", text)
}

// sh runs a script that must succeed, and returns its output.
func (h containerHost) sh(text string) string {
	h.Helper()
	out, err := h.script(text).CombinedOutput()
	if err != nil {
		h.Fatalf("%s: %v\n%s", text, err, out)
	}
	return strings.TrimSpace(string(out))
}

// removeContainers keeps only named volumes. It takes the newest container first, because podman
// does not remove one whose network another shares.
func (h containerHost) removeContainers() {
	// podman fails to kill a container that ends by itself just then, as an init job does.
	h.sh("podman stop --all --time 0 || true")
	h.sh(`podman ps -aq --sort created | tac | xargs -rn1 podman rm --force --depend --ignore --volumes --time 0`)
	h.sh(`test -z "$(podman ps -aq)"`)
}

func (h containerHost) removeAll() {
	h.removeContainers()
	h.sh("podman volume prune --force; podman network prune --force")
}

// dial connects from the host to a numeric address.
func (h containerHost) dial(ctx context.Context, addr string) (conn net.Conn, err error) {
	namespace, err := os.Open(h.netns)
	if err != nil {
		return nil, err
	}
	defer namespace.Close()
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread()
		var own *os.File
		own, err = os.Open("/proc/thread-self/ns/net")
		if err != nil {
			return
		}
		defer own.Close()
		if err = unix.Setns(int(namespace.Fd()), unix.CLONE_NEWNET); err == nil {
			conn, err = new(net.Dialer).DialContext(ctx, "tcp", addr)
		}
		// The thread must live on, because the servers that it has started would die with it.
		if unix.Setns(int(own.Fd()), unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
	}()
	<-done
	return conn, err
}

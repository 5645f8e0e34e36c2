//go:build full

package kubernetes

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"peregrine/interop"
)

const (
	// oldCommit has the code and the chart of the last release, from which users upgrade.
	oldCommit  = "70bea97663f71f66badb26547fd912a29a965575"
	oldVersion = "0.6.0"
)

// kubernetesPackages come from conda-forge, because Debian has no kubelet and no control plane.
var kubernetesPackages = []string{"kubernetes-server=1.34.3", "kubernetes-node=1.34.3", "kubernetes-client=1.34.3",
	"kubernetes-helm=4.2.0", "etcd=3.4.16", "coredns=1.8.4"}

// cluster is the Kubernetes in which the tests run.
type cluster struct {
	kubeconfig      string
	path            string   // a PATH that has kubectl and helm
	enter           []string // a prefix for commands, after which they can reach the API server and the node ports
	image, oldImage string
	oldSource       string // the source tree at oldCommit
}

// openCluster returns the Kubernetes that the flags name, or else starts one.
func openCluster(t *testing.T) *cluster {
	c := &cluster{kubeconfig: *givenKubeconfig, path: os.Getenv("PATH"), image: *givenImage, oldImage: *givenOldImage}
	c.oldSource = t.TempDir()
	extract := `git -C "$0" archive -o "$PWD/source.tar" "$1" && tar -xf source.tar`
	if err := interop.RunProgram(c.oldSource, "sh", "-c", extract, interop.InRepository(), oldCommit); err != nil {
		t.Fatalf("reading the release %s, for which the clone needs its whole history: %v", oldVersion, err)
	}
	if c.kubeconfig != "" {
		interop.Must(t, interop.FindPrograms("kubectl", "helm"))
		if c.image == "" || c.oldImage == "" {
			t.Fatal("with KUBECONFIG, also give IMAGE and OLD_IMAGE; see interop/README.md")
		}
		return c
	}
	programs, err := interop.CondaEnvironment("kubernetes", kubernetesPackages...)
	interop.Must(t, err)
	c.path = programs + ":" + c.path
	dir := interop.LogDir(t, "node")
	c.saveImages(t, filepath.Join(dir, "images"))
	c.startNode(t, dir)
	return c
}

// saveImages writes the archives of our two images, and of the image that holds a pod's namespaces.
func (c *cluster) saveImages(t *testing.T, dir string) {
	c.image = "localhost/peregrine:new"
	c.oldImage = "localhost/peregrine:old"
	oldBinary := filepath.Join(c.oldSource, "peregrine")
	interop.Must(t, interop.RunProgram(c.oldSource, "env", "CGO_ENABLED=0", "go", "build", "-pgo=off", "-trimpath", "-o", oldBinary, "."))
	podman := interop.NewPodman(t)
	podman.BuildImage(interop.PeregrineBinary(t), interop.InRepository(), c.image)
	podman.BuildImage(oldBinary, c.oldSource, c.oldImage)
	const save = `
		container=$(buildah from --pull-never localhost/base)
		buildah config --entrypoint '["sleep", "infinity"]' "$container"
		buildah commit --rm --format docker "$container" localhost/pause:1
		mkdir "$0"
		podman save --multi-image-archive -o "$0/all.tar" localhost/pause:1 "$@"`
	interop.Must(t, interop.RunCommand(podman.Command("sh", "-ec", save, dir, c.image, c.oldImage)))
}

// startNode runs node.sh in dir until the test ends.
func (c *cluster) startNode(t *testing.T, dir string) {
	const start = `
		for cgroup; do echo $$ >"$cgroup/cgroup.procs"; done
		exec unshare --net --mount --pid --cgroup --uts --ipc --fork --kill-child --mount-proc --propagation private bash "$0"`
	script := interop.InRepository("interop", "kubernetes", "node.sh")
	cgroups := interop.NewCgroups(t, func(string) bool { return true })
	cmd := exec.Command("sh", append([]string{"-ec", start, script}, cgroups...)...)
	cmd.Dir = dir
	cmd.Env = []string{"PATH=" + c.path, "HOME=" + dir} // without the caller's proxies and KUBECONFIG
	ready := make(chan struct{})
	node, err := interop.StartProcess("Kubernetes", filepath.Join(dir, "node.log"), cmd, func(line []byte) {
		if string(line) == "ready" {
			close(ready)
		}
	})
	interop.Must(t, err)
	t.Cleanup(node.Kill)
	select {
	case <-ready:
	case <-node.Exited():
		t.Fatalf("Kubernetes has not started:\n%s", interop.LogTail(node.LogFile))
	case <-time.After(2 * interop.AwaitMax):
		t.Fatalf("Kubernetes has not become ready:\n%s\n%s", interop.LogTail(dir+"/log/retry.log"), interop.LogTail(dir+"/log/kubelet.log"))
	}
	c.kubeconfig = filepath.Join(dir, "kubeconfig")
	c.enter = []string{"nsenter", "--net", "--target", fmt.Sprint(node.Pid())}
}

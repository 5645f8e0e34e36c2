//go:build full

package interop

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// buildMax allows for a build with an empty cache on a busy machine.
const buildMax = 10 * time.Minute

// pressCtrlC interrupts all processes of the command, as a terminal does.
func (c *runningCommand) pressCtrlC() {
	must(c.t, syscall.Kill(-c.Pid(), syscall.SIGINT))
}

func repositoryRoot() string { return filepath.Dir(bed.tools.Root) }

// enterClone takes a host's terminal to a private view of the repository. The host has no network,
// so the modules are fetched first. It shares this machine's build cache, to keep the builds short.
func (h *hosts) enterClone(name string) {
	must(h.t, run(filepath.Join(repositoryRoot(), "examples", "go"), "go", "list", "-deps", "."))
	out, err := exec.Command("go", "env", "GOCACHE", "GOMODCACHE").Output()
	must(h.t, err)
	buildCache, modules, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	h.sh(name, fmt.Sprintf(`mkdir -p /srv/changes
mount -t tmpfs tmpfs /srv/changes
mkdir /srv/changes/upper /srv/changes/work
mount -t overlay overlay -o lowerdir=%[1]q,upperdir=/srv/changes/upper,workdir=/srv/changes/work %[1]q
cd %[1]q
rm -rf bin peregrine-data
export GOCACHE=/proc/%[2]d/root%[3]q GOMODCACHE=%[4]q GOPROXY=off`, repositoryRoot(), os.Getpid(), buildCache, modules))
}

// saysAfterBuild is says for a command that first compiles a program.
func (c *runningCommand) saysAfterBuild(text string) *runningCommand {
	c.t.Helper()
	must(c.t, retry(buildMax, func() error {
		select {
		case <-c.Exited():
			c.t.Fatalf("the command has ended without %q", text)
		default:
		}
		return unless(c.out.Count(text) > 0, "the command has not said %q", text)
	}))
	return c
}

func TestPageFirstMessage(t *testing.T) {
	t.Parallel()
	h := newBareHosts(t, "laptop")
	h.enterClone("laptop")

	p := h.page("start/first-message.md")
	broker := p.begin("make run").saysAfterBuild("ready: ")
	consumer := p.begin("run . consume").saysAfterBuild("received first order")
	p.runTo("dump")
	consumer.says("received second order")
	h.prints("laptop", "bin/peregrine group lag billing", "total lag: 0\n")
	h.prints("laptop", "curl -s 'http://127.0.0.1:10920/api/messages?topic=orders'", "second order")
	consumer.pressCtrlC()
	broker.pressCtrlC()
	broker.says("msg=stopped")
	p.finish()
}

func TestPageLaptop(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "laptop")
	p := h.page("start/laptop.md")
	h.fails("laptop", "peregrine produce orders hello", "peregrine serve")
	p.begin("serve --dev").says("ready: ")
	p.finish()
	h.prints("laptop", "peregrine config get messageDelayLevel; ls -d peregrine-dev", " 1s\nperegrine-dev")
}

// followInProject runs the commands of a page as one script in dir, and checks the last output.
// These pages download libraries, which a host cannot, and they use only free ports.
func followInProject(t *testing.T, name, dir string) {
	var script string
	var last block
	for _, b := range readPage(t, name) {
		if b.language == "sh" {
			script += b.text
			last = b
		}
	}
	cmd := exec.Command("bash", "-ec", script)
	cmd.Dir = dir
	cmd.Env = cleanEnvironment("GOFLAGS=" + os.Getenv("GOFLAGS") + " -vet=off") // vet would analyse every dependency
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", name, err, out)
	}
	must(t, last.checkOutput(string(out)))
}

func TestPageGoTest(t *testing.T) {
	t.Parallel()
	const name = "start/go-test.md"
	dir := t.TempDir()
	project := filepath.Join(dir, "shop")
	must(t, os.Symlink(repositoryRoot(), filepath.Join(dir, "peregrine")))
	must(t, os.Mkdir(project, 0o755))
	must(t, run(project, "go", "mod", "init", "shop"))
	must(t, os.WriteFile(filepath.Join(project, "checkout_test.go"), []byte(findBlock(t, name, "package shop").text), 0o644))
	followInProject(t, name, project)
}

func TestPageJavaTest(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	const name = "start/java-test.md"
	dir := t.TempDir()
	must(t, run(dir, "mkdir", "-p", "peregrine/bin", "shop/src/test/java"))
	must(t, os.Symlink(filepath.Join(repositoryRoot(), "examples"), filepath.Join(dir, "peregrine", "examples")))
	must(t, os.Symlink(peregrineBinary(t), filepath.Join(dir, "peregrine", "bin", "peregrine")))
	must(t, run(dir, "cp", "peregrine/examples/java/pom.xml", "shop/"))
	class := findBlock(t, name, "new PeregrineExtension").text
	must(t, os.WriteFile(filepath.Join(dir, "shop", "src", "test", "java", "CheckoutTest.java"), []byte(class), 0o644))
	followInProject(t, name, filepath.Join(dir, "shop"))
}

// dockerStandIn gives podman the name that the pages use. Compose 1 is a program of its own.
const dockerStandIn = `docker() {
	if [ "$1" = compose ]; then
		shift
		docker-compose -H "unix://$PWD/api.sock" -p page "$@"
	else
		podman "$@"
	fi
}
`

// follow runs the commands of a page. The host has the image already, and no registry for its base.
func (h containerHost) follow(name string) {
	for _, b := range readPage(h.T, name) {
		switch {
		case b.language != "sh" || b.text == "docker build -f deploy/Dockerfile -t peregrine .\n":
		case b.output == "":
			h.sh(dockerStandIn + b.text)
		default:
			await(h.T, b.place, func() error {
				out, err := h.script(dockerStandIn + b.text).CombinedOutput()
				if err != nil {
					return fmt.Errorf("%w: %s", err, out)
				}
				return b.checkOutput(string(out))
			})
		}
	}
}

func testPageContainer(h containerHost) {
	h.follow("start/container.md")
	h.await("./peregrine consume orders --raw", "hello")
}

// No registry is at hand, so our image plays Apache's. Other tests cover a store that Apache wrote.
func testPageReplaceTheImage(h containerHost) {
	const name = "migrate/containers.md"
	const inBroker = dockerStandIn + "docker compose exec -T broker peregrine -n namesrv:9876 "
	h.check(os.WriteFile(h.dir+"/compose.yaml", []byte(findBlock(h.T, name, "services:").text), 0o600))
	h.sh("podman tag peregrine docker.io/apache/rocketmq:5.3.2")
	h.sh(dockerStandIn + "docker compose up -d")
	h.await(inBroker + "topic create orders")
	h.await(inBroker + "produce orders earlier")

	h.follow(name)
	h.await(inBroker+"consume orders --raw", "earlier")
	h.await("grep -c 'image: peregrine$' compose.yaml", "2")
}

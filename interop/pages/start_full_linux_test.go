//go:build full

package pages

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// buildMax allows for a build with an empty cache on a busy machine.
const buildMax = 10 * time.Minute

// pressCtrlC interrupts all processes of the command, as a terminal does.
func pressCtrlC(c *interop.RunningCommand) {
	interop.Must(c.T, syscall.Kill(-c.Pid(), syscall.SIGINT))
}

// enterClone takes a host's terminal to a private view of the repository. The host has no network,
// so the modules are fetched first. It shares this machine's build cache, to keep the builds short.
func (h *hosts) enterClone(name string) {
	interop.Must(h.t, interop.RunProgram(interop.InRepository("examples", "go"), "go", "list", "-deps", "."))
	out, err := exec.Command("go", "env", "GOCACHE", "GOMODCACHE").Output()
	interop.Must(h.t, err)
	buildCache, modules, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	h.sh(name, fmt.Sprintf(`mkdir -p /srv/changes
mount -t tmpfs tmpfs /srv/changes
mkdir /srv/changes/upper /srv/changes/work
mount -t overlay overlay -o lowerdir=%[1]q,upperdir=/srv/changes/upper,workdir=/srv/changes/work %[1]q
cd %[1]q
rm -rf bin peregrine-data
export GOCACHE=/proc/%[2]d/root%[3]q GOMODCACHE=%[4]q GOPROXY=off`, interop.InRepository(), os.Getpid(), buildCache, modules))
}

// saysAfterBuild is says for a command that first compiles a program.
func saysAfterBuild(c *interop.RunningCommand, text string) *interop.RunningCommand {
	c.T.Helper()
	interop.Must(c.T, interop.Retry(buildMax, func() error {
		select {
		case <-c.Exited():
			c.T.Fatalf("the command has ended without %q", text)
		default:
		}
		return interop.Unless(c.Out.Count(text) > 0, "the command has not said %q", text)
	}))
	return c
}

func TestPageFirstMessage(t *testing.T) {
	t.Parallel()
	h := newBareHosts(t, "laptop")
	h.enterClone("laptop")

	p := h.page("start/first-message.md")
	broker := saysAfterBuild(p.begin("make run"), "ready: ")
	consumer := saysAfterBuild(p.begin("run . consume"), "received first order")
	p.runTo("dump")
	consumer.Says("received second order")
	h.prints("laptop", "bin/peregrine group lag billing", "total lag: 0\n")
	h.prints("laptop", "curl -s 'http://127.0.0.1:10920/api/messages?topic=orders'", "second order")
	pressCtrlC(consumer)
	pressCtrlC(broker)
	broker.Says("msg=stopped")
	p.finish()
}

func TestPageLaptop(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "laptop")
	p := h.page("start/laptop.md")
	h.fails("laptop", "peregrine produce orders hello", "peregrine serve")
	p.begin("serve --dev").Says("ready: ")
	p.finish()
	h.prints("laptop", "peregrine config get messageDelayLevel; ls -d peregrine-dev", " 1s\nperegrine-dev")
}

func TestPageLifeOfAMessage(t *testing.T) {
	t.Parallel()
	const name = "internals/message.md"
	h := newHosts(t, "laptop")
	p := h.page(name)
	p.begin("serve").Says("ready: ")
	p.finish()
	h.prints("laptop", "peregrine message key orders A", "created")

	// On other pages a number matches any number. Here the text and the picture depend on them.
	for _, command := range []string{"dump commitlog", "dump consumequeue", "dump index"} {
		block := interop.FindBlock(t, name, command)
		printed := interop.OneSpace(h.sh("laptop", block.Text))
		for shown := range strings.Lines(strings.ReplaceAll(block.Output, "...", "\n")) {
			testutil.Contains(t, command, printed, interop.OneSpace(shown))
		}
	}
}

// followInProject runs the commands of a page as one script in dir, and checks the last output.
// These pages download libraries, which a host cannot, and they use only free ports.
func followInProject(t *testing.T, name, dir string) {
	var script string
	var last interop.Block
	for _, b := range interop.ReadPage(t, name) {
		if b.Language == "sh" {
			script += b.Text
			last = b
		}
	}
	cmd := exec.Command("bash", "-ec", script)
	cmd.Dir = dir
	cmd.Env = interop.CleanEnvironment("GOFLAGS=" + os.Getenv("GOFLAGS") + " -vet=off") // vet would analyse every dependency
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", name, err, out)
	}
	interop.Must(t, last.CheckOutput(string(out)))
}

func TestPageGoTest(t *testing.T) {
	t.Parallel()
	const name = "start/go-test.md"
	dir := t.TempDir()
	project := filepath.Join(dir, "shop")
	interop.Must(t, os.Symlink(interop.InRepository(), filepath.Join(dir, "peregrine")))
	interop.Must(t, os.Mkdir(project, 0o755))
	interop.Must(t, interop.RunProgram(project, "go", "mod", "init", "shop"))
	interop.Must(t, os.WriteFile(filepath.Join(project, "checkout_test.go"), []byte(interop.FindBlock(t, name, "package shop").Text),
		0o644))
	followInProject(t, name, project)
}

func TestPageJavaTest(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	const name = "start/java-test.md"
	dir := t.TempDir()
	interop.Must(t, interop.RunProgram(dir, "mkdir", "-p", "peregrine/bin", "shop/src/test/java"))
	interop.Must(t, os.Symlink(interop.InRepository("examples"), filepath.Join(dir, "peregrine", "examples")))
	interop.Must(t, os.Symlink(interop.PeregrineBinary(t), filepath.Join(dir, "peregrine", "bin", "peregrine")))
	interop.Must(t, interop.RunProgram(dir, "cp", "peregrine/examples/java/pom.xml", "shop/"))
	// Many of RocketMQ's users still compile for Java 8, and the extension is copied into their
	// code.
	interop.Must(t, interop.RunProgram(dir, "sed", "-i", "s/compiler.release>25/compiler.release>8/", "shop/pom.xml"))
	class := interop.FindBlock(t, name, "new PeregrineExtension").Text
	interop.Must(t, os.WriteFile(filepath.Join(dir, "shop", "src", "test", "java", "CheckoutTest.java"), []byte(class), 0o644))
	followInProject(t, name, filepath.Join(dir, "shop"))
}

// The page's broker has the usual ports, but this one has free ports, because the page downloads
// libraries and so cannot run on a host of its own.
func TestPageSpringBoot(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	const name = "start/spring-boot.md"
	dir := t.TempDir()
	nameServer := interop.StartBroker(t, interop.BrokerConfig{}, true).NameServer()
	interop.Must(t, interop.RunProgram(dir, "mkdir", "-p", "bin", "src/main/resources", "src/main/java/shop"))
	interop.Must(t, os.Symlink(interop.PeregrineBinary(t), filepath.Join(dir, "bin", "peregrine")))
	for file, text := range map[string]string{
		"pom.xml": "<project",
		"src/main/resources/application.properties": "rocketmq.name-server",
		"src/main/java/shop/Shop.java":              "package shop",
	} {
		content := strings.Replace(interop.FindBlock(t, name, text).Text, "127.0.0.1:9876", nameServer, 1)
		interop.Must(t, os.WriteFile(filepath.Join(dir, file), []byte(content), 0o644))
	}
	shell := func(b interop.Block) *exec.Cmd {
		cmd := exec.Command("bash", "-ec", b.Text)
		cmd.Dir = dir
		cmd.Env = interop.CleanEnvironment("PATH="+dir+"/bin:"+os.Getenv("PATH"), "NAMESRV_ADDR="+nameServer,
			"JAVA_TOOL_OPTIONS=-Drocketmq.log.root="+dir)
		return cmd
	}
	interop.Must(t, interop.RunCommand(shell(interop.FindBlock(t, name, "topic create"))))

	run := interop.FindBlock(t, name, "spring-boot:run")
	log := filepath.Join(dir, "application.log")
	application, err := interop.StartProcess("Spring Boot", log, shell(run), nil)
	interop.Must(t, err)
	t.Cleanup(application.Kill)
	interop.Must(t, interop.Retry(buildMax, func() error {
		select {
		case <-application.Exited():
			t.Fatalf("the application has ended:\n%s", interop.LogTail(log))
		default:
		}
		return run.CheckOutput(interop.LogTail(log))
	}))
	check := interop.FindBlock(t, name, "group lag")
	interop.Await(t, check.Place, func() error {
		out, _ := shell(check).CombinedOutput()
		return interop.Unless(strings.Contains(string(out), check.Output), "want %q, got:\n%s", check.Output, out)
	})
}

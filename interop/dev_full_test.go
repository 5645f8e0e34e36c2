//go:build full

package interop

import (
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// launchDev runs serve --dev beside an ordinary store, and returns its gRPC endpoint.
func launchDev(t *testing.T) string {
	peregrineOnly(t)
	home := t.TempDir()
	must(t, os.MkdirAll(filepath.Join(home, "peregrine-data", "commitlog", "00000000000000000000"), 0o750))
	port := freePort(t)
	_, ready := launch(t, home, nil, "serve", "--dev", "--port", "0", "--http", "0", "peregrine.namesrvListen=0",
		fmt.Sprint("peregrine.grpcListen=", port))
	onLoopback := regexp.MustCompile(`listens on 127.0.0.1:.* console at http://127.0.0.1:\d+/`)
	if !onLoopback.MatchString(ready) || !fileExists(filepath.Join(home, "peregrine-dev", "lock")) {
		t.Fatalf("not on loopback, or not in ./peregrine-dev: %s", ready)
	}
	return address(port)
}

func TestExamples(t *testing.T) {
	t.Parallel()
	classPath := need(t, "sdk", func() (string, error) { return bed.tools.compile("../examples/java") })
	binary := need(t, "sdk", func() (string, error) { return bed.tools.goProgram("../examples/go", t.TempDir()) })
	java := append(append([]string{"java"}, shortLivedJVM("256m")...), "-Duser.home="+t.TempDir(), "-cp", classPath)
	with := func(line []string, more ...string) []string { return slices.Concat(line, more) }

	for _, pair := range [][2][]string{
		{{binary, "produce", "hello"}, with(java, "Consume")},
		{with(java, "Produce", "hello"), {binary, "consume"}},
	} {
		dir := t.TempDir()
		endpoint := "ENDPOINT=" + launchDev(t)
		producer := command(dir, pair[0][0], pair[0][1:]...)
		producer.Env = append(producer.Env, endpoint)
		must(t, runCommand(producer))

		var out testutil.Log
		consumer := command(dir, pair[1][0], pair[1][1:]...)
		consumer.Env = producer.Env
		p, err := StartProcess("consumer", filepath.Join(dir, "consumer.log"), consumer, func(line []byte) { out.Write(line) })
		must(t, err)
		t.Cleanup(p.kill)
		await(t, "the message", func() error { return unless(out.Count("received hello") == 1, "%s", LogTail(p.LogFile)) })
	}
}

func TestAnotherModuleEmbedsTheBroker(t *testing.T) {
	t.Parallel()
	cmd := exec.Command("go", "test", "-count=1", "-vet=off", ".")
	cmd.Dir = filepath.Join(bed.tools.Root, "..", "examples", "go")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}

func TestLiteTopicsOnFirstUse(t *testing.T) {
	t.Parallel()
	for _, first := range []string{"producer", "consumer"} {
		r := &consumerRun{t: t, answers: make(chan string, 1), sent: map[string][]string{}, got: map[string][]string{}}
		r.connect(launchDev(t))
		if first == "producer" {
			r.send("a", "early")
		}
		r.do("push member fresh")
		r.do("subscribe member a")
		r.send("b", "other")
		r.send("a", "late")
		r.expect("member a", false, r.sent["a"]...)
		r.expect("member b", false)
	}
}

func TestEveryMessageTypeOnFirstUse(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	values := maps.Clone(sdkSettings)
	values["peregrine.dev"] = "true"
	broker := startBroker(t, settings{"dev", values}, true).(*Peregrine)
	mustCall(t, broker.Addr(), wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"fifo",`+orderly+`}`)
	scenarios := []string{"push", "sql", "fifo", "delay", "transaction", "priority"}
	r := javaSDK(t).start(t, broker, "", append([]string{"endpoint=" + broker.GRPCAddr()}, scenarios...)...)
	defer r.logOnFailure()
	r.finish()
	for _, name := range scenarios {
		t.Run(name, func(t *testing.T) { checkSDKScenario(t, name, r.Of(name)) })
	}
}

func TestDevDoesNotJoinTheNameServerThatHasItsPort(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	const host = "127.0.98.76" // no other test binds it
	taken, err := net.Listen("tcp", host+":9876")
	must(t, err)
	defer taken.Close()
	file := filepath.Join(t.TempDir(), "broker.conf")
	must(t, os.WriteFile(file, []byte("namesrvAddr="+host+":9876\n"), 0o600))
	failedStart(t, nil, exit.Port, "serve", "--dev", "-c", file, "--bind", host, "--store", t.TempDir(), "--http", "off")
}

//go:build full

package clients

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
	"peregrine/interop"
	"peregrine/wire"
)

// launchDev runs serve --dev beside an ordinary store, and returns its gRPC endpoint.
func launchDev(t *testing.T) string {
	interop.PeregrineOnly(t)
	home := t.TempDir()
	interop.Must(t, os.MkdirAll(filepath.Join(home, "peregrine-data", "commitlog", "00000000000000000000"), 0o750))
	port := interop.FreeBrokerPort(t)
	_, ready := interop.Launch(t, home, nil, "serve", "--dev", "--port", "0", "--http", "0", "peregrine.namesrvListen=0",
		fmt.Sprint("peregrine.grpcListen=", port))
	onLoopback := regexp.MustCompile(`listens on 127.0.0.1:.* console at http://127.0.0.1:\d+/`)
	if !onLoopback.MatchString(ready) || !interop.FileExists(filepath.Join(home, "peregrine-dev", "lock")) {
		t.Fatalf("not on loopback, or not in ./peregrine-dev: %s", ready)
	}
	return interop.Address(port)
}

func TestExamples(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "sdk", func() (string, error) { return interop.Tools.CompileJava("../examples/java") })
	binary := interop.Need(t, "sdk", func() (string, error) { return interop.Tools.BuildGo("../examples/go", t.TempDir()) })
	java := append(append([]string{"java"}, interop.ShortLivedJVM("256m")...), "-Duser.home="+t.TempDir(), "-cp", classPath)
	with := func(line []string, more ...string) []string { return slices.Concat(line, more) }

	for _, pair := range [][2][]string{
		{{binary, "produce", "hello"}, with(java, "Consume")},
		{with(java, "Produce", "hello"), {binary, "consume"}},
	} {
		dir := t.TempDir()
		endpoint := "ENDPOINT=" + launchDev(t)
		producer := interop.Command(dir, pair[0][0], pair[0][1:]...)
		producer.Env = append(producer.Env, endpoint)
		interop.Must(t, interop.RunCommand(producer))

		var out testutil.Log
		consumer := interop.Command(dir, pair[1][0], pair[1][1:]...)
		consumer.Env = producer.Env
		p, err := interop.StartProcess("consumer", filepath.Join(dir, "consumer.log"), consumer, func(line []byte) { out.Write(line) })
		interop.Must(t, err)
		t.Cleanup(p.Kill)
		interop.Await(t, "the message", func() error {
			return interop.Unless(out.Count("received hello") == 1, "%s", interop.LogTail(p.LogFile))
		})
	}
}

func TestAnotherModuleEmbedsTheBroker(t *testing.T) {
	t.Parallel()
	cmd := exec.Command("go", "test", "-count=1", "-vet=off", ".")
	cmd.Dir = interop.InRepository("examples", "go")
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
	interop.PeregrineOnly(t)
	t.Parallel()
	values := maps.Clone(interop.SDKSettings)
	values["peregrine.dev"] = "true"
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "dev", Values: values}, true).(*interop.Peregrine)
	interop.MustCall(t, broker.Addr(), wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"fifo",`+interop.OrderlyGroup+`}`)
	scenarios := []string{"push", "sql", "fifo", "delay", "transaction", "priority"}
	r := interop.JavaSDK(t).Start(t, broker, "", append([]string{"endpoint=" + broker.GRPCAddr()}, scenarios...)...)
	defer r.LogOnFailure()
	r.Finish()
	for _, name := range scenarios {
		t.Run(name, func(t *testing.T) { checkSDKScenario(t, name, r.Of(name)) })
	}
}

func TestDevDoesNotJoinTheNameServerThatHasItsPort(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	const host = "127.0.98.76" // no other test binds it
	taken, err := net.Listen("tcp", host+":9876")
	interop.Must(t, err)
	defer taken.Close()
	file := filepath.Join(t.TempDir(), "broker.conf")
	interop.Must(t, os.WriteFile(file, []byte("namesrvAddr="+host+":9876\n"), 0o600))
	interop.FailedStart(t, nil, exit.Port, "serve", "--dev", "-c", file, "--bind", host, "--store", t.TempDir(), "--http", "off")
}

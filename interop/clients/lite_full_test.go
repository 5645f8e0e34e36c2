//go:build full

package clients

import (
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
)

// consumerRun drives Java consumers through their standard input; see Lite.java and Retries.java.
type consumerRun struct {
	t       *testing.T
	admin   func(line string) string
	process *interop.Process
	answers chan string
	kinds   []string            // of consumers: push and simple
	sent    map[string][]string // by lite topic

	mu  sync.Mutex
	got map[string][]string // by "group lite-topic", and by "consumer lite-topic"
}

var liteGroups = map[string]string{"shared": "model=Shared", "exclusive": "model=Exclusive", "wildcard": "wildcard=true"}

func newConsumerRun(t *testing.T, nameServers string) *consumerRun {
	r := &consumerRun{t: t, answers: make(chan string, 1), sent: map[string][]string{}, got: map[string][]string{}}
	r.admin = func(line string) string { return interop.AdminOf(t, nameServers)(strings.Fields(line)...) }
	return r
}

func newLiteRun(t *testing.T, nameServers string, kinds ...string) *consumerRun {
	r := newConsumerRun(t, nameServers)
	r.kinds = kinds
	r.admin("topic create parent --type LITE --queues 2")
	for name, attribute := range liteGroups {
		r.admin("group create " + name + " --orderly --retries 1 --attribute lite.bind.topic=parent --attribute lite.sub." + attribute)
	}
	return r
}

func (r *consumerRun) note(line []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch w := strings.Split(string(line), " "); w[0] {
	case "got":
		for _, by := range w[1:3] {
			r.got[by+" "+w[3]] = append(r.got[by+" "+w[3]], w[4])
		}
	case "ok", "failed":
		r.answers <- string(line)
	}
}

// try runs a command once, and returns the answer, which begins with "ok" or "failed".
func (r *consumerRun) try(line string) (answer string) {
	r.t.Helper()
	interop.Must(r.t, r.process.WriteLine(line))
	select {
	case answer = <-r.answers:
	case <-time.After(interop.ClientMax):
		r.t.Fatalf("no answer to %s: %s", line, interop.LogTail(r.process.LogFile))
	}
	return answer
}

// do repeats a command until it succeeds, and returns its result.
func (r *consumerRun) do(format string, args ...any) (result string) {
	r.t.Helper()
	line := fmt.Sprintf(format, args...)
	interop.Await(r.t, line, func() error {
		result = r.try(line)
		return interop.Unless(strings.HasPrefix(result, "ok "), "%s", result)
	})
	return result[len("ok "):]
}

func (r *consumerRun) connect(endpoint string) {
	r.launch(interop.Need(r.t, "sdk", interop.Tools.SDKClassPath), "peregrine.interop.Lite", endpoint)
}

func (r *consumerRun) launch(classPath string, arguments ...string) {
	dir := r.t.TempDir()
	line := slices.Concat(interop.ShortLivedJVM("512m"), []string{"-Duser.home=" + dir, "-cp", classPath}, arguments)
	var err error
	r.process, err = interop.StartProcess("lite", filepath.Join(dir, "client.log"), interop.Command(dir, "java", line...), r.note)
	interop.Must(r.t, err)
	r.t.Cleanup(func() { _ = r.process.Stop(syscall.SIGKILL, interop.KillGrace) })
}

// start gives each group two members. In "shared" both subscribe to b. In "exclusive" each takes a
// lite topic from the other.
func (r *consumerRun) start(endpoint string) {
	r.connect(endpoint)
	for group := range liteGroups {
		for i, kind := range r.kinds {
			r.do("%s %s%d %[2]s", kind, group, i)
		}
	}
	for _, subscription := range []string{"shared0 a", "shared0 b", "shared1 b", "shared1 c", "shared1 d",
		"exclusive0 a", "exclusive1 a", "exclusive1 b", "exclusive0 b"} {
		r.do("subscribe %s", subscription)
	}
	interop.Await(r.t, "the displacements", func() error {
		names := r.do("names exclusive0") + r.do("names exclusive1")
		return interop.Unless(names == "[b][a]", "the members have %s", names)
	})
}

func (r *consumerRun) send(name string, bodies ...string) {
	for _, body := range bodies {
		r.do("send %s %s", name, body)
		r.sent[name] = append(r.sent[name], body)
	}
}

// round sends to all lite topics, and waits until everyone has exactly its own, in order. After a
// fault, messages may be repeated.
func (r *consumerRun) round(prefix string, afterFault bool) {
	r.t.Helper()
	const all = "abcdefgh"
	for _, name := range all {
		r.send(string(name), prefix+"1", prefix+"2", prefix+"3")
	}
	for by, names := range map[string]string{"shared": "abcd", "wildcard": all, "exclusive0": "b", "exclusive1": "a"} {
		for _, name := range all {
			var want []string
			if strings.ContainsRune(names, name) {
				want = r.sent[string(name)]
			}
			r.expect(by+" "+string(name), afterFault, want...)
		}
	}
	r.expect("shared0 c", false)
	r.expect("shared1 a", false)
}

func (r *consumerRun) expect(key string, mayRepeat bool, want ...string) {
	r.t.Helper()
	interop.Await(r.t, key, func() error {
		r.mu.Lock()
		defer r.mu.Unlock()
		var got []string
		for _, body := range r.got[key] {
			if !mayRepeat || !slices.Contains(got, body) {
				got = append(got, body)
			}
		}
		return interop.Unless(slices.Equal(got, want), "got %v, want %v", r.got[key], want)
	})
}

// failures covers a dead letter, a suspension and an offset option.
func (r *consumerRun) failures() {
	r.do("subscribe shared0 retry")
	r.send("retry", "bad", "later", "last")
	r.expect("shared retry", false, "bad", "bad", "later", "later", "last")
	r.send("tail", "old", "new")
	r.do("tail shared0 tail")
	r.expect("shared tail", false, "new")
}

// redrive follows failures. The wildcard group shares the lite topic, and passes over the copy.
func (r *consumerRun) redrive() {
	r.expectOutput("dlq list", "shared 1 1")
	r.admin("dlq redrive shared --yes")
	r.expect("shared retry", false, "bad", "bad", "later", "later", "last", "bad", "bad")
	r.send("retry", "end")
	r.expect("wildcard retry", true, "bad", "later", "last", "end")
	r.mu.Lock()
	defer r.mu.Unlock()
	if got := r.got["wildcard retry"]; slices.Contains(got[slices.Index(got, "last"):], "bad") {
		r.t.Errorf("another group gets the redriven letter: %v", got)
	}
}

func (r *consumerRun) expectOutput(line, want string) {
	r.t.Helper()
	interop.Await(r.t, line, func() error {
		out := r.admin(line)
		return interop.Unless(strings.Contains(strings.Join(strings.Fields(out), " "), want), "no %q in %s", want, out)
	})
}

func TestLiteTopicsAcrossARestart(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "lite", Values: nil}, true).(*interop.Peregrine)
	r := newLiteRun(t, broker.NameServer(), "push", "simple")
	r.start(broker.GRPCAddr())
	r.round("before", false)
	r.failures()

	r.admin("produce parent hello --lite-topic cli")
	r.expect("wildcard cli", false, "hello")
	r.expectOutput("lite parent parent", "11 never exclusive,shared,wildcard")
	r.expectOutput("lite describe parent a", "exclusive/")
	r.admin("group create idle --attribute lite.bind.topic=parent --attribute lite.sub.wildcard=true")
	r.expectOutput("lite lag idle", "total lag: 30")
	mqadmin := interop.MqadminExpect(t, broker.NameServer())
	mqadmin("getBrokerLiteInfo -c DefaultCluster -d", "parent")
	mqadmin("getParentTopicInfo -p parent", "11")
	mqadmin("getLiteTopicInfo -p parent -l a -s", "exclusive")
	mqadmin("getLiteGroupInfo -p parent -g idle", "30", "retry")
	mqadmin("consumerProgress -g shared", "parent", "Diff Total: 0")
	mqadmin("consumerConnection -g shared", "parent")
	r.admin("group seek idle --to end --yes")
	r.expectOutput("group lag idle", "total lag: 0")
	r.redrive()

	interop.Must(t, broker.Stop(syscall.SIGKILL))
	interop.Must(t, broker.Start())
	r.round("after", true)
}

// The clients are connected to a slave, which forwards their calls.
func TestLiteTopicsAcrossAFailover(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	g := interop.NewGroup(t, interop.Loopback)
	for _, node := range g.Replicas {
		node.Conf["peregrine.grpcListen"] = interop.Address(node.Ports.GRPC)
	}
	master := g.Start().AwaitInSync()
	r := newLiteRun(t, strings.Join(g.NameServers, ";"), "push", "simple")
	r.start(interop.Address(g.Others(master)[0].Ports.GRPC))
	r.round("before", false)
	g.FailOver(g.AwaitInSync())
	r.round("after", true)
}

func TestLiteTopicsOnTwoBrokers(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	t.Run("two addresses", func(t *testing.T) { testLiteOnTwoBrokers(t, false) })
	t.Run("proxy", func(t *testing.T) { testLiteOnTwoBrokers(t, true) })
}

func testLiteOnTwoBrokers(t *testing.T, proxied bool) {
	a := interop.StartBroker(t, interop.BrokerConfig{Name: "a", Values: map[string]string{"brokerName": "a"}}, true)
	interop.StartBroker(t, interop.BrokerConfig{Name: "b", Values: map[string]string{"brokerName": "b", "namesrvAddr": a.NameServer(),
		"peregrine.namesrvListen": "off"}}, true)
	interop.AwaitRoute(t, a.NameServer(), interop.TemplateTopic, map[string]int32{"a": 7, "b": 7})
	r := newLiteRun(t, a.NameServer(), "push", "simple")
	interop.AwaitRoute(t, a.NameServer(), "parent", map[string]int32{"a": 6, "b": 6})
	endpoint := a.(*interop.Peregrine).GRPCAddr()
	if proxied {
		endpoint = interop.Address(interop.FreeBrokerPort(t))
		interop.Launch(t, interop.LogDir(t, "proxy"), nil, "proxy", "-n", a.NameServer(), "--bind", interop.Loopback, "--http", "off",
			"peregrine.grpcListen="+endpoint, fmt.Sprint("remotingListenPort=", interop.FreeBrokerPort(t)))
	}
	r.start(endpoint)
	r.round("m", false)
	var onA, onB int
	out := r.admin("lite parent parent")
	_, rows, _ := strings.Cut(out, "\n")
	if _, err := fmt.Sscanf(rows, "a %d never %s\nb %d", &onA, new(string), &onB); err != nil || onA*onB == 0 || onA+onB != 8 {
		t.Errorf("each lite topic must be on one broker, and each broker have some: %s, %v", out, err)
	}
}

// Apache's proxy 5.5.0 refuses lite simple consumers.
func TestLiteTopicsBehindApachesProxy(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "lite", Values: nil}, true)
	r := newLiteRun(t, broker.NameServer(), "push", "push")
	classPath := interop.Need(t, "proxy", func() (string, error) { return interop.Tools.ProxyClassPath(interop.ApacheVersion) })
	apache := &interop.Apache{Options: interop.ApacheOptions{Dir: t.TempDir(), ClassPath: classPath}}
	apache.Ports.GRPC = interop.FreeBrokerPort(t)
	file, err := apache.WriteProxyConf()
	interop.Must(t, err)
	proxy, err := interop.StartProcess("Apache proxy", filepath.Join(apache.Options.Dir, "proxy.log"),
		apache.Java(interop.ShortLivedJVM("512m"), "org.apache.rocketmq.proxy.ProxyStartup", "-pm", "cluster", "-pc", file, "-n",
			broker.NameServer()), nil)
	interop.Must(t, err)
	t.Cleanup(proxy.Kill)
	interop.Await(t, "the proxy", func() error {
		conn, err := net.Dial("tcp", apache.GRPCAddr())
		if err != nil {
			return fmt.Errorf("%w: %s", err, interop.LogTail(proxy.LogFile))
		}
		return conn.Close()
	})
	r.start(apache.GRPCAddr())
	r.round("m", false)
	r.failures()
	r.redrive()
}

//go:build integration

package clients

import (
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/interop"
)

// javaSlots allows one Java suite per core. Each has hundreds of threads, and more suites than that
// starve each other into client timeouts.
var javaSlots = make(chan struct{}, runtime.GOMAXPROCS(0))

func TestJavaClient550(t *testing.T) { javaSuite(t, "5.5.0") }

// javaSuite runs all scenarios with JSON and with binary headers, varying the compression to cover
// all three algorithms. The integration tier uses each encoding with one broker configuration; the
// full tier runs every combination, and gives one of them ASYNC_FLUSH.
func javaSuite(t *testing.T, version string) {
	t.Parallel()
	suite := "java-" + version
	classPath := interop.Need(t, suite, func() (string, error) { return interop.Tools.ClientClassPath(version) })
	encodings := []struct {
		name    string
		options []string
	}{
		{"json", []string{"-Drocketmq.message.compressType=ZLIB"}},
		{"binary", []string{"-Drocketmq.serialize.type=ROCKETMQ",
			"-Drocketmq.message.compressType=" + map[string]string{"4.9.4": "LZ4", "5.5.0": "ZSTD"}[version]}},
	}
	for i, s := range interop.BrokerConfigs() {
		for k, encoding := range encodings {
			if testutil.Scale(i == k && !interop.AgainstApache, false) {
				continue
			}
			t.Run(s.Name+"/"+encoding.name, func(t *testing.T) {
				t.Parallel()
				javaSlots <- struct{}{}
				defer func() { <-javaSlots }()
				recall := interop.BrokerConfig{Name: s.Name, Values: map[string]string{"recallMessageEnable": "true"}}
				maps.Copy(recall.Values, s.Values)
				if i > k {
					recall.Values["flushDiskType"] = "ASYNC_FLUSH"
				}
				broker := interop.StartBroker(t, recall, false)
				c := interop.JavaClient(version, classPath, encoding.options...)
				runScenarios(t, c, broker, nil, interop.ScenariosOf(c.Name)...)
			})
		}
	}
}

func TestGoClient(t *testing.T) {
	t.Parallel()
	binary := interop.Need(t, "go", func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) })
	configs := interop.BrokerConfigs()
	if !interop.AgainstApache {
		configs = append(configs, interop.BrokerConfig{Name: "async", Values: map[string]string{"flushDiskType": "ASYNC_FLUSH"}})
	}
	for _, s := range configs {
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			runScenarios(t, interop.GoClient(binary), interop.StartBroker(t, s, false), nil, interop.ScenariosOf("go")...)
		})
	}
}

// The rejection must state the configured maxMessageSize, not the default.
func TestConfiguredBodyLimit(t *testing.T) {
	t.Parallel()
	const suite = "body-limit"
	current := interop.Need(t, suite, func() (string, error) { return interop.Tools.ClientClassPath("5.5.0") })
	binary := interop.Need(t, suite, func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) })
	s := interop.BrokerConfigs()[0]
	values := map[string]string{"maxMessageSize": "65536"}
	maps.Copy(values, s.Values)
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: s.Name, Values: values}, true)
	for _, c := range []interop.Client{interop.JavaClient("5.5.0", current), interop.GoClient(binary)} {
		t.Run(c.Name, func(t *testing.T) { runScenarios(t, c, broker, []string{"limit=65536"}, "bodies") })
	}
}

func TestMqadmin550(t *testing.T) { mqadminSuite(t, "5.5.0") }

// mqadminInNewJVM runs a command that is safe to repeat, and returns its output. A new JVM loads
// its classes during its first request, which has a fixed timeout of 3 s. On a busy machine that
// request can time out, so the command gets three attempts.
func mqadminInNewJVM(t *testing.T, home, classPath string, arguments []string) string {
	t.Helper()
	line := append(interop.ToolsArgs(home, classPath, "org.apache.rocketmq.tools.command.MQAdminStartup"), arguments...)
	timeout := regexp.MustCompile(`Remoting(Timeout|Connect)Exception`)
	for attempt := 1; ; attempt++ {
		var out strings.Builder
		logFile := filepath.Join(t.TempDir(), "mqadmin.log")
		p, err := interop.StartProcess("mqadmin", logFile, interop.Command(home, "java", line...), func(l []byte) {
			out.Write(l)
			out.WriteByte('\n')
		})
		interop.Must(t, err)
		if err := p.Wait(interop.ClientMax); err != nil {
			t.Errorf("mqadmin %v: %v", arguments, err)
		}

		// mqadmin exits with 0 after a failure, and only its log has the cause.
		log := interop.LogTail(logFile)
		t.Logf("mqadmin %v, attempt %d:\n%s", arguments, attempt, log)
		if attempt == 3 || !timeout.MatchString(log) {
			return out.String()
		}
	}
}

// mqadminSuite checks mqadmin's output, because the tool exits with 0 after most failures. To save
// JVM startups, only two commands run in their own process.
func mqadminSuite(t *testing.T, version string) {
	t.Parallel()
	classPath := interop.Need(t, "mqadmin-"+version, func() (string, error) { return interop.Tools.ClientClassPath(version) })
	row := interop.BrokerConfigs()[0]
	named := interop.BrokerConfig{Name: row.Name, Values: map[string]string{"brokerName": "broker-a"}} // as in Apache's broker.conf
	maps.Copy(named.Values, row.Values)
	broker := interop.StartBroker(t, named, false)
	home := t.TempDir()
	tools, err := interop.StartMqadmin(classPath, home)
	if err != nil {
		t.Fatal(err)
	}
	defer tools.Close()
	admin := func(arguments ...string) string {
		t.Helper()
		out, stderr, err := tools.Run(append(arguments, "-n", broker.NameServer())...)
		if err != nil {
			t.Fatal(err)
		}
		if stderr != "" {
			t.Logf("mqadmin %v: %s", arguments, stderr)
		}
		return out
	}
	alone := func(arguments ...string) string {
		t.Helper()
		return mqadminInNewJVM(t, home, classPath, append(arguments, "-n", broker.NameServer()))
	}
	expect := func(out string, parts ...string) {
		t.Helper()
		for _, part := range parts {
			if !strings.Contains(out, part) {
				t.Errorf("mqadmin's output lacks %q:\n%s", part, out)
			}
		}
	}
	admin("topicList") // on a busy machine, class loading can outlast the timeout of the first request
	topic, other := "admin-"+interop.NewRun(), "admin-"+interop.NewRun()
	expect(alone("updateTopic", "-c", "DefaultCluster", "-t", topic, "-r", "7", "-w", "5"), "create topic to "+broker.Addr()+" success",
		"readQueueNums=7", "writeQueueNums=5")
	expect(admin("updateTopic", "-b", broker.Addr(), "-t", other), "create topic to "+broker.Addr()+" success", "readQueueNums=8")
	route := strings.NewReplacer(" ", "", "\t", "", "\n", "").Replace(admin("topicRoute", "-t", topic))
	expect(route, broker.Addr(), `"readQueueNums":7`, `"writeQueueNums":5`, `"perm":6`, `"cluster":"DefaultCluster"`)
	expect(admin("topicList"), topic+"\n", other+"\n", interop.TemplateTopic+"\n")
	expect(admin("topicList", "-c"), "DefaultCluster", topic)
	expect(admin("clusterList"), "DefaultCluster", broker.Addr(), "broker-a")

	// Query a message by key, unique key and offset id. Indexing is faster than the first query's
	// JVM startup. On a busy machine a send may hit its 3 s timeout and still be stored, so each
	// attempt uses new keys.
	var own, shared string
	for try, sent := 1, false; !sent; try++ {
		own, shared = fmt.Sprintf("order-1-%d", try), fmt.Sprintf("order-2-%d", try)
		first := admin("sendMessage", "-t", topic, "-p", "found me", "-k", own+" "+shared, "-c", "blue")
		second := admin("sendMessage", "-t", topic, "-p", "not me", "-k", shared)
		if sent = strings.Contains(first, "SEND_OK") && strings.Contains(second, "SEND_OK"); !sent && try == 3 {
			t.Fatalf("mqadmin cannot send:\n%s\n%s", first, second)
		}
	}
	rows := regexp.MustCompile(`(?m)^([0-9A-F]{32,}) `).FindAllStringSubmatch(alone("queryMsgByKey", "-t", topic, "-k", own), -1)
	if len(rows) != 1 {
		t.Fatalf("queryMsgByKey finds %d messages, want 1", len(rows))
	}
	if both := regexp.MustCompile(`(?m)^([0-9A-F]{32,}) `).FindAllString(admin("queryMsgByKey", "-t", topic, "-k", shared),
		-1); len(both) != 2 {
		t.Errorf("queryMsgByKey finds %d messages, want 2", len(both))
	}
	unique := admin("queryMsgByUniqueKey", "-t", topic, "-i", rows[0][1])
	expect(unique, own+" "+shared, "blue", topic)
	position := regexp.MustCompile(`CommitLog Offset: *([0-9]+)`).FindStringSubmatch(unique)
	if position == nil {
		t.Fatalf("no position in:\n%s", unique)
	}
	phy, err := strconv.ParseInt(position[1], 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	offsetID := message.AppendOffsetMsgID(nil, message.HostOf(netip.MustParseAddrPort(broker.Addr())), message.PhyOffset(phy))
	byID := []string{"queryMsgById", "-i", string(offsetID)}
	if version != "4.9.4" {
		byID = append(byID, "-t", topic)
	}
	expect(admin(byID...), own+" "+shared, "blue", topic)
}

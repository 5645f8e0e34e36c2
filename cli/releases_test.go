package cli

import (
	"archive/tar"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/node"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Each file in testdata/releases has the store, the tier and the controller's directory that a
// release has left after kill -9. releases_save_test.go writes such a file.
//
// The store has every kind of state twice. The records of the generation "old" have left the log,
// so that only the release's files and its tier have that state. The generation "new" came just
// before the kill, and is mostly in the log alone.
var generations = []string{"old", "new"}

const (
	releasesDir   = "testdata/releases"
	savedPassword = "the-password-of-a-saved-store"
)

// savedNode is a node of one replica, with a controller, access control and a tier.
type savedNode struct {
	t                  *testing.T
	release, dir       string
	broker, nameServer string
	settings           []string
	pool               *client.Pool
	// run runs a command of the release or of this build, and returns its output and exit code.
	run func(args []string) (string, int)
}

func newSavedNode(t *testing.T, release string) *savedNode {
	n := &savedNode{t: t, release: release, dir: t.TempDir()}
	ports := make([]int, 4)
	for i := range ports {
		port, err := sysio.ReservePort("127.0.0.1")
		n.check(err)
		ports[i] = port
	}
	n.broker = fmt.Sprint("127.0.0.1:", ports[0])
	n.nameServer = fmt.Sprint("127.0.0.1:", ports[1])
	n.settings = strings.Fields(fmt.Sprintf(`storePathRootDir=%[1]s/store peregrine.tier=%[1]s/tier brokerName=broker-a
		bindAddress=127.0.0.1 brokerIP1=127.0.0.1 listenPort=%[2]d peregrine.namesrvListen=%[3]s namesrvAddr=%[3]s haListenPort=%[4]d
		peregrine.grpcListen=off peregrine.http=off peregrine.graceMs=0
		enableControllerMode=true enableControllerInNamesrv=true controllerDLegerGroup=g controllerDLegerSelfId=n0
		controllerDLegerPeers=n0-127.0.0.1:%[5]d peregrine.clusterSecret=the-cluster-secret-of-a-saved-store
		authenticationEnabled=true authorizationEnabled=true initAuthenticationUser={"username":"root","password":"%[6]s"}
		mappedFileSizeCommitLog=1048576 mappedFileSizeConsumeQueue=6000 mapperFileSizeBatchConsumeQueue=4600 maxHashSlotNum=100
		maxIndexNum=1000 compactionMappedFileSize=100000 compactionCqMappedFileSize=4600 maxMessageSize=262144
		enableLmq=true enableMultiDispatch=true timerMaxDelaySec=315360000 peregrine.tierReservedTime=2097152`,
		n.dir, ports[0], n.nameServer, ports[2], ports[3], savedPassword))
	n.check(os.WriteFile(n.passwordFile(), []byte(savedPassword), 0o600))
	credentials := wire.Credentials{AccessKey: "root", SecretKey: savedPassword}
	n.pool = client.NewPool(client.PoolOptions{Security: client.Security{Credentials: credentials}})
	t.Cleanup(n.pool.Close)
	return n
}

func (n *savedNode) passwordFile() string { return filepath.Join(n.dir, "password") }

func (n *savedNode) check(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

// try runs a command as root, unless the line names another user. A tilde stands for a space.
func (n *savedNode) try(line string) (string, int) {
	args := []string{"-n", n.nameServer, "--access-key", "root", "--secret-key-file", n.passwordFile()}
	for word := range strings.FieldsSeq(line) {
		args = append(args, strings.ReplaceAll(word, "~", " "))
	}
	return n.run(args)
}

// await repeats a command until it succeeds and its output, without line breaks, matches a pattern.
func (n *savedNode) await(line, pattern string) {
	n.t.Helper()
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(20 * time.Millisecond) {
		output, code := n.try(line)
		if code == exit.OK && regexp.MustCompile(pattern).MatchString(strings.Join(strings.Fields(output), " ")) {
			return
		}
		if time.Now().After(deadline) {
			n.t.Fatalf("%s: exit code %d, want 0 and %q:\n%s", line, code, pattern, output)
		}
	}
}

func (n *savedNode) call(addr string, r client.Request) *wire.Command {
	n.t.Helper()
	conn, err := n.pool.Get(n.t.Context(), addr)
	n.check(err)
	response, err := conn.Do(n.t.Context(), r)
	n.check(err)
	n.check(client.Check(r.Code, response))
	return response
}

// pop returns the messages of the topic and group with a name.
func (n *savedNode) pop(name string, count int32, invisibleMs int64) (h wire.PopMessageResponseHeader, bodies []string) {
	n.t.Helper()
	response := n.call(n.broker, client.Request{Code: wire.RequestPopMessage, Header: &wire.PopMessageRequestHeader{
		ConsumerGroup: name, Topic: name, QueueID: -1, MaxMsgNums: count, InvisibleTime: invisibleMs, PollTime: 10_000}})
	n.check(wire.DecodeHeader(response, &h))
	return h, n.bodiesOf(response)
}

func (n *savedNode) bodiesOf(response *wire.Command) (bodies []string) {
	var v message.View
	for rest := response.Body; len(rest) > 0; rest = rest[v.Size:] {
		n.check(message.ParseView(rest, &v))
		bodies = append(bodies, string(v.Body))
	}
	return bodies
}

func TestStoresOfAllReleasesOpenWhole(t *testing.T) {
	t.Parallel()
	saveReleaseIfAsked(t)
	changelog, err := os.ReadFile("../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, heading := range regexp.MustCompile(`(?m)^## (\d+\.\d+\.\d+)`).FindAllSubmatch(changelog, -1) {
		t.Run(string(heading[1]), func(t *testing.T) {
			t.Parallel()
			n := newSavedNode(t, string(heading[1]))
			n.unpack()
			n.open()
		})
	}
}

func (n *savedNode) archive() string { return filepath.Join(releasesDir, n.release+".tar.zst") }

func (n *savedNode) unpack() {
	file, err := os.Open(n.archive())
	if err != nil {
		n.t.Fatalf(`%v; "make save-release" writes it`, err)
	}
	defer file.Close()
	stream, err := zstd.NewReader(file)
	n.check(err)
	defer stream.Close()
	for files := tar.NewReader(stream); ; {
		h, err := files.Next()
		if err == io.EOF {
			return
		}
		n.check(err)
		path := filepath.Join(n.dir, h.Name)
		if h.Typeflag == tar.TypeDir {
			n.check(os.MkdirAll(path, 0o750))
			continue
		}
		content, err := io.ReadAll(files)
		n.check(err)
		n.check(os.WriteFile(path, content, 0o600))
	}
}

// open starts this build on the store, and compares all that the release was given.
func (n *savedNode) open() {
	n.run = func(args []string) (string, int) {
		var output strings.Builder
		code := Main("v9.9.9", args, &output, &output)
		return output.String(), code
	}
	expectCommand(n.t, "dump --verify --store "+filepath.Join(n.dir, "store"), exit.OK, "0 findings")

	// The second delay level becomes short, so that its waiting messages are delivered. Nothing
	// expires, however old the store is.
	// The broker chooses its own port, because it also needs a free port two below.
	settings := append(n.settings, "messageDelayLevel=1s 1s", "fileReservedTime=1000000", "listenPort=0")
	var log testutil.Log
	server, err := node.Start(config.Arguments{Settings: settings}, &log)
	n.check(err)
	n.broker = server.Addrs().Broker
	defer func() {
		err := server.Stop()
		// The kill has come between a delivery and its checkpoint, so this line is right.
		others := strings.ReplaceAll(log.String(), "skipping delayed messages that were delivered before the crash", "")
		if err != nil || n.t.Failed() || regexp.MustCompile(`level=ERROR|corrupt|skipping`).MatchString(others) {
			n.t.Errorf("stopped with %v:\n%s", err, log.String())
		}
	}()

	// The controller still knows the replica, and elects it again.
	n.await("cluster replicas", n.broker+" master")
	const topics = "batch compacted delayed halves idempotent lite orders popped renewed timers"
	n.await("topic list --template {{.topic}}", "^"+bothGenerations(topics)+"$")
	n.await("group list --template {{.group}}", "^"+bothGenerations("billing popped")+"$")
	n.await("user list --template {{.user}}", "^new-shop old-shop root$")
	if n.release != "0.1.0" { // whose controller has no catalog
		n.await("config get popPollingSize --template {{.value}}", "^500 .* from the catalog")
	}
	for _, g := range generations {
		n.compare(g)
	}
}

// bothGenerations returns the sorted names of both generations.
func bothGenerations(names string) string {
	var all []string
	for _, g := range generations {
		for name := range strings.FieldsSeq(names) {
			all = append(all, g+"-"+name)
		}
	}
	return strings.Join(slices.Sorted(slices.Values(all)), " ")
}

// compare checks the state that fill has created for a generation.
func (n *savedNode) compare(g string) {
	// Light queues are not read from the tier, so only their offsets outlast the log.
	firstLite, lightFrom, wantLight := "0", int64(0), "[a1 a2 a3 a4]"
	if g == "old" {
		firstLite, lightFrom = "2", 3
		wantLight = "[a4]"
	}
	for _, c := range [][2]string{
		{"consume @orders --template {{.offset}},{{.tag}},{{join~.keys~\"\"}},{{.properties.region}},{{.body}}",
			"^0,paid,k,eu,a1 1,paid,k,eu,a2 2,paid,k,eu,a3$"},
		{"message key @orders k --template {{.body}}", "^a1 a2 a3$"},
		{"consume @orders --group @billing --raw --access-key @shop", "^a2 a3$"},
		{"dlq list @billing --template {{.body}}", "^a1$"},
		{"group describe @billing --json", `"retries":3\b`},
		{"topic describe @idempotent --json", `"idempotence.window":"600"`},
		{"consume @renewed --raw", "^second$"},
		{"consume @batch --raw", "^b1 b2$"},
		{"consume @compacted --raw", "^(c1 )?c2$"},
		{"consume @delayed --raw", "^delivered waiting$"},
		{"consume @timers --raw", "^delivered$"},
		{"message timers @timers --template {{.topic}}", "^@timers$"},
		{"consume @halves --raw", "^committed$"},
		{"message transactions @halves --template {{.id}}", "^" + g + "open$"},
		{"lite describe @lite session", " broker-a " + firstLite + " 2 "},
		{"acl get @shop --template {{.resource}}", "^Group:@billing Topic:@orders$"},
		{"quota list --json", `"subject":"Topic:@orders","produceMessages":500\b`},
	} {
		n.await(strings.ReplaceAll(c[0], "@", g+"-"), strings.ReplaceAll(c[1], "@", g+"-"))
	}

	// p1 was popped and has become visible again, p2 was acknowledged, and p3 was never popped.
	var popped []string
	for len(popped) < 2 {
		_, bodies := n.pop(g+"-popped", 32, 3_600_000)
		popped = append(popped, bodies...)
	}
	slices.Sort(popped)
	n.await("produce "+g+"-orders a4 --property INNER_MULTI_DISPATCH=%LMQ%"+g, "")
	var light []string
	for !slices.Contains(light, "a4") {
		light = append(light, n.bodiesOf(n.call(n.broker, pullRequest(g+"-billing", "%LMQ%"+g, 0, lightFrom+int64(len(light)), 32)))...)
	}
	var value wire.GetKVConfigResponseHeader
	n.check(wire.DecodeHeader(n.call(n.nameServer, client.Request{Code: wire.RequestGetKVConfig,
		Header: wire.KVConfigRequestHeader{Namespace: "saved", Key: g}}), &value))
	var modes struct {
		MessageRequestModeMap map[string]map[string]struct{ Mode string }
	}
	n.check(json.Unmarshal(n.call(n.broker, client.Request{Code: wire.RequestGetAllMessageRequestMode}).Body, &modes))
	got := fmt.Sprint(popped, light, *value.Value, modes.MessageRequestModeMap[g+"-popped"][g+"-popped"])
	want := "[p1 p3] " + wantLight + "kept{POP}"
	testutil.Equal(n.t, "the popped and the light messages, the name server's value and the request mode", got, want)
}

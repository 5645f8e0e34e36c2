//go:build integration

package interop

import (
	"bytes"
	"compress/zlib"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// commandLine runs the binary's client commands. Arguments are separated by spaces, and ~ stands
// for a space within one.
type commandLine struct {
	*testing.T
	namesrv, addr string
	stdin         string
	flags         string // added to each line
}

func (c commandLine) run(line string) (stdout, stderr string, code int) {
	c.Helper()
	args := strings.Fields(line + " " + c.flags)
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "~", " ")
	}
	var out, errs strings.Builder
	cmd := command(bed.dir, peregrineBinary(c.T), append([]string{"-n", c.namesrv, "--timeout", "30s"}, args...)...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(c.stdin), &out, &errs
	if err := cmd.Run(); cmd.ProcessState == nil {
		c.Fatal(err)
	}
	return out.String(), errs.String(), cmd.ProcessState.ExitCode()
}

func (c commandLine) ok(line string) string {
	c.Helper()
	out, errs, code := c.run(line)
	if code != 0 {
		c.Fatalf("%s: exit code %d: %s", line, code, errs)
	}
	return out
}

// fails expects one line on stderr that contains want.
func (c commandLine) fails(line, want string) {
	c.Helper()
	if _, errs, code := c.run(line); code == 0 || strings.Count(errs, "\n") != 1 || !strings.Contains(errs, want) {
		c.Fatalf("%s: exit code %d, stderr %q; want one line with %q", line, code, errs, want)
	}
}

// fields returns the named fields of each JSON line as "a,b a,b".
func (c commandLine) fields(out, names string) string {
	c.Helper()
	var rows []string
	for line := range strings.Lines(out) {
		var object map[string]any
		decoder := json.NewDecoder(strings.NewReader(line))
		decoder.UseNumber()
		must(c.T, decoder.Decode(&object))
		var cells []string
		for name := range strings.SplitSeq(names, ",") {
			cells = append(cells, fmt.Sprint(object[name]))
		}
		rows = append(rows, strings.Join(cells, ","))
	}
	return strings.Join(rows, " ")
}

// is runs a command once with --json and compares the named fields.
func (c commandLine) is(line, names, want string) {
	c.Helper()
	if got := c.fields(c.ok(line+" --json"), names); got != want {
		c.Fatalf("%s: %s = %q, want %q", line, names, got, want)
	}
}

// becomes repeats is for a read-only command, since routes, queues and the index lag behind.
func (c commandLine) becomes(line, names, want string) {
	c.Helper()
	must(c.T, retry(30*time.Second, func() error {
		out, errs, code := c.run(line + " --json")
		if got := c.fields(out, names); code != 0 || got != want {
			return fmt.Errorf("%s: %s = %q, want %q; %s", line, names, got, want, errs)
		}
		return nil
	}))
}

func (c commandLine) createTopic(topic string, queues int) {
	c.Helper()
	c.ok(fmt.Sprintf("topic create %s -q %d", topic, queues))
	c.becomes("topic describe "+topic, "messages", "0")
}

// connect returns a connection that reports a stack when the broker asks for one.
func (c commandLine) connect() *wireclient.Client {
	conn, err := wireclient.Dial(c.addr, wire.EncodingJSON, 30*time.Second)
	must(c.T, err)
	peer := wireclient.New(conn, wireclient.Options{Handler: func(*wireclient.Client, *wire.Command) wire.Reply {
		return wire.Reply{Body: []byte(`{"jstack":"main\n\tat Blocked.run\n","mqTable":{{"queueId":0}:{}}}`)}
	}})
	c.Cleanup(peer.Close)
	return peer
}

func (c commandLine) request(peer *wireclient.Client, code wire.RequestCode, header any, body []byte) {
	c.Helper()
	_, err := peer.Call(c.Context(), code, header, body)
	must(c.T, err)
}

// join connects a push consumer.
func (c commandLine) join(group string, topics ...string) *wireclient.Client {
	consumer := wire.ConsumerData{GroupName: group, ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
		ConsumeFromWhere: wire.ConsumeFromFirstOffset}
	for _, topic := range topics {
		subscription, _ := wire.BuildSubscription(topic, "*", "")
		consumer.SubscriptionDataSet = append(consumer.SubscriptionDataSet, subscription)
	}
	peer := c.connect()
	c.request(peer, wire.RequestHeartBeat, nil, wire.EncodeBody(wire.HeartbeatData{ClientID: "app@1",
		ProducerDataSet: []wire.ProducerData{}, ConsumerDataSet: []wire.ConsumerData{consumer}}))
	return peer
}

func TestCommandLine(t *testing.T) {
	t.Parallel()
	testCommandLine(t, startBroker(t, settings{}, true))
}

func testCommandLine(t *testing.T, broker Broker) {
	for name, scenario := range map[string]func(commandLine){"messages": cliMessages, "bodies": cliBodies, "follow": cliFollow,
		"topics": cliTopics, "groups": cliGroups, "dead letters": cliDeadLetters, "brokers": cliBrokers, "apply": cliApply} {
		t.Run(name, func(t *testing.T) { scenario(commandLine{T: t, namesrv: broker.NameServer(), addr: broker.Addr()}) })
	}
}

func cliMessages(c commandLine) {
	first := c.ok("produce orders one -q 3 -t paid -k k1 -k k2 -p region=eu --json") // creates the topic
	c.becomes("consume orders", "body,tag,keys,queue", "one,paid,[k1 k2],3")
	time.Sleep(5 * time.Millisecond) // store times must differ
	middle := time.Now().Format(time.RFC3339Nano)
	c.stdin = "two\n\nthree\r\n"
	c.is("produce orders -q 1 -t Aa -p region=us", "queue,offset", "1,0 1,1")
	c.becomes("consume orders", "body", "one two three") // by time, not by queue
	c.is("consume orders -c 2", "body", "one two")
	c.is("consume orders --from "+middle, "body", "two three")
	c.is("consume orders --from -1", "body", "one three")
	c.is("consume orders --from 1 -q 1", "body", "three")
	c.is("consume orders --from end", "body", "")
	c.is("consume orders -t paid~||~other", "body", "one")
	c.is("consume orders -t BB", "body", "") // has the hash of Aa

	c.fails("consume orders --sql region='eu' -g sql", "enablePropertyFilter=true")
	c.is("config set enablePropertyFilter=true --yes", "from,to", "false,true")
	c.fails("consume orders --sql region=== -g sql", "code 23")
	c.fails("group lag sql", "does not exist")
	c.is("consume orders --sql region='us'", "body", "two three")

	c.becomes("message key orders k2", "body", "one")
	c.is("message id orders "+c.fields(first, "id"), "body", "one")
	c.is("message id orders "+c.fields(first, "offsetId"), "body", "one")
	c.is("message offset orders 1 1", "body", "three")
	c.fails("message offset orders 1 2", "no message at offset 2")
	c.fails("message key orders k3", "no message with the key")
	if out := c.ok("message key orders k1"); !strings.Contains(out, "region=eu\n") {
		c.Error(out)
	}

	c.createTopic("later", 1)
	c.is("produce later tomorrow --delay 24h", "offset", "<nil>")
	c.is("produce later hour --delay-level 17", "offset", "<nil>")
	c.ok("produce later soon --delay 1ms")
	c.becomes("consume later", "body", "soon")
}

func cliBodies(c commandLine) {
	c.createTopic("bodies", 1)
	peer, codecs := c.connect(), map[int32]func(io.Writer) io.WriteCloser{
		message.SysFlagCompressionZLIB: func(w io.Writer) io.WriteCloser { return zlib.NewWriter(w) },
		message.SysFlagCompressionLZ4:  func(w io.Writer) io.WriteCloser { return lz4.NewWriter(w) },
		message.SysFlagCompressionZSTD: func(w io.Writer) io.WriteCloser { z, _ := zstd.NewWriter(w); return z },
	}
	h := SendHeader("bodies", 0, "")
	for flag, codec := range codecs {
		var body bytes.Buffer
		w := codec(&body)
		io.WriteString(w, "plain")
		must(c.T, w.Close())
		h.SysFlag = message.SysFlagCompressed | flag
		c.request(peer, wire.RequestSendMessageV2, h, body.Bytes())
	}
	c.request(peer, wire.RequestSendMessageV2, h, []byte("invalid"))
	const hostile = "\x1b[2J\u009b\u202e\a"
	c.stdin = "a\n\xff" + hostile
	c.ok("produce bodies --file - -t " + hostile + " -k " + hostile + " -p " + hostile + "=" + hostile)
	c.becomes("consume bodies", "body,bodyBase64", "plain,<nil> plain,<nil> plain,<nil> invalid,<nil> <nil>,YQr/G1sySsKb4oCuBw==")
	for _, line := range []string{"consume bodies", "consume bodies --json", "message offset bodies 0 4"} {
		if out := c.ok(line); strings.ContainsAny(out, "\x1b\u009b\u202e\a") || !utf8.ValidString(out) {
			c.Errorf("%s: %q", line, out)
		}
	}
	if out := c.ok("consume bodies --raw --from -1"); out != c.stdin+"\n" {
		c.Errorf("raw body: %q", out)
	}
	if _, errs, _ := c.run("consume bodies"); !strings.Contains(errs, "cannot be decompressed") {
		c.Errorf("no warning: %q", errs)
	}
}

func cliFollow(c commandLine) {
	c.createTopic("live", 2)
	c.ok("produce live old -q 0")
	var out testutil.Log
	dir := c.TempDir()
	p, err := StartProcess("consume", dir+"/log", command(dir, peregrineBinary(c.T), "consume", "live", "-f", "--raw", "-g", "tail",
		"-n", c.namesrv, "--timeout", "30s"), func(line []byte) { out.Write(append(line, ' ')) })
	must(c.T, err)
	defer p.kill()
	testutil.Eventually(c, "the old message", func() bool { return out.String() == "old " })
	c.ok("produce live new newer -q 1")
	testutil.Eventually(c, "the new messages", func() bool { return out.String() == "old new newer " })
	if err := p.Stop(syscall.SIGINT, 30*time.Second); err != nil || p.ExitCode() != 0 {
		c.Fatalf("exit code %d, %v: %s", p.ExitCode(), err, LogTail(p.LogFile))
	}
	c.is("group lag tail", "offset,lag", "1,0 2,0")
}

func cliTopics(c commandLine) {
	c.ok("topic create fifo -q 3 --type fifo")
	c.fails("topic create fifo", "already exists")
	c.becomes("topic describe fifo", "messages", "0")
	c.is("produce fifo a b --sharding-key k", "queue", "2 2")
	c.ok("topic update fifo --perm r")
	c.becomes("topic describe fifo", "messages", "2")
	c.is("consume fifo -g drainer", "body", "a b")
	c.fails("topic update fifo -q 2", "--yes")
	c.ok("topic update fifo -q 4 --write-queues 1")
	if list := c.fields(c.ok("topic list --json"), "topic,type,readQueues,writeQueues,perm"); !strings.Contains(list, "fifo,FIFO,4,1,r") ||
		strings.ContainsAny(list, "%_") || strings.Contains(list, "TBW102") {
		c.Errorf("topics: %s", list)
	}
	completion, err := command(bed.dir, peregrineBinary(c.T), "__complete", "consume", "-n", c.namesrv, "--timeout=30s", "fi").Output()
	if err != nil || string(completion) != "fifo\n:4\n" {
		c.Errorf("completion: %q, %v", completion, err)
	}
	c.fails("topic delete fifo", "delete topic fifo with 2 messages")
	c.is("topic describe fifo", "messages", "2")
	c.is("topic delete fifo --yes", "action", "deleted")
	c.fails("consume fifo", "does not exist")
}

func cliGroups(c commandLine) {
	c.createTopic("jobs", 1)
	c.ok("produce jobs a b c d")
	c.becomes("consume jobs", "body", "a b c d")
	c.is("consume jobs -g workers -c 1", "body", "a")
	c.is("group lag workers", "topic,offset,lag", "jobs,1,3")
	c.is("consume jobs -g workers -c 2", "body", "b c")
	c.is("group seek workers --to beginning --dry-run", "from,to,lag,applied", "3,0,4,false")
	c.fails("group seek workers --to beginning", "skip 0 messages and repeat 3")
	c.is("group lag workers", "lag", "1")
	c.is("group seek workers jobs --to 1 --yes", "to,applied", "1,true")
	c.is("consume jobs -g workers", "body", "b c d")
	c.is("group lag workers", "lag", "0")
	c.ok("config set useServerSideResetOffset=false --yes")
	c.ok("group seek workers --to -2 --yes")
	c.is("group lag workers", "lag", "2")

	member := c.join("workers", "jobs")
	c.fails("group seek workers --to end --yes", "stop its consumers")
	c.ok("config set useServerSideResetOffset=true --yes")
	c.is("group members workers", "clientId,version,type", "app@1,5.5.0,push")
	c.is("group stack workers app@1", "stack", "main\n\tat Blocked.run\n")
	if list := c.fields(c.ok("group list --json"), "group,members,lag,topics"); !strings.Contains(list, "workers,1,2,[jobs]") ||
		strings.Contains(list, "_") {
		c.Errorf("groups: %s", list)
	}
	c.fails("consume jobs -g workers", "1 member online")
	c.fails("group delete workers --yes", "1 member online")
	member.Close()
	c.becomes("group members workers", "clientId", "")

	c.ok("group update workers --retries 3")
	c.ok("group update workers --paused")
	c.is("group describe workers", "retries,paused,orderly", "3,true,false")
	c.fails("consume jobs -g workers", "code 16")
	c.fails("group create workers", "already exists")
	c.fails("group delete workers", "--yes")
	c.ok("group delete workers --yes")
	c.fails("group describe workers", "does not exist")
	c.ok("group create workers --orderly")
	c.is("group lag workers", "lag", "")
}

// cliMakeLetters gives the group post the dead letters a to e, and returns their ids.
func cliMakeLetters(c commandLine) []string {
	c.createTopic("mail", 1)
	c.ok("group create post")
	out, peer := c.ok("produce mail a b c d e -t tag --json"), c.connect()
	ids := strings.Fields(c.fields(out, "id"))
	c.becomes("consume mail", "body", "a b c d e")
	for id := range strings.FieldsSeq(c.fields(out, "offsetId")) {
		_, phy, err := message.ParseOffsetMsgID([]byte(id))
		must(c.T, err)
		c.request(peer, wire.RequestConsumerSendMsgBack, wire.ConsumerSendMsgBackRequestHeader{Offset: int64(phy), Group: "post",
			DelayLevel: -1, MaxReconsumeTimes: new(int32(16))}, nil)
	}
	c.becomes("dlq list", "group,pending,total", "post,5,5")
	return ids
}

// cliDeadLetters covers what Apache RocketMQ can do too.
func cliDeadLetters(c commandLine) {
	ids, peer := cliMakeLetters(c), c.connect()
	c.fails("dlq redrive post --to-topic", "deliver 5 dead letters")
	c.fails("dlq redrive post --to-topic --yes --id "+ids[0]+" --id other", `no pending dead letter "other"`)
	lock := wire.LockBatchBody{ClientID: "other", ConsumerGroup: "PEREGRINE_REDRIVE",
		MQSet: []wire.MessageQueue{{BrokerName: c.fields(c.ok("cluster --json"), "broker"), Topic: "%DLQ%post"}}}
	c.request(peer, wire.RequestLockBatchMQ, nil, wire.EncodeBody(lock))
	c.fails("dlq redrive post --to-topic --yes", "another redrive")
	c.request(peer, wire.RequestUnlockBatchMQ, nil, wire.EncodeBody(lock))
	c.is("dlq skip post -c 3 --yes", "id", strings.Join(ids[:3], " "))

	// A failed send leaves the letter pending.
	c.ok("topic update mail --perm r")
	must(c.T, retry(30*time.Second, func() error {
		if _, errs, _ := c.run("dlq redrive post --to-topic --dry-run"); !strings.Contains(errs, "stays pending") {
			return fmt.Errorf("the route is still writable: %s", errs)
		}
		return nil
	}))
	c.fails("dlq redrive post --to-topic --yes", "stays pending")
	c.is("dlq list post", "body", "d e")
	c.ok("topic update mail --perm rw")
	c.becomes("dlq redrive post --to-topic --dry-run", "to", "mail mail")

	c.is("dlq redrive post --to-topic --yes -c 1", "outcome", "sent")
	c.is("dlq skip post -c 1 --yes", "id", ids[4])
	c.becomes("consume mail", "body", "a b c d e d")
	c.is("dlq list", "pending,total", "0,5")
	c.is("dlq redrive post --to-topic --yes --again -c 1", "id,outcome", ids[0]+",sent")
	c.is("dlq list post", "body", "")
}

func cliBrokers(c commandLine) {
	c.is("cluster", "addr,version", c.addr+",5.5.0")
	c.is("config set fileReservedTime=100 --yes", "to", "100")
	c.fails("config set fileReservedTime=1", "--yes")
	c.fails("config set fileReservedTime=1 noSuchKey=1 --yes", "no setting")
	c.is("config get fileReservedTime", "value", "100")
	c.ok("config set deleteWhen=03;04 --yes")
	c.is("config get deleteWhen", "value", "03;04")
	if !slices.Contains(strings.Fields(c.ok("cluster status")), "commitLogMaxOffset") {
		c.Error("the status lacks commitLogMaxOffset")
	}
	c.createTopic("watched", 1)
	if out := c.ok("top -c 2 -i 100ms --rows 100"); strings.Count(out, "\nwatched ") != 2 || strings.Contains(out, "\x1b") {
		c.Error(out)
	}
	c.is("top -c 1 -i 100ms", "error", "<nil>")
	c.fails("topic list --broker other", "no broker matches")
	c.fails("topic list -n "+c.addr, "port of a name server")
	c.is("cluster -n 127.0.0.1:1;"+c.namesrv, "addr", c.addr)
}

func TestCommandLineWithSeveralBrokers(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.is("topic create T -q 1 -b p2", "brokers", "[p2]")
	c.is("topic create T -q 1", "brokers", "[p1]")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
	c.ok("produce T m m m m --spread -k key")
	c.becomes("topic describe T", "messages", "4")
	c.becomes("message key T key", "body", "m m m m")
	c.fails("message offset T 0 0", "--broker")
	c.is("message offset T 0 1 -b p2", "broker,offset", "p2,1")
	c.is("consume T -g G", "body", "m m m m")
	c.ok("group seek G --to -1 --yes -b p1")
	c.is("group lag G", "broker,lag", "p1,1 p2,0")

	// One broker is registered but cannot be reached: nothing changes on the others.
	ghost := commandLine{T: t, addr: c.namesrv}.connect()
	c.request(ghost, wire.RequestRegisterBroker, wire.RegisterBrokerRequestHeader{BrokerName: "p3", BrokerAddr: "127.0.0.1:1",
		ClusterName: "DefaultCluster", HAServerAddr: "127.0.0.1:2"},
		[]byte(`{"topicConfigSerializeWrapper":{"topicConfigTable":{"T":{"topicName":"T"},"V":{"topicName":"V"}}}}`))
	for _, line := range []string{"topic create U", "topic delete T --yes", "group delete G --yes", "config set fileReservedTime=1 --yes",
		"cluster"} {
		c.fails(line, "cannot connect to broker p3 at 127.0.0.1:1")
	}
	ghost.Close()
	c.becomes("cluster", "broker", "p1 p2")
	c.is("topic list", "topic,broker", "T,p1 T,p2")
	c.is("group list", "group,lag", "G,1")
	c.ok("cluster retire p3 --stopped --yes")
	c.is("topic delete T --yes", "brokers", "[p1 p2]")
	c.is("topic list", "topic", "")
}

// twoBrokers starts p1 and p2 with a name server of their own.
func twoBrokers(t *testing.T) commandLine {
	peregrineOnly(t)
	port := freePort(t)
	c := commandLine{T: t, namesrv: address(port)}
	launchNamesrv(t, t.TempDir(), port)
	launchBroker(t, "p1", c.namesrv)
	launchBroker(t, "p2", c.namesrv)
	c.becomes("cluster", "broker", "p1 p2")
	return c
}

func TestWriteQueuesAreCheckedAgainstTheCopiedTopic(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.fails("topic create T --write-queues 12", "exceeds the 8 queues")
	c.ok("topic create T -q 16 -b p1")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6})
	c.fails("topic create T --write-queues 17", "exceeds the 16 queues")
	c.ok("topic create T --write-queues 12")
	c.is("topic list -b p2", "readQueues,writeQueues", "16,12")
}

func TestAnOrderedTopicSpreadsOnlyOnceItIsDrained(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.ok("topic create T -q 1 -b p1 --type fifo --attribute reserve.time=99")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6})
	c.ok("produce T a b")
	c.becomes("topic describe T", "messages", "2")
	c.fails("topic create T -b p2", "it is writable on p1")
	c.ok("topic update T --perm r")
	c.fails("topic create T -b p2", "no group has consumed")
	c.is("consume T -g G --count 1", "body", "a")
	c.fails("topic create T", "group G has yet to consume 1 message on p1")
	c.is("consume T -g G", "body", "b")
	c.is("topic create T -q 2", "brokers", "[p2]")
	c.is("topic list -b p2", "readQueues,perm,attributes", "2,r,map[message.type:FIFO reserve.time:99]")
}

func TestALiteTopicSpreadsOnlyOnceBothKindsOfGroupsHaveDrainedIt(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.ok("topic create T -q 1 -b p1 --type lite")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6})
	c.ok("produce T a b --lite-topic chat")
	c.becomes("topic describe T", "messages", "2")
	c.ok("topic update T --perm r")
	c.is("consume T -g Ordinary --count 1", "body", "a")
	c.fails("topic create T", "group Ordinary has yet to consume 1 message")
	c.is("consume T -g Ordinary", "body", "b")
	c.ok("group create Lite --attribute lite.bind.topic=T --attribute lite.sub.wildcard=true")
	c.fails("topic create T", "group Lite has yet to consume 2 messages")
	c.ok("group delete Lite --yes")
	c.is("topic create T", "brokers", "[p2]")
}

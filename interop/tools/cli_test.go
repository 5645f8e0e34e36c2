//go:build integration

package tools

import (
	"bytes"
	"compress/zlib"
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
	"peregrine/interop"
	"peregrine/wire"
)

func TestCommandLine(t *testing.T) {
	t.Parallel()
	testCommandLine(t, interop.StartBroker(t, interop.BrokerConfig{}, true))
}

func testCommandLine(t *testing.T, broker interop.Broker) {
	for name, scenario := range map[string]func(interop.CommandLine){"messages": cliMessages, "bodies": cliBodies, "follow": cliFollow,
		"topics": cliTopics, "groups": cliGroups, "dead letters": cliDeadLetters, "brokers": cliBrokers, "apply": cliApply,
		"keys": cliKeys} {
		t.Run(name, func(t *testing.T) {
			scenario(interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()})
		})
	}
}

// cliKeys sends more messages with one key than Apache RocketMQ returns at once. Its index tells
// times apart only by the second.
func cliKeys(c interop.CommandLine) {
	var bodies []string
	for round := range 4 {
		time.Sleep(2 * time.Second)
		for n := range 30 {
			bodies = append(bodies, fmt.Sprint(30*round+n))
		}
		c.Stdin = strings.Join(bodies[30*round:], "\n")
		c.OK("produce keyed -k many")
	}
	c.Becomes("message key keyed many", "body", strings.Join(bodies, " "))
}

func cliMessages(c interop.CommandLine) {
	first := c.OK("produce orders one -q 3 -t paid -k k1 -k k2 -p region=eu --json") // creates the topic
	c.Becomes("consume orders", "body,tag,keys,queue", "one,paid,[k1 k2],3")
	time.Sleep(5 * time.Millisecond) // store times must differ
	middle := time.Now().Format(time.RFC3339Nano)
	c.Stdin = "two\n\nthree\r\n"
	c.Is("produce orders -q 1 -t Aa -p region=us", "queue,offset", "1,0 1,1")
	c.Becomes("consume orders", "body", "one two three") // by time, not by queue
	c.Is("consume orders -c 2", "body", "one two")
	c.Is("consume orders --from "+middle, "body", "two three")
	c.Is("consume orders --from -1", "body", "one three")
	c.Is("consume orders --from 1 -q 1", "body", "three")
	c.Is("consume orders --from end", "body", "")
	c.Is("consume orders -t paid~||~other", "body", "one")
	c.Is("consume orders -t BB", "body", "") // has the hash of Aa
	c.Is("consume orders -g partial -q 3", "body", "one")
	c.Is("consume orders -g partial --from end", "body", "two three") // the group is not new, although queue 1 has no offset

	c.Fails("consume orders --sql region='eu' -g sql", "enablePropertyFilter=true")
	c.Is("config set enablePropertyFilter=true --yes", "from,to", "false,true")
	c.Fails("consume orders --sql region=== -g sql", "code 23")
	c.Fails("group lag sql", "does not exist")
	c.Is("consume orders --sql region='us'", "body", "two three")

	c.Becomes("message key orders k2", "body", "one")
	c.Is("message id orders "+c.Fields(first, "id"), "body", "one")
	c.Is("message id orders "+c.Fields(first, "offsetId"), "body", "one")
	c.Is("message offset orders 1 1", "body", "three")
	c.Fails("message offset orders 1 2", "no message at offset 2")
	c.Is("message key orders k2 --to "+middle, "body", "one")
	c.Fails("message key orders k2 --from "+middle, "no message with the key")
	c.Fails("message key orders k3", "no message with the key")
	if out := c.OK("message key orders k1"); !strings.Contains(out, "region=eu\n") {
		c.Error(out)
	}

	c.CreateTopic("later", 1)
	c.Is("produce later tomorrow --delay 24h", "offset", "<nil>")
	c.Is("produce later hour --delay-level 17", "offset", "<nil>")
	c.OK("produce later soon --delay 1ms")
	c.Becomes("consume later", "body", "soon")
}

func cliBodies(c interop.CommandLine) {
	c.CreateTopic("bodies", 1)
	peer, codecs := c.Connect(), map[int32]func(io.Writer) io.WriteCloser{
		message.SysFlagCompressionZLIB: func(w io.Writer) io.WriteCloser { return zlib.NewWriter(w) },
		message.SysFlagCompressionLZ4:  func(w io.Writer) io.WriteCloser { return lz4.NewWriter(w) },
		message.SysFlagCompressionZSTD: func(w io.Writer) io.WriteCloser { z, _ := zstd.NewWriter(w); return z },
	}
	h := interop.SendHeader("bodies", 0, "")
	for flag, codec := range codecs {
		var body bytes.Buffer
		w := codec(&body)
		io.WriteString(w, "plain")
		interop.Must(c.T, w.Close())
		h.SysFlag = message.SysFlagCompressed | flag
		c.Request(peer, wire.RequestSendMessageV2, h, body.Bytes())
	}
	c.Request(peer, wire.RequestSendMessageV2, h, []byte("invalid"))
	const hostile = "\x1b[2J\u009b\u202e\a"
	c.Stdin = "a\n\xff" + hostile
	c.OK("produce bodies --file - -t " + hostile + " -k " + hostile + " -p " + hostile + "=" + hostile)
	c.Becomes("consume bodies", "body,bodyBase64", "plain,<nil> plain,<nil> plain,<nil> invalid,<nil> <nil>,YQr/G1sySsKb4oCuBw==")
	for _, line := range []string{"consume bodies", "consume bodies --json", "message offset bodies 0 4"} {
		if out := c.OK(line); strings.ContainsAny(out, "\x1b\u009b\u202e\a") || !utf8.ValidString(out) {
			c.Errorf("%s: %q", line, out)
		}
	}
	if out := c.OK("consume bodies --raw --from -1"); out != c.Stdin+"\n" {
		c.Errorf("raw body: %q", out)
	}
	if _, errs, _ := c.Try("consume bodies"); !strings.Contains(errs, "cannot be decompressed") {
		c.Errorf("no warning: %q", errs)
	}
}

func cliFollow(c interop.CommandLine) {
	c.CreateTopic("live", 2)
	c.OK("produce live old -q 0")
	var out testutil.Log
	dir := c.TempDir()
	p, err := interop.StartProcess("consume", dir+"/log", interop.Command(dir, interop.PeregrineBinary(c.T), "consume",
		"live", "-f", "--raw", "-g", "tail",
		"-n", c.Namesrv, "--timeout", "30s"), func(line []byte) { out.Write(append(line, ' ')) })
	interop.Must(c.T, err)
	defer p.Kill()
	testutil.Eventually(c, "the old message", func() bool { return out.String() == "old " })
	c.OK("produce live new newer -q 1")
	testutil.Eventually(c, "the new messages", func() bool { return out.String() == "old new newer " })
	if err := p.Stop(syscall.SIGINT, 30*time.Second); err != nil || p.ExitCode() != 0 {
		c.Fatalf("exit code %d, %v: %s", p.ExitCode(), err, interop.LogTail(p.LogFile))
	}
	c.Is("group lag tail", "offset,lag", "1,0 2,0")
}

func cliTopics(c interop.CommandLine) {
	c.OK("topic create fifo -q 3 --type fifo")
	c.Fails("topic create fifo", "already exists")
	c.Becomes("topic describe fifo", "messages", "0")
	c.Is("produce fifo a b --sharding-key k", "queue", "2 2")
	c.OK("topic update fifo --perm r")
	c.Becomes("topic describe fifo", "messages", "2")
	c.Is("consume fifo -g drainer", "body", "a b")
	c.Fails("topic update fifo -q 2", "--yes")
	c.OK("topic update fifo -q 4 --write-queues 1")
	if list := c.Fields(c.OK("topic list --json"), "topic,type,readQueues,writeQueues,perm"); !strings.Contains(list, "fifo,FIFO,4,1,r") ||
		strings.ContainsAny(list, "%_") || strings.Contains(list, "TBW102") {
		c.Errorf("topics: %s", list)
	}
	completion, err := interop.Command(interop.SuiteDir, interop.PeregrineBinary(c.T), "__complete", "consume", "-n",
		c.Namesrv, "--timeout=30s", "fi").Output()
	if err != nil || string(completion) != "fifo\n:4\n" {
		c.Errorf("completion: %q, %v", completion, err)
	}
	c.Fails("topic delete fifo", "delete topic fifo with 2 messages")
	c.Is("topic describe fifo", "messages", "2")
	c.Is("topic delete fifo --yes", "action", "deleted")
	c.Fails("consume fifo", "does not exist")
}

func cliGroups(c interop.CommandLine) {
	c.CreateTopic("jobs", 1)
	c.OK("produce jobs a b c d")
	c.Becomes("consume jobs", "body", "a b c d")
	c.Is("consume jobs -g workers -c 1", "body", "a")
	c.Is("group lag workers", "topic,offset,lag", "jobs,1,3")
	c.Is("consume jobs -g workers -c 2", "body", "b c")
	c.Is("group seek workers --to beginning --dry-run", "from,to,lag,applied", "3,0,4,false")
	c.Fails("group seek workers --to beginning", "skip 0 messages and repeat 3")
	c.Is("group lag workers", "lag", "1")
	c.Is("group seek workers jobs --to 1 --yes", "to,applied", "1,true")
	c.Is("consume jobs -g workers", "body", "b c d")
	c.Is("group lag workers", "lag", "0")
	c.OK("config set useServerSideResetOffset=false --yes")
	c.OK("group seek workers --to -2 --yes")
	c.Is("group lag workers", "lag", "2")

	member := c.Join("workers", "jobs")
	c.Fails("group seek workers --to end --yes", "stop its consumers")
	c.OK("config set useServerSideResetOffset=true --yes")
	c.Is("group members workers", "clientId,version,type", "app@1,5.5.0,push")
	c.Is("group stack workers app@1", "stack", "main\n\tat Blocked.run\n")
	if list := c.Fields(c.OK("group list --json"), "group,members,lag,topics"); !strings.Contains(list, "workers,1,2,[jobs]") ||
		strings.Contains(list, "_") {
		c.Errorf("groups: %s", list)
	}
	c.Fails("consume jobs -g workers", "1 member online")
	c.Fails("group delete workers --yes", "1 member online")
	member.Close()
	c.Becomes("group members workers", "clientId", "")

	c.OK("group update workers --retries 3")
	c.OK("group update workers --paused")
	c.Is("group describe workers", "retries,paused,orderly", "3,true,false")
	c.Fails("consume jobs -g workers", "code 16")
	c.Fails("group create workers", "already exists")
	c.Fails("group delete workers", "--yes")
	c.OK("group delete workers --yes")
	c.Fails("group describe workers", "does not exist")
	c.OK("group create workers --orderly")
	c.Is("group lag workers", "lag", "")
}

// cliMakeLetters gives the group post the dead letters a to e, and returns their ids.
func cliMakeLetters(c interop.CommandLine) []string {
	c.CreateTopic("mail", 1)
	c.OK("group create post")
	out, peer := c.OK("produce mail a b c d e -t tag --json"), c.Connect()
	ids := strings.Fields(c.Fields(out, "id"))
	c.Becomes("consume mail", "body", "a b c d e")
	for id := range strings.FieldsSeq(c.Fields(out, "offsetId")) {
		_, phy, err := message.ParseOffsetMsgID([]byte(id))
		interop.Must(c.T, err)
		c.Request(peer, wire.RequestConsumerSendMsgBack, wire.ConsumerSendMsgBackRequestHeader{Offset: int64(phy), Group: "post",
			DelayLevel: -1, MaxReconsumeTimes: new(int32(16))}, nil)
	}
	c.Becomes("dlq list", "group,pending,total", "post,5,5")
	return ids
}

// cliDeadLetters covers what Apache RocketMQ can do too.
func cliDeadLetters(c interop.CommandLine) {
	ids, peer := cliMakeLetters(c), c.Connect()
	c.Fails("dlq redrive post --to-topic", "deliver 5 dead letters")
	c.Fails("dlq redrive post --to-topic --yes --id "+ids[0]+" --id other", `no pending dead letter "other"`)
	lock := wire.LockBatchBody{ClientID: "other", ConsumerGroup: "PEREGRINE_REDRIVE",
		MQSet: []wire.MessageQueue{{BrokerName: c.Fields(c.OK("cluster --json"), "broker"), Topic: "%DLQ%post"}}}
	c.Request(peer, wire.RequestLockBatchMQ, nil, wire.EncodeBody(lock))
	c.Fails("dlq redrive post --to-topic --yes", "another redrive")
	c.Request(peer, wire.RequestUnlockBatchMQ, nil, wire.EncodeBody(lock))
	c.Is("dlq skip post -c 3 --yes", "id", strings.Join(ids[:3], " "))

	// A failed send leaves the letter pending.
	c.OK("topic update mail --perm r")
	interop.Must(c.T, interop.Retry(30*time.Second, func() error {
		if _, errs, _ := c.Try("dlq redrive post --to-topic --dry-run"); !strings.Contains(errs, "stays pending") {
			return fmt.Errorf("the route is still writable: %s", errs)
		}
		return nil
	}))
	c.Fails("dlq redrive post --to-topic --yes", "stays pending")
	c.Is("dlq list post", "body", "d e")
	c.OK("topic update mail --perm rw")
	c.Becomes("dlq redrive post --to-topic --dry-run", "to", "mail mail")

	c.Is("dlq redrive post --to-topic --yes -c 1", "outcome", "sent")
	c.Is("dlq skip post -c 1 --yes", "id", ids[4])
	c.Becomes("consume mail", "body", "a b c d e d")
	c.Is("dlq list", "pending,total", "0,5")
	c.Is("dlq redrive post --to-topic --yes --again -c 1", "id,outcome", ids[0]+",sent")
	c.Is("dlq list post", "body", "")
}

func cliBrokers(c interop.CommandLine) {
	c.Is("cluster", "addr,version", c.Addr+",5.5.0")
	c.Is("config set fileReservedTime=100 --yes", "to", "100")
	c.Fails("config set fileReservedTime=1", "--yes")
	c.Fails("config set fileReservedTime=1 noSuchKey=1 --yes", "no setting")
	c.Is("config get fileReservedTime", "value", "100")
	c.OK("config set deleteWhen=03;04 --yes")
	c.Is("config get deleteWhen", "value", "03;04")
	if !slices.Contains(strings.Fields(c.OK("cluster status")), "commitLogMaxOffset") {
		c.Error("the status lacks commitLogMaxOffset")
	}
	c.CreateTopic("watched", 1)
	if out := c.OK("top -c 2 -i 100ms --rows 100"); strings.Count(out, "\nwatched ") != 2 || strings.Contains(out, "\x1b") {
		c.Error(out)
	}
	c.Is("top -c 1 -i 100ms", "error", "<nil>")
	c.Fails("topic list --broker other", "no broker matches")
	c.Fails("topic list -n "+c.Addr, "port of a name server")
	c.Is("cluster -n 127.0.0.1:1;"+c.Namesrv, "addr", c.Addr)
}

func TestCommandLineWithSeveralBrokers(t *testing.T) {
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	c.Is("topic create T -q 1 -b p2", "brokers", "[p2]")
	c.Is("topic create T -q 1", "brokers", "[p1]")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
	c.OK("produce T m m m m --spread -k key")
	c.Becomes("topic describe T", "messages", "4")
	c.Becomes("message key T key", "body", "m m m m")
	c.Fails("message offset T 0 0", "--broker")
	c.Is("message offset T 0 1 -b p2", "broker,offset", "p2,1")
	c.Is("consume T -g G", "body", "m m m m")
	c.OK("group seek G --to -1 --yes -b p1")
	c.Is("group lag G", "broker,lag", "p1,1 p2,0")

	// One broker is registered but cannot be reached: nothing changes on the others.
	ghost := interop.CommandLine{T: t, Addr: c.Namesrv}.Connect()
	c.Request(ghost, wire.RequestRegisterBroker, wire.RegisterBrokerRequestHeader{BrokerName: "p3", BrokerAddr: "127.0.0.1:1",
		ClusterName: "DefaultCluster", HAServerAddr: "127.0.0.1:2"},
		[]byte(`{"topicConfigSerializeWrapper":{"topicConfigTable":{"T":{"topicName":"T"},"V":{"topicName":"V"}}}}`))
	for _, line := range []string{"topic create U", "topic delete T --yes", "group delete G --yes", "config set fileReservedTime=1 --yes",
		"cluster"} {
		c.Fails(line, "cannot connect to broker p3 at 127.0.0.1:1")
	}
	ghost.Close()
	c.Becomes("cluster", "broker", "p1 p2")
	c.Is("topic list", "topic,broker", "T,p1 T,p2")
	c.Is("group list", "group,lag", "G,1")
	c.OK("cluster retire p3 --stopped --yes")
	c.Is("topic delete T --yes", "brokers", "[p1 p2]")
	c.Is("topic list", "topic", "")
}

func TestWriteQueuesAreCheckedAgainstTheCopiedTopic(t *testing.T) {
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	c.Fails("topic create T --write-queues 12", "exceeds the 8 queues")
	c.OK("topic create T -q 16 -b p1")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6})
	c.Fails("topic create T --write-queues 17", "exceeds the 16 queues")
	c.OK("topic create T --write-queues 12")
	c.Is("topic list -b p2", "readQueues,writeQueues", "16,12")
}

func TestAnOrderedTopicSpreadsOnlyOnceItIsDrained(t *testing.T) {
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	c.OK("topic create T -q 1 -b p1 --type fifo --attribute reserve.time=49")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6})
	c.OK("produce T a b")
	c.Becomes("topic describe T", "messages", "2")
	c.Fails("topic create T -b p2", "the topic is still writable on p1")
	c.OK("topic update T --perm r")
	c.Fails("topic create T -b p2", "no group has consumed")
	c.Is("consume T -g G --count 1", "body", "a")
	c.Fails("topic create T", "group G has yet to consume 1 message on p1")
	c.Is("consume T -g G", "body", "b")
	c.Is("topic create T -q 2", "brokers", "[p2]")
	c.Is("topic list -b p2", "readQueues,perm,attributes", "2,r,map[message.type:FIFO reserve.time:49]")
}

func TestALiteTopicSpreadsOnlyOnceBothKindsOfGroupsHaveDrainedIt(t *testing.T) {
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	c.OK("topic create T -q 1 -b p1 --type lite")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6})
	c.OK("produce T a b --lite-topic chat")
	c.Becomes("topic describe T", "messages", "2")
	c.OK("topic update T --perm r")
	c.Is("consume T -g Ordinary --count 1", "body", "a")
	c.Fails("topic create T", "group Ordinary has yet to consume 1 message")
	c.Is("consume T -g Ordinary", "body", "b")
	c.OK("group create Lite --attribute lite.bind.topic=T --attribute lite.sub.wildcard=true")
	c.Fails("topic create T", "group Lite has yet to consume 2 messages")
	c.OK("group delete Lite --yes")
	c.Is("topic create T", "brokers", "[p2]")
}

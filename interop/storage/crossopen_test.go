//go:build full

package storage

import (
	"bytes"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

const (
	crossPerPhase  = 120
	crossDiffsMax  = 20
	crossDelay     = "18" // two hours, so never due during the test
	sysFlagHalf    = 4
	crossTimerSecs = "7200"
)

// crossTopics have non-default settings.
var crossTopics = []wire.CreateTopicRequestHeader{
	{Topic: "CrossPlain", ReadQueueNums: 4, WriteQueueNums: 4, Perm: 6},
	{Topic: "CrossKeyed", ReadQueueNums: 3, WriteQueueNums: 2, Perm: 6, Order: true},
	{Topic: "CrossBatch", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, Attributes: new("+message.type=NORMAL")},
	{Topic: "CrossLarge", ReadQueueNums: 2, WriteQueueNums: 2, Perm: 6, TopicSysFlag: new(int32(1))},
}

// sharedStore is a store directory that the brokers open alternately, and its expected contents.
type sharedStore struct {
	t       *testing.T
	dir     string
	v6      string // IPv6 loopback, if available
	phase   int
	sent    map[string]string // snapshot key -> required substring of its value
	written int               // messages added in this phase, including the broker's own
	known   snapshot
}

// Each broker serves the other's directory unchanged, after a clean shutdown and after kill -9:
// messages, queue offsets, topics, groups, consumer offsets, key queries and searches by time.
func TestStoreInterchangeWithApache(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	interop.Need(t, "cross-open", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	v6 := "::1"
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil {
		l.Close()
	} else {
		t.Logf("IPv6 is unavailable (%v); using only IPv4", err)
		v6 = interop.Loopback
	}
	x := &sharedStore{t: t, v6: v6, dir: t.TempDir(), sent: map[string]string{}}
	x.runPhase("peregrine, new", x.peregrine(v6, interop.Loopback), syscall.SIGTERM, func(addr string) {
		x.create(addr)
		x.write(addr, false, true)
		x.deleteAndRecreate(addr)
	})
	state := x.read("peregrine.state")
	x.runPhase("Apache after a clean stop of peregrine", x.apache(v6), syscall.SIGTERM, func(addr string) {
		x.write(addr, true, true)
		x.writeSpecial(addr)
		x.deleteAndRecreate(addr)
	})
	if !bytes.Equal(state, x.read("peregrine.state")) || len(x.read("peregrine.deleted")) == 0 {
		t.Error("Apache touched peregrine's own files")
	}
	x.runPhase("peregrine after a clean stop of Apache", x.peregrine(interop.Loopback, v6), syscall.SIGKILL, func(addr string) {
		x.write(addr, false, true)
		x.recreate(addr, "CrossDeleted2")
	})
	x.runPhase("Apache after kill -9 of peregrine", x.apache(interop.Loopback), syscall.SIGKILL, func(addr string) {
		x.write(addr, true, false)
		x.writeSpecial(addr)
	})
	x.runPhase("peregrine after kill -9 of Apache", x.peregrine(v6, v6), syscall.SIGTERM, func(addr string) { x.write(addr, false, false) })
	x.runPhase("Apache, without appending",
		x.apache(interop.Loopback), syscall.SIGTERM, func(addr string) { x.deleteTopic(addr, "CrossRecreated1") })
	x.runPhase("peregrine with the log unchanged", x.peregrine(interop.Loopback, interop.Loopback), syscall.SIGTERM, func(addr string) {
		x.recreate(addr, "CrossRecreated1")
	})
	x.runPhase("peregrine after itself", x.peregrine(interop.Loopback, interop.Loopback), syscall.SIGTERM, func(string) {})
	t.Logf("%d snapshot entries, %d messages, %d segments", len(x.known), x.known.count("message"), len(logFiles(t, x.dir)))
}

func logFiles(t *testing.T, dir string) []string {
	files, err := filepath.Glob(filepath.Join(dir, "store", "commitlog", "0*"))
	if err != nil || len(files) < 4 {
		t.Errorf("%d segments, want at least 4: %v", len(files), err)
	}
	return files
}

func (x *sharedStore) read(name string) []byte {
	x.t.Helper()
	b, err := os.ReadFile(filepath.Join(x.dir, "store", name))
	if err != nil {
		x.t.Error(err)
	}
	return b
}

// peregrine returns a function that starts peregrine on listen, with own as its store host.
func (x *sharedStore) peregrine(listen, own string) func() (interop.Broker, error) {
	return func() (interop.Broker, error) {
		binary, err := interop.Tools.PeregrineBinary(interop.SuiteDir)
		if err != nil {
			return nil, err
		}
		return interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: x.dir,
			Settings: interop.InterchangeSettings(map[string]string{"bindAddress": listen, "brokerIP1": own})})
	}
}

// apache returns a function that starts Apache, which listens on both IPv4 and IPv6. Apache can
// bind only one address or all addresses, so this broker is not limited to loopback.
func (x *sharedStore) apache(own string) func() (interop.Broker, error) {
	return func() (interop.Broker, error) {
		return interop.StartTestApache(x.dir, interop.InterchangeSettings(map[string]string{"bindAddress": "0.0.0.0", "brokerIP1": own}))
	}
}

// runPhase starts a broker, compares its snapshot with the previous broker's, calls write and stops
// the broker.
func (x *sharedStore) runPhase(name string, start func() (interop.Broker, error), signal syscall.Signal, write func(addr string)) {
	t := x.t
	t.Helper()
	began := time.Now()
	x.phase++
	b, err := start()
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	stopped := false
	defer func() {
		if t.Failed() {
			t.Logf("%s:\n%s", name, b.Logs())
		}
		if !stopped {
			_ = b.Stop(syscall.SIGKILL)
		}
	}()
	started := time.Since(began)
	now, err := takeSnapshot(b.Addr())
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	if x.known != nil {
		for i, difference := range diffSnapshots(x.known, now) {
			if i == crossDiffsMax {
				t.Fatalf("%s: too many differences", name)
			}
			t.Errorf("%s: %s", name, difference)
		}
	}
	x.known, x.written = now, 0
	write(b.Addr())
	if t.Failed() {
		t.FailNow()
	}
	x.awaitWrites(name, b, signal)
	if err := b.Stop(signal); err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	stopped = true
	if !t.Failed() {
		t.Logf("%s: started in %v with %d messages, wrote %d, took %v",
			name, started.Round(time.Millisecond), now.count("message"), x.written, time.Since(began).Round(time.Millisecond))
	}
}

// awaitWrites waits until the phase's writes are dispatched and indexed and, before a kill, until
// consumer offsets are persisted.
func (x *sharedStore) awaitWrites(name string, b interop.Broker, signal syscall.Signal) {
	t := x.t
	t.Helper()
	deadline := time.Now().Add(interop.PersistMax)
	for {
		now, err := takeSnapshot(b.Addr())
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		problem := x.checkGrowth(x.known, now)
		if problem == "" {
			x.known = now
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s: %s", name, problem)
		}
		time.Sleep(50 * time.Millisecond)
	}
	if signal != syscall.SIGKILL {
		return
	}
	for entry, want := range x.known {
		if key, found := strings.CutPrefix(entry, "consumer offsets "); found {
			var sum int64
			for _, part := range strings.FieldsFunc(want, func(r rune) bool { return r == ',' || r == '{' || r == '}' }) {
				_, number, _ := strings.Cut(part, ":")
				n, err := strconv.ParseInt(number, 10, 64)
				if err != nil {
					t.Fatal(err)
				}
				sum += n
			}
			if err := interop.AwaitPersisted(b.StoreDir(), key, sum); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
	}
}

// checkGrowth returns "" if now equals before plus the phase's writes, and otherwise describes a
// difference.
func (x *sharedStore) checkGrowth(before, now snapshot) string {
	if had, has := before.count("message"), now.count("message"); has != had+x.written {
		return fmt.Sprintf("had %d messages and wrote %d, but found %d", had, x.written, has)
	}
	for name, was := range before {
		if is := now[name]; is != was && (strings.HasPrefix(name, "message ") ||
			strings.HasPrefix(name, "key ") && !strings.HasPrefix(is, strings.TrimSuffix(was, "]"))) {
			return fmt.Sprintf("%s: %s; it was %s", name, is, was)
		}
	}
	for name, part := range x.sent {
		if is := now[name]; !strings.Contains(is, part) {
			return fmt.Sprintf("%s: got %s, want %s", name, is, part)
		}
	}
	for name, is := range now {
		if strings.HasPrefix(name, "key ") && !strings.HasPrefix(is, "response 0: [") || strings.HasSuffix(is, "[]") {
			return fmt.Sprintf("%s: %s", name, is)
		}
	}
	return ""
}

func (x *sharedStore) dial(addr string) *interop.RawClient {
	x.t.Helper()
	c, err := interop.DialRaw(addr)
	if err != nil {
		x.t.Fatal(err)
	}
	x.t.Cleanup(c.Close)
	return c
}

// MustCall sends a request and fails the test unless it succeeds.
func (x *sharedStore) mustCall(c *interop.RawClient, code wire.RequestCode, header any, body string) {
	x.t.Helper()
	cmd, err := c.Call(code, header, []byte(body))
	if err != nil || cmd.Code != 0 {
		x.t.Fatalf("request %d %+v: %v %v", code, header, cmd, err)
	}
}

// create creates the topics and groups.
func (x *sharedStore) create(addr string) {
	c := x.dial(addr)
	for _, h := range crossTopics {
		x.createTopic(c, h)
	}
	for i := range 3 {
		x.mustCall(c, wire.RequestUpdateAndCreateSubscriptionGroup, nil,
			fmt.Sprintf(`{"groupName":"CrossGroup%d","consumeEnable":true,"consumeFromMinEnable":false,`+
				`"consumeBroadcastEnable":%v,"consumeMessageOrderly":false,"retryQueueNums":%d,"retryMaxTimes":%d,"brokerId":0,`+
				`"whichBrokerWhenConsumeSlowly":1,`+
				`"notifyConsumerIdsChangedEnable":true,"groupSysFlag":0,"consumeTimeoutMinute":%d}`, i, i == 1, 1+i, 5+i, 20+i))
	}
}

// write sends messages of all kinds, over IPv4 and IPv6 if both is set, and optionally commits
// consumer offsets.
func (x *sharedStore) write(addr string, both, commit bool) {
	x.t.Helper()
	clients := []*interop.RawClient{x.dial(addr), x.dial(addr)}
	clients[1].Encoding = wire.EncodingBinary
	if host, port, _ := net.SplitHostPort(addr); both {
		other := x.v6
		if host == x.v6 {
			other = interop.Loopback
		}
		clients[1] = x.dial(net.JoinHostPort(other, port))
	}
	for i := range crossPerPhase {
		c, name := clients[i%2], fmt.Sprintf("%d-%d", x.phase, i)
		switch i % 6 {
		case 0:
			x.send(c, "CrossPlain", i/6%4, "", strings.Repeat("plain ", i)+name)
		case 1:
			x.send(c, "CrossPlain", i/6%4, interop.Properties("UNIQ_KEY", "U"+name, "TAGS", "TagA", "a", "b"), "tagged "+name)
		case 2:
			x.send(c, "CrossKeyed", i/6%2, interop.Properties("KEYS", "order-"+name, "WAIT", "true"), "keyed "+name)
		case 3:
			x.send(c, "CrossKeyed", i/6%2, interop.Properties("KEYS", "first-"+name+" 订单-"+name+" every-"+strconv.Itoa(i%5),
				"TAGS", "é", "UNIQ_KEY", "U"+name), "several keys "+name)
		case 4:
			if i%24 == 4 {
				x.sendBatch(c, 7, name)
			}
		case 5:
			if i%30 == 5 {
				x.send(c, "CrossLarge", i%2, interop.Properties("KEYS", "large-"+name),
					string(bytes.Repeat([]byte{byte(i)}, interop.InterchangeBodyMax)))
			}
		}
	}
	for i := range 3 {
		if !commit {
			break
		}
		for queue := range 2 {
			x.mustCall(clients[0], wire.RequestUpdateConsumerOffset,
				&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: fmt.Sprint("CrossGroup", i), Topic: "CrossKeyed",
					QueueID: int32(queue), CommitOffset: int64(x.phase*3 + i + queue)}, "")
		}
	}
}

func (x *sharedStore) send(c *interop.RawClient, topic string, queue int, properties, body string) {
	x.t.Helper()
	x.sendAndRecord(c, interop.SendHeader(topic, int32(queue), properties), []byte(body), 1)
}

func (x *sharedStore) sendBatch(c *interop.RawClient, count int, name string) {
	x.t.Helper()
	var body []byte
	for i := range count {
		body = message.AppendBatchElement(body, int32(i), fmt.Appendf(nil, "element %d of %s", i, name),
			[]byte(interop.Properties("UNIQ_KEY", fmt.Sprintf("B%s-%d", name, i), "KEYS", "batch-"+name)))
	}
	h := interop.SendHeader("CrossBatch", 0, "")
	h.Batch = true
	x.sendAndRecord(c, h, body, count)
}

// sendAndRecord sends count messages in one request and records their acknowledged offsets.
func (x *sharedStore) sendAndRecord(c *interop.RawClient, h *wire.SendMessageHeader, body []byte, count int) {
	x.t.Helper()
	cmd, err := c.Send(h, body)
	if err != nil || cmd.Code != 0 {
		x.t.Fatalf("send to %s: %v %v", h.Topic, cmd, err)
	}
	var resp wire.SendMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &resp); err != nil {
		x.t.Fatal(err)
	}
	x.written += count
	for i, id := range strings.Split(resp.MsgID, ",") {
		_, phy, err := message.ParseOffsetMsgID([]byte(id))
		if err != nil {
			x.t.Fatalf("message id %q: %v", id, err)
		}
		x.sent[fmt.Sprintf("message %s-%d at %d", h.Topic, resp.QueueID, resp.QueueOffset+int64(i))] = fmt.Sprintf("PhyOffset:%d ", phy)
	}
}

// deleteAndRecreate fills and deletes two topics, then recreates one with fewer messages.
func (x *sharedStore) deleteAndRecreate(addr string) {
	c := x.dial(addr)
	recreated := wire.CreateTopicRequestHeader{Topic: fmt.Sprint("CrossRecreated", x.phase), ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6}
	deleted := recreated
	deleted.Topic = fmt.Sprint("CrossDeleted", x.phase)
	before, sent := x.written, maps.Clone(x.sent)
	for _, h := range []wire.CreateTopicRequestHeader{recreated, deleted} {
		x.createTopic(c, h)
		for i := range 9 {
			x.send(c, h.Topic, 0, "", fmt.Sprintf("previous generation, %d-%d", x.phase, i))
		}
		x.mustCall(c, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: h.Topic}, "")
	}
	x.written, x.sent = before, sent
	x.createTopic(c, recreated)
	for i := range 4 {
		x.send(c, recreated.Topic, 0, "", fmt.Sprintf("new generation, %d-%d", x.phase, i))
	}
}

// recreate creates a topic that the previous broker deleted. It must start at offset 0 although the
// log still has its old records.
func (x *sharedStore) recreate(addr, topic string) {
	c := x.dial(addr)
	x.createTopic(c, wire.CreateTopicRequestHeader{Topic: topic, ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6})
	for i := range 2 {
		x.send(c, topic, 0, "", "recreated")
		if name := fmt.Sprintf("message %s-0 at %d", topic, i); x.sent[name] == "" {
			x.t.Errorf("%s is missing: the send got another offset", name)
		}
	}
}

// deleteTopic deletes a topic and drops it from the expected contents.
func (x *sharedStore) deleteTopic(addr, topic string) {
	x.mustCall(x.dial(addr), wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: topic}, "")
	for entry := range x.sent {
		if strings.Contains(entry, " "+topic) {
			delete(x.sent, entry)
		}
	}
	for entry := range x.known {
		if strings.Contains(entry, " "+topic) {
			delete(x.known, entry)
		}
	}
}

func (x *sharedStore) createTopic(c *interop.RawClient, h wire.CreateTopicRequestHeader) {
	x.t.Helper()
	h.DefaultTopic, h.TopicFilterType = interop.TemplateTopic, "SINGLE_TAG"
	x.mustCall(c, wire.RequestUpdateAndCreateTopic, &h, "")
}

// writeSpecial has Apache write records that peregrine must preserve: delayed, timer, half, retry
// and sent-back messages.
func (x *sharedStore) writeSpecial(addr string) {
	x.t.Helper()
	c := x.dial(addr)
	half := interop.SendHeader("CrossPlain", 0, interop.Properties("TRAN_MSG", "true", "PGROUP", "CrossProducers",
		"UNIQ_KEY", fmt.Sprint("H", x.phase)))
	half.SysFlag = sysFlagHalf
	for _, h := range []*wire.SendMessageHeader{half,
		interop.SendHeader("CrossPlain", 1, interop.Properties("DELAY", crossDelay, "KEYS", fmt.Sprint("delayed-", x.phase))),
		interop.SendHeader("CrossPlain", 1, interop.Properties("TIMER_DELAY_SEC", crossTimerSecs)),
		interop.SendHeader("%RETRY%CrossGroup0", 0, interop.Properties("RETRY_TOPIC", "CrossPlain"))} {
		if cmd, err := c.Send(h, []byte("special")); err != nil || cmd.Code != 0 {
			x.t.Fatalf("send %s: %v %v", h.Properties, cmd, err)
		}
		x.written++
	}
	back, err := interop.Call(addr, int(wire.RequestConsumerSendMsgBack),
		map[string]string{"group": "CrossGroup1", "offset": x.anyPosition(), "delayLevel": crossDelay,
			"originTopic": "CrossKeyed", "originMsgId": "", "unitMode": "false", "maxReconsumeTimes": "16"}, nil)
	if err != nil || back.Code != 0 {
		x.t.Fatalf("send back: %+v %v", back, err)
	}
	x.written++
}

// anyPosition returns the commit log offset of a known message.
func (x *sharedStore) anyPosition() string {
	text := x.known["message CrossKeyed-0 at 0"]
	_, rest, _ := strings.Cut(text, "PhyOffset:")
	position, _, _ := strings.Cut(rest, " ")
	return position
}

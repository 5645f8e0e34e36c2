//go:build integration

package interop

import (
	"bytes"
	"compress/zlib"
	"crypto/sha256"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// sdkScenario is the topic and group of a scenario, and its expected deliveries as key#attempt.
type sdkScenario struct {
	messageType, group string
	want               string
	// inOrder compares the order too. Otherwise want is sorted.
	inOrder bool
}

const (
	tenMessages = "k0#1 k1#1 k2#1 k3#1 k4#1 k5#1 k6#1 k7#1 k8#1 k9#1"
	quickRetry  = `"groupRetryPolicy":{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[100]}},"retryMaxTimes":1`
	orderly     = quickRetry + `,"consumeMessageOrderly":true`
)

var sdkScenarios = map[string]sdkScenario{
	"simple":      {want: tenMessages + " lz4#1 restart#1 zlib#1 zstd#1"},
	"push":        {want: tenMessages},
	"sql":         {want: "k7#1 k8#1 k9#1"},
	"retry":       {group: quickRetry, want: "k0#1 k0#2 k0#4", inOrder: true}, // the last is the dead letter
	"fifo":        {messageType: "FIFO", group: orderly},
	"fifoRetry":   {messageType: "FIFO", group: orderly, want: "k0#1 k0#2 k1#1 k0#2", inOrder: true},
	"delay":       {messageType: "DELAY", want: "k0#1 k2#1", inOrder: true},
	"transaction": {messageType: "TRANSACTION", want: "k0#1 k2#1"},
	"priority":    {messageType: "PRIORITY", want: "k3#1 k2#1 k1#1 k0#1", inOrder: true},
}

var sdkSettings = map[string]string{"recallMessageEnable": "true", "transactionTimeOut": "500", "transactionCheckInterval": "500",
	"transactionCheckMax": "1000"}

// javaSDK raises the timeout of 3 s, which is too short while several JVMs start on two cores.
func javaSDK(t *testing.T) client {
	return javaClient("sdk", need(t, "sdk", bed.tools.SDKClassPath), "-DtimeoutSeconds=20")
}

func TestJavaSDK(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	others := slices.DeleteFunc(slices.Sorted(maps.Keys(sdkScenarios)), func(name string) bool { return name == "simple" })
	sdkSuite(t, javaSDK(t), others...)
}

// prepareSDKScenarios creates the topics, and the groups that need settings.
func prepareSDKScenarios(t *testing.T, broker string, scenarios []string) {
	for _, name := range scenarios {
		s := sdkScenarios[name]
		fields := map[string]string{"topic": name, "defaultTopic": templateTopic, "readQueueNums": "4", "writeQueueNums": "4", "perm": "6",
			"topicFilterType": "SINGLE_TAG", "order": "false"}
		if s.messageType != "" {
			fields["attributes"] = "+message.type=" + s.messageType
		}
		mustCall(t, broker, wire.RequestUpdateAndCreateTopic, fields, "")
		if s.group != "" {
			mustCall(t, broker, wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q,%s}`, name, s.group))
		}
	}
}

// sdkSuite runs the scenario "simple" and the others, and kills the broker once "simple" waits and
// the others are done. The SDK knows only a forwarder's address.
func sdkSuite(t *testing.T, c client, others ...string) {
	sdkSuiteWith(t, c, sdkSettings, nil, others...)
}

// sdkSuiteWith is sdkSuite with other settings of the broker, and more options for the client.
func sdkSuiteWith(t *testing.T, c client, values map[string]string, options []string, others ...string) {
	broker := startBroker(t, settings{"sdk", values}, true).(*Peregrine)
	scenarios := append(others, "simple")
	prepareSDKScenarios(t, broker.Addr(), scenarios)
	var sent []Event
	for name, codec := range map[string]int32{"zlib": 0x300, "lz4": 0x100, "zstd": 0x200} {
		sent = append(sent, sendCompressed(t, broker.Addr(), name, codec))
	}
	r := c.start(t, broker, "", slices.Concat([]string{"endpoint=" + forward(t, broker.GRPCAddr()), "before=3"}, options, scenarios)...)
	defer r.logOnFailure()
	r.awaitReady("simple")
	for _, name := range others {
		testutil.EventuallyWithin(t, clientMax, "the end of "+name,
			func() bool { return len(named(r.Of(name), "done"))+len(named(r.Of(name), "failed")) > 0 })
	}
	mustCall(t, broker.Addr(), wire.RequestGetConsumerListByGroup, map[string]string{"consumerGroup": "simple"}, "")
	must(t, broker.Stop(syscall.SIGKILL))
	must(t, broker.Start())
	r.add(append(sent, sendCompressed(t, broker.Addr(), "restart", 0x300))...)
	r.finish()
	for _, name := range scenarios {
		t.Run(name, func(t *testing.T) { checkSDKScenario(t, name, r.Of(name)) })
	}
	metrics, err := broker.Fetch("/metrics")
	if !strings.Contains(metrics, "\nperegrine_pop_in_flight 0\n") {
		t.Errorf("messages are unacknowledged: %v", err)
	}
}

func checkSDKScenario(t *testing.T, name string, events []Event) {
	if len(named(events, "done")) != 1 {
		t.Fatal(checkCompleted(named(events, "failed")))
	}
	sent := map[string]Event{}
	for _, e := range named(events, "sent") {
		sent[e.ID] = e
	}
	var got []string
	for _, e := range named(events, "got") {
		s := sent[e.ID]
		if e.SHA256 != s.SHA256 || e.Tag != s.Tag || e.Keys != s.Keys || !maps.Equal(e.Props, s.Props) || e.AtMs < s.TimeMs {
			t.Errorf("sent %+v\ngot  %+v", s, e)
		}
		got = append(got, fmt.Sprintf("%s#%d", e.Keys, e.Again+1))
	}
	want := sdkScenarios[name]
	if name == "fifo" { // each of three groups is in order, and message 4 is tried twice
		var n [3]int
		slices.SortStableFunc(got, func(a, b string) int {
			fmt.Sscanf(a+b, "k%d#%dk%d", &n[0], &n[1], &n[2])
			return n[0]%3 - n[2]%3
		})
		for i := range 30 {
			want.want += fmt.Sprintf(" k%d#1", i%10*3+i/10)
		}
		want.want = strings.Replace(want.want[1:], "k4#1", "k4#1 k4#2", 1)
	} else if !want.inOrder {
		slices.Sort(got)
	}
	if strings.Join(got, " ") != want.want {
		t.Errorf("deliveries %s\nwant       %s", strings.Join(got, " "), want.want)
	}
}

// sendCompressed sends 5 KiB over Remoting as the Java client would, and returns the event for it.
func sendCompressed(t *testing.T, broker, name string, codec int32) Event {
	var packed bytes.Buffer
	var w io.WriteCloser = zlib.NewWriter(&packed)
	if codec == 0x100 {
		w = lz4.NewWriter(&packed)
	} else if codec == 0x200 {
		w, _ = zstd.NewWriter(&packed)
	}
	body := bytes.Repeat([]byte(name), 5<<10/len(name))
	w.Write(body)
	must(t, w.Close())
	c, err := DialRaw(broker)
	must(t, err)
	defer c.Close()
	h := SendHeader("simple", 0, "UNIQ_KEY\x01"+name+"\x02KEYS\x01"+name+"\x02TAGS\x01A\x02")
	h.SysFlag = message.SysFlagCompressed | codec
	if cmd, err := c.Send(h, packed.Bytes()); err != nil || cmd.Code != 0 {
		t.Fatalf("%+v, %v", cmd, err)
	}
	return Event{Scenario: "simple", E: "sent", ID: name, Keys: name, Tag: "A", SHA256: fmt.Sprintf("%x", sha256.Sum256(body))}
}

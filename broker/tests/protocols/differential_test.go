package protocols

import (
	"fmt"
	"log/slog"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/wiretest/differential"
)

// rejections has the cases that Apache RocketMQ serves, and that peregrine rejects or treats
// differently on purpose. A key is the first cell of a row in docs/reference/differences.md, which
// says what the rejection protects. The cases have the form "request: field: change, change".
var rejections = map[string][]string{
	"a half message without `TRAN_MSG=true`": {"send half: properties.TRAN_MSG: absent, as a digit, empty, name in lower case, wrong"},
	"a reply without `sysFlag`, or marked as a batch or a transaction": {
		"reply: f: absent, null, empty in a binary header, name with a capital, negative",
		"reply: m: wrong",
	},
	"a heartbeat with an older `subVersion` than the pulls": {
		"heartbeat: body.consumerDataSet.subscriptionDataSet.subVersion: empty, negative",
	},
	"a send-back whose `originMsgId` is not of the record":        {"send back: originMsgId: wrong, offset id with another address"},
	"a push consumer's pull at an offset that it was never given": {"pull after heartbeat: queueOffset: wrong"},
	"a query by id with another topic":                            {"view message: topic: wrong, in another case"},
	"a lock with an empty `clientId`":                             {"lock: body.clientId: empty"},
	"a pop whose `queueId` is not a number":                       {"pop: queueId: undefined, with a fraction"},
	"a pop whose `invisibleTime` is negative or not a number":     {"pop: invisibleTime: negative, undefined, with a fraction"},
	"a batch ack with another invisible time than the pop's":      {"batch ack: body.acks.it: wrong"},

	"a gRPC message marked `GZIP` that is not compressed": {"SendMessage: messages.system_properties.body_encoding: GZIP"},
	"a gRPC receive from a broker that does not exist":    {"ReceiveMessage: message_queue.broker.name: blank, in another case, wrong"},
	"a gRPC dead letter with an altered handle or another topic": {
		"ForwardMessageToDeadLetterQueue: receipt_handle: in another case",
		"ForwardMessageToDeadLetterQueue: topic.name: wrong, in another case",
	},
}

// Package differential explains this test.
func TestWhatApacheServesIsServed(t *testing.T) {
	recorded, err := os.ReadFile("../../../wire/wiretest/differential/testdata/apache.txt")
	if err != nil {
		t.Fatal(err)
	}
	var ours differential.Outcomes
	InVirtualTime(t, func(t *testing.T) { ours = differential.Run(t, startForComparison(t)) })
	differences, err := differential.Compare(differential.Parse(string(recorded)), ours)
	if err != nil {
		t.Fatalf("%v; interop/README.md says how to record them again", err)
	}
	for _, line := range slices.Concat(slices.Collect(maps.Values(rejections))...) {
		parts := strings.Split(line, ": ")
		for change := range strings.SplitSeq(parts[2], ", ") {
			listed := differential.Case{Request: parts[0], Field: parts[1], Change: change}
			before := len(differences)
			differences = slices.DeleteFunc(differences, func(d differential.Difference) bool { return d.Case == listed })
			if len(differences) == before {
				t.Errorf("%v is listed as a rejection, but does not differ from Apache RocketMQ", listed)
			}
		}
	}
	for _, d := range differences {
		t.Errorf("%v\n\twant %v\n\tgot  %v", d.Case, d.Want, d.Got)
	}
}

func startForComparison(t *testing.T) differential.Broker {
	// With one shard, messages become visible in the order of the log, as in Apache RocketMQ.
	settings := With("brokerName=broker-a", "peregrine.reputShards=1", LargeFiles)
	b := Start(t, WithOptions(broker.Options{Nameserver: NewNamesrv(t), Logger: slog.New(slog.DiscardHandler)}),
		WithEndpoint(AnyGRPCPort), settings)
	// The harness does not register its broker with the name server.
	registration := wire.RegisterBrokerRequestHeader{BrokerName: "broker-a", BrokerAddr: b.Addr, ClusterName: "DefaultCluster",
		HAServerAddr: b.Addr}
	topics := fmt.Sprintf(`{"topicConfigSerializeWrapper":{"dataVersion":{"counter":1},"topicConfigTable":`+
		`{%q:{"topicName":%[1]q,"perm":6,"readQueueNums":1,"writeQueueNums":1},"U":{"topicName":"U"}}}}`, differential.RouteTopic)
	Dial(t, b.NamesrvAddr(), wire.EncodingJSON).MustCall(wire.RequestRegisterBroker, registration, topics)
	return differential.Broker{NameServer: b.NamesrvAddr(), Addr: b.Addr, GRPCAddr: b.GRPCTarget, Network: testutil.NetworkOf(t)}
}

func TestRejectionsAreDocumented(t *testing.T) {
	page, err := os.ReadFile("../../../docs/reference/differences.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Requests that only Apache serves\n")
	section, _, _ = strings.Cut(section, "\n## ")
	var documented []string
	// The first two rows are the head of the table.
	for _, row := range regexp.MustCompile(`(?m)^\| (.+) \| .+ \| \S.+ \|$`).FindAllStringSubmatch(section, -1)[2:] {
		documented = append(documented, row[1])
	}
	slices.Sort(documented)
	if diff := cmp.Diff(slices.Sorted(maps.Keys(rejections)), documented); diff != "" {
		t.Errorf("the rejections (-) are not the complete rows of the table (+):\n%s", diff)
	}
}

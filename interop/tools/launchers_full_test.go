//go:build full

package tools

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// unpackRelease packs the binary as `make release` does, and returns the unpacked directory.
func unpackRelease(t *testing.T) string {
	dir := t.TempDir()
	interop.Must(t, interop.RunProgram(interop.Tools.Root, "sh", "../deploy/archive.sh", interop.PeregrineBinary(t), interop.Notices(t),
		filepath.Join(dir, "release.tar.gz")))
	interop.Must(t, interop.RunProgram(dir, "tar", "xzf", "release.tar.gz"))
	return filepath.Join(dir, "release")
}

// twoTools are Apache's mqadmin and ours, each with a broker of its own.
type twoTools struct {
	*testing.T
	apache  *interop.Mqadmin
	home    string
	brokers [2]interop.Broker // changed by Apache's tool, and by ours
}

func startTwoTools(t *testing.T, values map[string]string) twoTools {
	interop.PeregrineOnly(t)
	t.Parallel()
	p := twoTools{T: t, home: unpackRelease(t)}
	interop.Must(t, os.WriteFile(filepath.Join(p.home, "conf", "tools.yml"), []byte("accessKey: root\nsecretKey: root-secret\n"), 0o600))
	var err error
	p.apache, err = interop.StartMqadmin(interop.Need(t, "mqadmin", func() (string, error) {
		return interop.Tools.ClientClassPath(interop.ApacheVersion)
	}), p.home)
	interop.Must(t, err)
	t.Cleanup(p.apache.Close)
	for i := range p.brokers {
		p.brokers[i] = interop.StartBroker(t, interop.BrokerConfig{Values: values}, true)
	}
	return p
}

// measured matches times, and rates and ratios with the padding that depends on them.
var measured = regexp.MustCompile(`\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(,\d{3})?| +-?\d+\.\d+( +|\(|$)`)

// generated matches message ids, the ports of clients, and the epochs and files of static topics.
var generated = regexp.MustCompile(`[0-9A-F]{32,}|127\.0\.0\.1:\d+ +|"epoch":\d+|file /.*-\d+`)

var password = regexp.MustCompile(`\w+-secret`)

// output runs a line with one tool, and returns the output without what differs between two runs.
func (p twoTools) output(ours bool, b interop.Broker, line string) string {
	args := append(strings.Fields(strings.ReplaceAll(line, "{broker}", b.Addr())), "-n", b.NameServer())
	var out, stderr string
	var err error
	if ours {
		var data []byte
		data, err = interop.Command(p.home, filepath.Join(p.home, "bin", "mqadmin"), args...).CombinedOutput()
		out = string(data)
	} else {
		out, stderr, err = p.apache.Run(args...)
	}
	if err != nil || strings.Contains(stderr, "Exception") {
		p.Errorf("%s (ours: %t): %v\n%s%s", line, ours, err, out, stderr)
	}
	lines := strings.Split(strings.TrimSuffix(strings.ReplaceAll(out, b.Addr(), "BROKER"), "\n"), "\n")
	for i := range lines {
		lines[i] = measured.ReplaceAllString(measured.ReplaceAllString(lines[i], " ? "), " ? ") // twice for neighbours
		lines[i] = generated.ReplaceAllString(lines[i], "?")
		if args[0] == "brokerStatus" { // its values change all the time
			lines[i], _, _ = strings.Cut(lines[i], ":")
		}
	}
	hashed := []string{"topicList", "getNamesrvConfig", "getBrokerConfig", "consumerConnection", "resetOffsetByTime"}
	if slices.Contains(hashed, args[0]) || line == "consumerProgress" { // in the order of a Java HashSet
		slices.Sort(lines)
	}
	return strings.Join(lines, "\n")
}

// compare runs each line with both tools. A line that starts with APACHE checks the effect of the
// earlier ones, by running Apache's tool on both brokers.
func (p twoTools) compare(script string) {
	for line := range strings.SplitSeq(strings.TrimSpace(script), "\n") {
		line, onlyApache := strings.CutPrefix(line, "APACHE ")
		want := p.output(false, p.brokers[0], line)
		if !onlyApache { // the broker gives our tool no passwords
			want = password.ReplaceAllStringFunc(want, func(s string) string { return "null" + strings.Repeat(" ", len(s)-4) })
		}
		if got := p.output(!onlyApache, p.brokers[1], line); got != want {
			p.Errorf("%s:\n%s\nwant:\n%s", line, got, want)
		}
	}
}

func TestOurMqadminManagesTopicsAndGroupsLikeApaches(t *testing.T) {
	p := startTwoTools(t, map[string]string{"brokerName": "broker-a"})
	p.compare(`
updateTopic -b {broker} -t T -r 2 -w 2
updatetopic --clusterName DefaultCluster --topic Fifo -a +message.type=FIFO -o true -p 4 -u true
updateTopic -b {broker} -t Fifo -o true -w 3 -s true
APACHE updateOrderConf -t Fifo -m get
updateSubGroup -c DefaultCluster -g G
APACHE getConsumerConfig -g G
updateSubGroup -b {broker} -g ns%H -s false -m true -d true -o true -q 2 -r 3 -i 1 -w 2 -a false --attributes +priority.factor=5
APACHE getConsumerConfig -g ns%H
updateSubGroup -b {broker} -g E -p {"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":7,"max":90,"multiplier":3}}
APACHE getConsumerConfig -g E
updateSubGroup -b {broker} -g E -p {"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[1000,2000]}}
updateTopic -b {broker} -t %RETRY%G -r 1 -w 1
updateBrokerConfig -b {broker} -k fileReservedTime -v 50
updateBrokerConfig -c DefaultCluster -a true -k deleteWhen -v 03;05`)
	var clients []interop.CommandLine
	for _, b := range p.brokers {
		c := interop.CommandLine{T: t, Namesrv: b.NameServer(), Addr: b.Addr()}
		c.OK("produce T -q 1 a b c")
		c.Becomes("topic describe T", "messages", "3")
		c.Request(c.Connect(), wire.RequestUpdateConsumerOffset,
			wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: 1, CommitOffset: 1}, nil)
		c.Is("config get deleteWhen", "value", "03;05")
		c.Join("Online", "T")
		clients = append(clients, c)
	}
	// Compare all but the size, which Apache RocketMQ does not report.
	const list = "topic list --template {{.topic}},{{.broker}},{{.type}},{{.readQueues}},{{.writeQueues}},{{.perm}},{{.attributes}}"
	if want, got := clients[0].OK(list), clients[1].OK(list); got != want {
		t.Errorf("topics:\n%s\nwant:\n%s", got, want)
	}
	p.compare(`
clusterList
clusterList -m -c DefaultCluster
clusterList -c Other
topicList
topicList -c
topicRoute -t Fifo
topicRoute -t T -l
topicStatus -t T
topicStatus -t T -c DefaultCluster
consumerProgress
consumerProgress -g G
consumerProgress -g G -t T -s true
consumerConnection -g Online -b {broker}
resetOffsetByTime -g G -t T -s 0
APACHE consumerProgress -g G
resetOffsetByTime -g G -t T -s 2100-01-31#08:00:00:500 -f true
APACHE consumerProgress -g G
resetOffsetByTime -g G -t T -s 0 -b {broker} -q 1 -o 2
APACHE consumerProgress -g G
sendMessage -t T -p hello -k key -c paid -b broker-a -i 0
APACHE topicStatus -t T
updateKvConfig -s ORDER_TOPIC_CONFIG -k T -v broker-a:2
APACHE updateOrderConf -t T -m get
updateStaticTopic -c DefaultCluster -t Static -qn 2
updateStaticTopic -b broker-a -t Static -qn 3
APACHE topicRoute -t Static
deleteSubGroup -b {broker} -g ns%H
deleteSubGroup -c DefaultCluster -g G -r true
deleteTopic -c DefaultCluster -t Fifo
topicList
topicList -c`)
	// These print paths and ports, so both tools ask the same server.
	for _, line := range []string{"getNamesrvConfig", "brokerStatus -b {broker}", "brokerStatus -c DefaultCluster",
		"getBrokerConfig -b {broker}", "getBrokerConfig -c DefaultCluster", "consumerConnection -g Online"} {
		if want, got := p.output(false, p.brokers[0], line), p.output(true, p.brokers[0], line); got != want {
			t.Errorf("%s:\n%s\nwant:\n%s", line, got, want)
		}
	}
	clients[1].Fails("group describe ns%H", "does not exist")
}

func TestOurMqadminManagesUsersLikeApaches(t *testing.T) {
	startTwoTools(t, interop.ACLSettings).compare(`
createUser -c DefaultCluster -u shop -p shop-secret
createUser -b {broker} -u second -p second-secret -t Super
updateUser -b {broker} -u second -s disable
updateUser -c DefaultCluster -u shop -p other-secret
getUser -c DefaultCluster -u shop
getUser -b {broker} -u unknown
APACHE listUser -b {broker}
listUser -c DefaultCluster
listUser -b {broker} -f sec
createAcl -c DefaultCluster -s User:shop -r Topic:a*,Group:g -a Pub,Sub -d Allow
updateAcl -b {broker} -s User:shop -r Topic:b -a Pub -d Deny -i 10.0.0.0/8,127.0.0.1
getAcl -b {broker} -s User:shop
listAcl -c DefaultCluster -s User:shop -r Topic:b
deleteAcl -c DefaultCluster -s User:shop -r Topic:b
listAcl -b {broker}
deleteAcl -b {broker} -s User:shop
listAcl -b {broker}
deleteUser -c DefaultCluster -u shop
listUser -b {broker}`)
}

//go:build full

package tools

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// A verdict says how the outputs of a command for the two brokers relate.
type verdict int

const (
	same     verdict = iota // both match the pattern, and they are equal apart from masked values
	similar                 // both match the pattern; the rest depends on timing or differs on purpose
	rejected                // Apache fails; peregrine's error matches the pattern
)

// subcommand is one run of mqadmin. A line that starts with STATE creates messages and clients,
// one with AWAIT repeats its command until the pattern matches, and one with FILE reads a file
// that the previous command wrote.
type subcommand struct {
	verdict       verdict
	line, pattern string
}

// subcommands runs every sub-command of mqadmin 5.5.0, in this order. {t}, On20 and Off20 are as in
// adminScript. Live is the topic and the group of a real consumer, {client} its id, and {live} and
// {liveOffset} are the ids of the message that it consumed.
var subcommands = []subcommand{
	{same, "updateTopic -b {broker} -t {t} -r 4 -w 4", "success"},
	{same, "updateTopic -c DefaultCluster -t Live -r 1 -w 1 -a +message.type=NORMAL", "success"},
	{same, "updateTopic -c DefaultCluster -t Ordered -r 2 -w 2 -o true", "orderConf"},
	{same, "updateTopic -b {broker} -t %RETRY%TOOLS_CONSUMER -r 1 -w 1", "success"}, // see adminScript
	{same, "updateTopicList -b {broker} -f topics.json", "success"},
	{same, "updateSubGroup -b {broker} -g On20", "success"},
	{same, "updateSubGroup -c DefaultCluster -g Off20 -r 3 -o true", "success"},
	{same, "updateSubGroupList -c DefaultCluster -f groups.json", "success"},
	{similar, "STATE", ""},
	{similar, "AWAIT queryMsgTraceById -i {live}", `(?s)Pub +LiveProducer.*Sub +Live .*success`},
	{same, "AWAIT consumerProgress -g Live -t Live", `Live +broker-a +0 +1 +1 +0`},

	// Topics and the name server.
	{same, "topicList", "Listed"},
	{same, "topicList -c", `{t} +On20`},
	{same, "topicRoute -t Listed -l", `broker-a.* 3 +2`},
	{same, "topicStatus -t {t}", `broker-a +3 +0 +3`},
	{same, "topicStatus -t {t} -c DefaultCluster", `broker-a +3 +0 +3`},
	{same, "topicStatus -t SCHEDULE_TOPIC_XXXX", `broker-a +17 +0 +1`},
	{same, "topicStatus -t rmq_sys_wheel_timer", `broker-a +0 +0 +1`},
	{same, "topicClusterList -t {t}", "DefaultCluster"},
	{same, "updateTopicPerm -c DefaultCluster -t Listed -p 4", "from 6 to 4"},
	{same, "allocateMQ -t {t} -i 10.0.0.1,10.0.0.2", "queueId"},
	{same, "updateOrderConf -t Ordered -m get", "broker-a:2"},
	{same, "updateOrderConf -t Ordered -m put -v broker-a:1", "success"},
	{same, "updateOrderConf -t Ordered -m delete", "success"},
	{same, "updateKvConfig -s space -k key -v value", "success"},
	{same, "deleteKvConfig -s space -k key", "success"},
	{same, "updateNamesrvConfig -k orderMessageEnable -v true", "success"},
	{similar, "getNamesrvConfig", `orderMessageEnable *= *true`},

	// Messages.
	{same, "queryMsgById -t {t} -i {id}", "order-11"},
	{same, "queryMsgById -t Live -i {liveOffset}", "trackType=CONSUMED"},
	{same, "queryMsgByKey -t {t} -k shared -m 3", "7F000001AA20"},
	{same, "queryMsgByKey -t {t} -k shared -c DefaultCluster -p K", "7F000001AA20"},
	{same, "queryMsgByKey -t {t} -k red -p T", "@T@red@"},
	{same, "queryMsgByKey -t {t} -k half", "no message"},
	{same, "queryMsgByKey -t SCHEDULE_TOPIC_XXXX -k delayed", "7F000001AA20"},
	{same, "queryMsgByUniqueKey -t {t} -i {unique} -a", "order-5"},
	{same, "queryMsgByUniqueKey -t Live -i {live}", "trackType=CONSUMED"},
	{same, "queryMsgByOffset -t {t} -b broker-a -i 1 -o 2 -f UTF-8", "body 9"},
	{same, "queryMsgByOffset -t RMQ_SYS_TRANS_HALF_TOPIC -b broker-a -i 0 -o 0", "TRAN_MSG=true"},
	{same, "queryMsgByOffset -t rmq_sys_wheel_timer -b broker-a -i 0 -o 0", "TIMER_OUT_MS"},
	{same, "printMsg -t SCHEDULE_TOPIC_XXXX", "REAL_TOPIC={t}"},
	{same, "printMsgByQueue -t {t} -a broker-a -i 1 -p true -d true -f true", "body 9"},
	{same, "consumeMessage -t {t} -b broker-a -i 2 -c 2", "body 6"},
	{same, "queryCq -t {t} -q 1 -i 1 -c 2", "physicOffset"},
	{same, "queryCq -t {t} -q 1 -i 0 -b {broker} -g On20", `red \|\| blue`},

	// Clients and groups.
	{same, "producerConnection -g LiveProducer -t Live", "@producer"},
	{similar, "producer -b {broker}", `producer group \(LiveProducer\).*@producer`},
	{same, "consumerConnection -g Live", "@consumer"},
	{same, "consumerProgress -g Live -t Live -s true", `Live +broker-a +0 +1 +1 +\d+\.\d+`},
	{same, "consumerProgress -g Off20 -c DefaultCluster", "Diff Total: 6"},
	{same, "consumerStatus -g Live", "Rebalance OK"},
	{similar, "consumerStatus -g Live -i {client} -s", `(?s)Consumer Offset.*Live +broker-a +0 +1.*jstack`},
	{same, "getConsumerConfig -g Off20", `retryMaxTimes *= *3`},
	{same, "getConsumerConfig -g ListedGroup", `retryQueueNums *= *2`},
	{similar, "brokerConsumeStats -b {broker}", `{t} +Off20 +broker-a +1 +3 +2 +1`},
	{similar, "statsAll", `{t} +Off20 +6`},
	{same, "queryMsgById -t Live -i {liveOffset} -g Live -d {client}", "CR_SUCCESS"},
	{same, "queryMsgByUniqueKey -t Live -i {live} -g Live -d {client}", "CR_SUCCESS"},
	{same, "cloneGroupOffset -s Off20 -d ListedGroup -t {t}", "success"},
	{same, "consumerProgress -g ListedGroup -t {t}", `broker-a +1 +3 +2 +1`},
	{same, "resetOffsetByTime -g Off20 -t {t} -s 0 -b {broker} -q 2 -o 1", "reset"},
	{same, "consumerProgress -g Off20", `broker-a +2 +3 +1 +2`},
	{same, "resetOffsetByTime -g Live -t Live -s now -c DefaultCluster", `broker-a +0 +1`},
	{same, "skipAccumulatedMessage -g Off20 -t {t}", `broker-a +3 +3`},
	{same, "setConsumeMode -c DefaultCluster -t {t} -g ListedGroup -m POP -q 2", "success"},

	// Exports.
	{same, "exportMetadata -c DefaultCluster -f export", "success"},
	{same, "FILE export/metadata.json", "ListedGroup"},
	{same, "exportMetadata -b {broker} -t -s -f export", "success"},
	{same, "FILE export/topic.json", "%RETRY%Live"},
	{same, "exportMetadata -b {broker} -g -f export", "success"},
	{same, "FILE export/subscriptionGroup.json", "ListedGroup"},
	{same, "exportConfigs -c DefaultCluster -f export", "success"},
	{same, "FILE export/configs.json", "ASYNC_FLUSH"},
	{same, "exportMetrics -c DefaultCluster -f export", "success"},
	{same, "FILE export/metrics.json", "JAVA%V5_5_0"},
	{same, "exportPopRecord -c DefaultCluster", "Export broker records, "},
	{same, "rocksDBConfigToJson -c DefaultCluster", "export done"},
	{same, "checkRocksdbCqWriteProgress -c DefaultCluster", "check doing"},

	// The broker.
	{similar, "clusterList", `broker-a .*V5_5_0`},
	{similar, "brokerStatus -c DefaultCluster", `timerCongestNum *: 1`},
	{similar, "haStatus -c DefaultCluster", `#SlaveNum\s+0`},
	{same, "resetMasterFlushOffset -b {broker} -o 100", "success"},
	{same, "updateBrokerConfig -c DefaultCluster -k fileReservedTime -v 50", "success"},
	{same, "setCommitLogReadAheadMode -b {broker} -m 1", "success, mode: 1"},
	{similar, "getBrokerConfig -c DefaultCluster", `dataReadAheadEnable *= *false`},
	{same, "setCommitLogReadAheadMode -c DefaultCluster -m 0", "success, mode: 0"},
	{same, "updateColdDataFlowCtrGroupConfig -b {broker} -g Off20 -v 1000", "success"},
	{same, "updateColdDataFlowCtrGroupConfig -c DefaultCluster -g On20 -v 2000", "success"},
	{same, "removeColdDataFlowCtrGroupConfig -b {broker} -g Off20", "success"},
	{same, "getColdDataFlowCtrInfo -b {broker}", `"On20": ?2000`},
	{same, "switchTimerEngine -b {broker} -e F", "success"},
	{rejected, "switchTimerEngine -b {broker} -e R", "RocksDB is not supported"},
	{same, "cleanExpiredCQ", "success"},
	{same, "cleanUnusedTopic -c DefaultCluster", "success"},
	{same, "deleteExpiredCommitLog -b {broker}", "success"},

	// Sends.
	{same, "sendMessage -t {t} -p hello -k k -c green -b broker-a -i 3 -m true", "SEND_OK"},
	{similar, "queryMsgById -t {t} -i {id} -s true", "SEND_OK"},
	{similar, "sendMsgStatus -b broker-a -c 2", `(?s)SEND_OK.*SEND_OK`},
	{similar, "checkMsgSendRT -t {t} -a 4", `(?s)(broker-a +\d +true.*){4}Avg RT`},
	{same, "clusterRT -a 3 -i 60", `broker-a +\S+ +3 +0`},

	// Lite topics, without messages.
	{same, "updateTopic -b {broker} -t Parent -a +message.type=LITE", "success"},
	{same, "updateSubGroup -b {broker} -g LiteGroup --attributes +lite.bind.topic=Parent", "success"},
	{similar, "getBrokerLiteInfo -b {broker} -d", `"Parent":\["LiteGroup"\]`},
	{same, "AWAIT getParentTopicInfo -p Parent", "broker-a"},
	{same, "getLiteTopicInfo -p Parent -l child", `broker-a +0 +0`},
	{same, "getLiteClientInfo -p Parent -g LiteGroup -c absent", `broker-a +N/A`},
	{same, "getLiteGroupInfo -p Parent -g LiteGroup", "Total Lag Count: 0"},
	{same, "triggerLiteDispatch -p Parent -g LiteGroup", "dispatched"},

	// Commands that read local files.
	{same, "dumpCompactionLog -f absent", "absent not exist"},
	{same, "exportMetadataInRocksDB -p absent -t topics", "path is invalid"},

	// Features that a default broker lacks.
	{rejected, "createUser -b {broker} -u user -p secret", noACL},
	{rejected, "updateUser -b {broker} -u user -p other", noACL},
	{rejected, "getUser -b {broker} -u user", noACL},
	{rejected, "listUser -b {broker}", noACL},
	{rejected, "copyUser -f {broker} -t {broker}", noACL},
	{rejected, "deleteUser -b {broker} -u user", noACL},
	{rejected, "createAcl -b {broker} -s User:user -r Topic:* -a Pub -d Allow", noACL},
	{rejected, "updateAcl -b {broker} -s User:user -r Topic:* -a Sub -d Allow", noACL},
	{rejected, "getAcl -b {broker} -s User:user", noACL},
	{rejected, "listAcl -b {broker}", noACL},
	{rejected, "copyAcl -f {broker} -t {broker}", noACL},
	{rejected, "deleteAcl -b {broker} -s User:user", noACL},
	{rejected, "addBroker -c {broker} -b broker.conf", noContainer},
	{rejected, "removeBroker -c {broker} -b DefaultCluster:broker-b:0", noContainer},
	{rejected, "getBrokerEpoch -b broker-a", "only for controllerMode"},
	{rejected, "getSyncStateSet -a {namesrv} -b broker-a", noController},
	{rejected, "getControllerMetaData -a {namesrv}", noController},
	{rejected, "getControllerConfig -a {namesrv}", noController},
	{rejected, "updateControllerConfig -a {namesrv} -k key -v value", noController},
	{rejected, "electMaster -a {namesrv} -b 1 -bn broker-a -c DefaultCluster", noController},
	{rejected, "cleanBrokerMetadata -a {namesrv} -b 1 -bn broker-a -c DefaultCluster", noController},

	// Commands that disturb the others.
	{same, "updateTopic -b {broker} -t %RETRY%Off20_{t} -r 1 -w 1", "success"},
	{same, "deleteSubGroup -c DefaultCluster -g Off20 -r true", "success"},
	// Only with Apache does a POP retry topic outlive its group. It would change the counts below.
	{same, "deleteTopic -c DefaultCluster -t %RETRY%Off20_{t}", "success"},
	{same, "deleteTopic -c DefaultCluster -t Listed", "success"},
	{same, "wipeWritePerm -b broker-a", `OK, \d+`},
	{same, "addWritePerm -b broker-a", `OK, \d+`},
	{similar, "updateStaticTopic -c DefaultCluster -t Static -qn 2", "new mapping data is written"},
	{same, "AWAIT topicRoute -t Static", "topicQueueMappingByBroker"},
	{same, "topicStatus -t Static", `__syslo__global__\s+1`},
	{similar, "remappingStaticTopic -c DefaultCluster -t Static", "mapping data is written"}, // no queue moves
	{same, "startMonitoring", `^$`},                                                          // it only logs
	{same, "AWAIT consumerConnection -g __MONITOR_CONSUMER -b {broker}", "OFFSET_MOVED_EVENT"},
}

const (
	noACL        = "ACL 2.0 is off"
	noContainer  = "broker containers are not supported"
	noController = `request type 10\d\d not supported` // by a name server without a controller
)

// subcommandFiles are the inputs of the commands that take a file.
var subcommandFiles = map[string]string{
	"topics.json": `[{"topicName":"Listed","readQueueNums":3,"writeQueueNums":2,"perm":6}]`,
	"groups.json": `[{"groupName":"ListedGroup","retryQueueNums":2}]`,
}

// subcommandMasks extend masks. They hide the real clients' ids, the log offsets after their trace
// messages, and figures that depend on when a sample was taken.
var subcommandMasks = []struct {
	what *regexp.Regexp
	mask string
}{
	{regexp.MustCompile(`\b[0-9A-F]{32,}\b`), "ID"},
	{regexp.MustCompile(`(CommitLog Offset: +|spentTimeMills=|OneDayInNum":|MonitorService_)-?\d+`), "${1}N"},
	{regexp.MustCompile(`\d+\.\d+(E-\d+)?|\d+ s ago`), "RATE"},
}

// inspector runs subcommands against one broker.
type inspector struct {
	operator
	home string
	live []string // the output of OnlineClients
}

func (in *inspector) fill(line string) string {
	if len(in.live) > 0 {
		line = strings.NewReplacer("{live}", in.live[0], "{liveOffset}", in.live[1], "{client}", in.live[2]).Replace(line)
	}
	return in.operator.fill(strings.NewReplacer("{namesrv}", in.broker.NameServer(), "{id}", in.id).Replace(line))
}

// state adds a delayed, a timer and a half message to the operator's traffic, and starts the real
// clients.
func (in *inspector) state() error {
	if err := in.traffic(); err != nil {
		return err
	}
	for n, properties := range []string{"delayed\x02DELAY\x0118", "timer\x02TIMER_DELAY_SEC\x013600",
		"half\x02TRAN_MSG\x01true\x02PGROUP\x01Gone"} {
		h := interop.SendHeader(in.topic(), 0, "UNIQ_KEY\x01"+in.uniqueKey(100+n)+"\x02WAIT\x01true\x02KEYS\x01"+properties+"\x02")
		if strings.HasPrefix(properties, "half") {
			h.SysFlag = 4 // TRANSACTION_PREPARED_TYPE
		}
		if cmd, err := in.online.Send(h, []byte("later")); err != nil || wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
			return fmt.Errorf("sending %q: %v %w", properties, cmd, err)
		}
	}
	out, stderr, err := in.tools.Run("CLIENTS", in.broker.NameServer(), "Live", "Live")
	if in.live = strings.Fields(out); err == nil && len(in.live) != 3 {
		return fmt.Errorf("the clients printed %s%s", out, stderr)
	}
	return err
}

func (in *inspector) matches(c subcommand, output string) bool {
	return regexp.MustCompile(in.fill(c.pattern)).MatchString(output)
}

// output runs one row.
func (in *inspector) output(c subcommand) (output string, err error) {
	words := strings.Fields(in.fill(c.line))
	run := func() error {
		out, stderr, err := in.tools.Run(append(words, "-n", in.broker.NameServer())...)
		output = out + stderr
		return err
	}
	switch words[0] {
	case "STATE":
		err = in.state()
	case "FILE":
		data, _ := os.ReadFile(filepath.Join(in.home, words[1])) // a missing file does not match
		output = string(data)
	case "AWAIT":
		words = words[1:]
		_ = interop.Retry(samplesWait, func() error {
			if err = run(); err == nil && !in.matches(c, output) {
				return os.ErrNotExist
			}
			return nil
		})
	default:
		err = run()
	}
	return output, err
}

// failed matches the output of a command that failed. Its exit code would be 0.
var failed = regexp.MustCompile(`CODE: \d+|SubCommandException`)

// comparableOutput masks an output and sorts its lines, many of which are in hash table order.
func comparableOutput(output string) []string {
	output = normalize("", output)
	for _, m := range subcommandMasks {
		output = m.what.ReplaceAllString(output, m.mask)
	}
	lines := strings.Split(strings.ReplaceAll(output, ",\n", "\n"), "\n")
	slices.Sort(lines)
	return lines
}

// without returns the lines of a that b lacks.
func without(a, b []string) string {
	return strings.Join(slices.DeleteFunc(slices.Clone(a), func(line string) bool { return slices.Contains(b, line) }), "\n")
}

// Every sub-command of mqadmin either works as it does with a default Apache broker, or reports
// which feature is missing.
func TestEveryMqadminSubcommand(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "mqadmin", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	values := interop.ShippedBrokerConf()
	values["transactionCheckInterval"] = "3600000" // the brokers would check the half message at different times
	apache, err := interop.StartTestApache(t.TempDir(), values)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = apache.Stop(syscall.SIGKILL) })
	var inspectors []*inspector
	for _, broker := range []interop.Broker{interop.StartBroker(t, interop.BrokerConfig{Name: "shipped", Values: values}, true), apache} {
		in := &inspector{operator: operator{broker: broker, version: interop.ApacheVersion, run: "20"}, home: t.TempDir()}
		for name, content := range subcommandFiles {
			if err := os.WriteFile(filepath.Join(in.home, name), []byte(content), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if in.tools, err = interop.StartMqadmin(classPath, in.home); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			in.tools.Close()
			if in.online != nil {
				in.online.Close()
			}
		})
		inspectors = append(inspectors, in)
	}
	checkSubcommandsAreListed(t, inspectors[0].tools)
	for _, c := range subcommands {
		var outputs [2]string
		var errs [2]error
		var wg sync.WaitGroup
		for i, in := range inspectors {
			wg.Go(func() { outputs[i], errs[i] = in.output(c) })
		}
		wg.Wait()
		if errs != [2]error{} {
			t.Fatalf("%s: peregrine: %v; Apache: %v", c.line, errs[0], errs[1])
		}
		ours, theirs := normalize("", outputs[0]), normalize("", outputs[1])
		switch got, want := comparableOutput(outputs[0]), comparableOutput(outputs[1]); {
		case !inspectors[0].matches(c, outputs[0]):
			t.Errorf("%s: peregrine's output does not match %s:\n%.2000s", c.line, c.pattern, ours)
		case c.verdict <= similar && !inspectors[1].matches(c, outputs[1]):
			t.Errorf("%s: Apache's output does not match %s:\n%.2000s", c.line, c.pattern, theirs)
		case c.verdict == same && !slices.Equal(got, want):
			t.Errorf("%s: only peregrine prints\n%s\nonly Apache prints\n%s", c.line, without(got, want), without(want, got))
		case c.verdict == rejected && !failed.MatchString(theirs):
			t.Errorf("%s: the verdict does not fit Apache's output:\n%.2000s", c.line, theirs)
		}
	}
}

// checkSubcommandsAreListed compares the table with the commands of MQAdminStartup.
func checkSubcommandsAreListed(t *testing.T, tools *interop.Mqadmin) {
	help, _, err := tools.Run()
	names := regexp.MustCompile(`(?m)^   (\w+) `).FindAllStringSubmatch(help, -1)
	if err != nil || len(names) < 90 {
		t.Fatalf("mqadmin lists %d commands: %v\n%s", len(names), err, help)
	}
	for _, name := range names {
		if !slices.ContainsFunc(subcommands, func(c subcommand) bool {
			return strings.Fields(strings.TrimPrefix(c.line, "AWAIT "))[0] == name[1]
		}) {
			t.Errorf("the table lacks %s", name[1])
		}
	}
	t.Logf("mqadmin has %d sub-commands", len(names))
}

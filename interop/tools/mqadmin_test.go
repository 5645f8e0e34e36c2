//go:build full

package tools

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/interop"
	"peregrine/wire"
)

// adminScript lists common mqadmin commands. TRAFFIC generates client traffic, and SAMPLES waits
// until the statistics include it. {t} is the topic with traffic; On and Off are its online and
// offline groups. mqadmin's own retry topic is created first, because a command that pulls creates
// it only if it runs long enough to send a heartbeat.
//
// The script deletes each topic to which it has sent. Otherwise statsAll would show the topic in
// the next run, with a count that depends on whether the message is more than a minute old.
const adminScript = `
updateTopic -b {broker} -t {t} -r 4 -w 4
updateTopic -c DefaultCluster -t Empty{run} -r 3 -w 2 -p 4
updateTopic -b {broker} -t %RETRY%TOOLS_CONSUMER -r 1 -w 1
updateSubGroup -b {broker} -g On{run}
updateSubGroup -c DefaultCluster -g Off{run} -r 3
TRAFFIC
clusterList
clusterList -m
brokerStatus -b {broker}
topicList
topicList -c
topicRoute -t {t}
topicRoute -t NoSuch
topicStatus -t {t}
topicStatus -t NoSuch
consumerProgress -g On{run}
consumerProgress -g Off{run}
consumerProgress -g Never{run}
consumerProgress
consumerConnection -g On{run}
consumerConnection -g Off{run}
consumerConnection -g Never{run}
producerConnection -g P{run} -t {t}
producerConnection -g Never{run} -t {t}
queryMsgByKey -t {t} -k order-3
queryMsgByKey -t {t} -k shared
queryMsgByKey -t {t} -k unknown
queryMsgById -i {id}
queryMsgByUniqueKey -i {unique} -t {t}
queryMsgByUniqueKey -i unknown -t {t}
queryMsgByOffset -t {t} -b broker-a -i 1 -o 2
queryMsgByOffset -t {t} -b broker-a -i 1 -o 9
printMsg -t {t} -d true
printMsg -t {t} -s red
consumeMessage -t {t}
consumeMessage -t {t} -b broker-a -i 1 -o 1 -c 1
sendMessage -t {t} -p hello -k k -c green -b broker-a -i 3
sendMessage -t Made{run} -p hello -b broker-a -i 0
getBrokerConfig -b {broker}
updateBrokerConfig -b {broker} -k fileReservedTime -v 50
updateBrokerConfig -b {broker} -k brokerConfigPath -v elsewhere
cleanExpiredCQ -b {broker}
cleanExpiredCQ -c DefaultCluster
brokerConsumeStats -b {broker}
brokerConsumeStats -b {broker} -l 3
SAMPLES
statsAll
statsAll -t {t}
statsAll -a
resetOffsetByTime -g On{run} -t {t} -s 0
resetOffsetByTime -g Off{run} -t {t} -s now
resetOffsetByTime -g Never{run} -t {t} -s now
consumerProgress -g Off{run}
skipAccumulatedMessage -g On{run} -t {t}
skipAccumulatedMessage -g Never{run} -t {t}
consumerProgress -g On{run}
deleteSubGroup -b {broker} -g Off{run}
consumerProgress -g Off{run}
deleteSubGroup -c DefaultCluster -g Off{run}
deleteSubGroup -c DefaultCluster -g Never{run}
deleteTopic -t Empty{run} -c DefaultCluster
deleteTopic -t Made{run} -c DefaultCluster
deleteTopic -t {t} -c DefaultCluster
deleteTopic -t NoSuch -c DefaultCluster
topicList
topicRoute -t {t}
`

// unorderedCommands print their rows in hash table order.
var unorderedCommands = []string{"topicList", "consumerProgress", "brokerConsumeStats", "statsAll", "resetOffsetByTime",
	"skipAccumulatedMessage"}

// differentStatus matches the brokerStatus lines that peregrine omits or defines differently:
// thread pool capacities and put and get latencies.
var differentStatus = regexp.MustCompile(
	`ThreadPoolQueueCapacity$|^(getMessageEntireTimeMax|putLatency99|putLatency999|putMessageDistributeTime|putMessageEntireTimeMax)$`)

// differentSettings matches the keys whose values may differ: paths, addresses, harness overrides,
// keys that Apache omits when unset, and one that it computes.
var differentSettings = regexp.MustCompile(
	`^(|listenPort|haListenPort|namesrvAddr|bindAddress|brokerIP2|storePath.*|readOnlyCommitLogStorePaths|` +
		`waitTimeMillsIn(Send|Pull)Queue|` +
		`remotingListenPort|remotingAccessAddr|` + // Apache has these in its proxy
		`rmqAddressServer(Domain|SubGroup)|` + // BrokerStartup reads these from the file, and does not list them
		`osPageCacheBusyTimeOutMills|tls\..*|bitMapLengthConsumeQueueExt|` +
		`brokerHeartbeatInterval|controllerHeartBeatTimeoutMills|haMaxTimeSlaveNotCatchup|` + // shorter with our controller
		`dLegerGroup|dLegerSelfId|` +
		`auth(entic|oriz)ation.*|.*Authentication(User|Credentials)|migrateAuthFromV1Enabled|` + // not printed there
		`rocketmqHome|haMasterAddress|tieredStor.*|tieredBackend.*|` +
		`dLegerPeers|controllerDLeger.*|controllerStorePath|enableElectUncleanMaster|notifyBrokerRoleChanged|enableControllerInNamesrv|` +
		`enableTopicMessageTypeCheck)$`) // Apache has this in its proxy

const (
	adminQueues   = 4
	adminMessages = 12
	// samplesWait limits the wait for statistics. Both brokers sample every 10 s.
	samplesWait = 60 * time.Second
)

// operator runs one mqadmin version against one broker.
type operator struct {
	broker  interop.Broker
	tools   *interop.Mqadmin
	version string
	run     string // distinguishes topics and groups of the two versions of mqadmin
	online  *interop.RawClient
	id      string            // offset id of a message
	counted map[string]string // result of code 315 for each entry of statistics
}

func (o *operator) topic() string { return "Admin" + o.run }

// uniqueKey returns a UNIQ_KEY for message n that is the same for both brokers.
func (o *operator) uniqueKey(n int) string { return fmt.Sprintf("7F000001AA%s%020X", o.run, n) }

// consumer registers the connection as a member of group and of the given producer groups.
func (o *operator) consumer(c *interop.RawClient, group, producers string) error {
	_, err := interop.CallOK(c, wire.RequestHeartBeat, nil,
		`{"clientID":"127.0.0.1@`+group+`","producerDataSet":[`+producers+`],"consumerDataSet":[{"groupName":"`+group+
			`","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET",`+
			`"subscriptionDataSet":[`+
			`{"topic":"`+o.topic()+
			`","subString":"red || blue","tagsSet":["red","blue"],"codeSet":[112785,3027034],"subVersion":1,"expressionType":"TAG"}]}]}`)
	return err
}

// traffic creates the clients, messages and offsets that the commands inspect, and waits until the
// messages are indexed.
func (o *operator) traffic() error {
	var err error
	if o.online, err = interop.DialRaw(o.broker.Addr()); err != nil {
		return err
	}
	c := o.online
	if err := o.consumer(c, "On"+o.run, `{"groupName":"P`+o.run+`"}`); err != nil {
		return err
	}
	offline, err := interop.DialRaw(o.broker.Addr())
	if err != nil {
		return err
	}
	err = o.consumer(offline, "Off"+o.run, "")
	offline.Close()
	if err != nil {
		return err
	}
	for n := range adminMessages {
		properties := fmt.Sprintf("KEYS\x01order-%d shared\x02UNIQ_KEY\x01%s\x02WAIT\x01true\x02TAGS\x01%s\x02",
			n, o.uniqueKey(n), []string{"red", "blue"}[n%2])
		cmd, err := c.Send(interop.SendHeader(o.topic(), int32(n%adminQueues), properties), fmt.Appendf(nil, "body %d", n))
		if err != nil || cmd.Code != 0 {
			return fmt.Errorf("send %d: %v %w", n, cmd, err)
		}
		id, _ := cmd.GetExt("msgId")
		o.id = string(id)
	}
	// Each group has committed on three of four queues.
	for group, offsets := range map[string][]int64{"On": {3, 3, 1}, "Off": {1, 2, 3}} {
		for id, offset := range offsets {
			if _, err := interop.CallOK(c, wire.RequestUpdateConsumerOffset,
				wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group + o.run, Topic: o.topic(),
					QueueID: int32(id), CommitOffset: offset}, ""); err != nil {
				return err
			}
		}
	}
	last := fmt.Sprintf("order-%d", adminMessages-1)
	if err := interop.Retry(interop.ClientMax, func() error {
		_, err := interop.CallOK(c, wire.RequestQueryMessage, wire.QueryMessageRequestHeader{Topic: o.topic(), Key: last,
			MaxNum: 1, EndTimestamp: 1 << 60}, "")
		return err
	}); err != nil {
		return err
	}
	for id := range adminQueues {
		h := interop.PullHeader(o.topic(), int32(id), 0)
		h.ConsumerGroup = []byte("On" + o.run)
		cmd, err := c.Pull(h)
		if err != nil || cmd.Code != 0 {
			return fmt.Errorf("pull: %v %w", cmd, err)
		}
	}
	return nil
}

// statistics lists the names and keys requested with code 315. Apache tracks the FALL statistics
// but does not serve them with this code.
var statistics = []string{"TOPIC_PUT_NUMS {t}", "TOPIC_PUT_SIZE {t}", "TOPIC_PUT_NUMS Made{run}", "TOPIC_PUT_NUMS NoSuch",
	"GROUP_GET_NUMS {t}@On{run}",
	"GROUP_GET_SIZE {t}@On{run}", "GROUP_GET_NUMS {t}@Never{run}", "GROUP_GET_FALL_SIZE 1@{t}@On{run}", "GROUP_GET_FALL_SIZE {t}@On{run}",
	"GROUP_GET_FALL_TIME 1@{t}@On{run}", "GROUP_GET_FALL_TIME {t}@On{run}", "SNDBCK_PUT_NUMS {t}@On{run}", "NO_SUCH_NUMS {t}"}

// samples waits until the statistics include the traffic so far, and records them.
func (o *operator) samples() error {
	var previous map[string]string
	return interop.Retry(samplesWait, func() error {
		o.counted = map[string]string{}
		for _, line := range statistics {
			name, key, _ := strings.Cut(o.fill(line), " ")
			cmd, err := o.online.Call(wire.RequestViewBrokerStatsData,
				wire.ViewBrokerStatsDataRequestHeader{StatsName: name, StatsKey: key}, nil)
			if err != nil {
				return err
			}
			o.counted[line] = fmt.Sprintf("code %d %s", cmd.Code, cmd.Remark)
			if cmd.Code != 0 {
				continue
			}
			var data struct {
				StatsMinute struct{ Sum int }
			}
			if err := json.Unmarshal(cmd.Body, &data); err != nil {
				return err
			}
			o.counted[line] = fmt.Sprint(data.StatsMinute.Sum)
		}
		for line, want := range map[string]int{statistics[0]: adminMessages + 1, statistics[2]: 1, statistics[4]: adminMessages} {
			if got := o.counted[line]; got != fmt.Sprint(want) {
				return fmt.Errorf("%s: %s, want %d", line, got, want)
			}
		}

		// Apache samples each statistic separately, so the sizes can lag behind the counts.
		if !maps.Equal(previous, o.counted) {
			previous = o.counted
			time.Sleep(time.Second)
			return fmt.Errorf("the statistics are still changing: %v", o.counted)
		}
		return nil
	})
}

// runScript runs adminScript and returns the output of each line.
func (o *operator) runScript() (outputs []string, err error) {
	for _, line := range adminLines() {
		output := ""
		switch line {
		case "TRAFFIC":
			err = o.traffic()
		case "SAMPLES":
			err = o.samples()
		default:
			var stderr string
			output, stderr, err = o.tools.Run(append(strings.Fields(o.fill(line)), "-n", o.broker.NameServer())...)
			output += stderr
		}
		if err != nil {
			return outputs, fmt.Errorf("%s: %w", line, err)
		}
		outputs = append(outputs, output)
	}
	return outputs, nil
}

func adminLines() []string { return strings.Split(strings.TrimSpace(adminScript), "\n") }

func (o *operator) fill(line string) string {
	id := o.id
	if o.version != "4.9.4" {
		id += " -t " + o.topic()
	}
	return strings.NewReplacer("{broker}", o.broker.Addr(), "{t}", o.topic(), "{run}", o.run, "{id}", id,
		"{unique}", o.uniqueKey(5)).Replace(line)
}

// masks hide values that always differ between brokers: addresses, times, rates, disk sizes and ids
// derived from them.
var masks = []struct {
	what *regexp.Regexp
	mask string
}{
	{regexp.MustCompile(`(?m)^\s*(at \S+\(.*|\.\.\. \d+ more)\n`), ""},
	{regexp.MustCompile(`\d{4}-\d\d-\d\d[ #]\d\d:\d\d:\d\d([,:.]\d{3})?`), "TIME"},
	{regexp.MustCompile(`\b1\d{12}\b`), "MS"},
	{regexp.MustCompile(`127\.0\.0\.1:\d+`), "ADDRESS"},
	{regexp.MustCompile(`7F000001[0-9A-F]{8}([0-9A-F]{16})`), "7F000001PORT$1"},
	// State records lie between the messages, so their log offsets differ from Apache's.
	{regexp.MustCompile(`((?:OffsetID: +|msgId=|offsetMsgId=)7F000001PORT)[0-9A-F]{16}`), "${1}OFFSET"},
	{regexp.MustCompile(`(CommitLog Offset: +|commitLogOffset=|physicOffset=|@7F000001PORT[0-9A-F]{16}@)\d+`), "${1}OFFSET"},
	{regexp.MustCompile(`(SEND_OK +)[0-9A-F]{32,}`), "${1}ID"}, // generated by mqadmin
	{regexp.MustCompile(`\d+\.\d{2,}`), "RATE"},
	{regexp.MustCompile(`\d+-\d+(\(\d+\.\dw)`), "TIMER$1"}, // timer lag in clusterList
	{regexp.MustCompile(`(CLUSTERING +)\d+`), "${1}RATE"},  // integer rate in consumerProgress
	{regexp.MustCompile(`[ \t]+`), " "},
	{regexp.MustCompile(`(?m) $`), ""},
}

var propertiesPattern = regexp.MustCompile(`\{[A-Z_]+=[^{}\n]*\}`)

// normalize masks and sorts a command's output for comparison.
func normalize(command, output string) string {
	for _, m := range masks {
		output = m.what.ReplaceAllString(output, m.mask)
	}
	// Apache stores properties in hash table order.
	output = propertiesPattern.ReplaceAllStringFunc(output, func(properties string) string {
		list := strings.Split(strings.Trim(properties, "{}"), ", ")
		slices.Sort(list)
		return "{" + strings.Join(list, ", ") + "}"
	})
	if slices.Contains(unorderedCommands, command) {
		lines := strings.Split(output, "\n")
		slices.Sort(lines)
		output = strings.Join(lines, "\n")
	}
	return output
}

// table parses lines of the form NAME SEPARATOR VALUE.
func table(output, separator string) map[string]string {
	values := map[string]string{}
	for line := range strings.Lines(output) {
		if name, value, ok := strings.Cut(line, separator); ok {
			values[strings.TrimSpace(name)] = strings.TrimSpace(value)
		}
	}
	return values
}

// diffStatus compares two outputs of brokerStatus. Counters must be equal; volatile values need
// only have the same format.
func diffStatus(ours, theirs string) (found interop.Problems) {
	number := regexp.MustCompile(`\d+(\.\d+)?`)
	o, t := table(ours, ":"), table(theirs, ":")
	for name, want := range t {
		got, ok := o[name]
		if strings.HasPrefix(name, "commitLogDiskRatio_") || differentStatus.MatchString(name) {
			continue
		}
		switch {
		case !ok:
			found.Addf("%s is missing", name)
		case strings.HasSuffix(name, "Tps"): // Apache prints up to three samples
			if fields := strings.Fields(got); len(fields) != 3 && !strings.HasPrefix(name, "timer") {
				found.Addf("%s is %q, three numbers expected", name, got)
			}
		case strings.HasSuffix(name, "Ratio"), strings.HasSuffix(name, "Capacity"), strings.HasSuffix(name, "imestamp"), name == "runtime",
			strings.HasPrefix(name, "remain"), name == "earliestMessageTimeStamp", strings.HasSuffix(name, "Behind"),
			name == "commitLogMaxOffset":
			got, want = number.ReplaceAllString(got, "N"), number.ReplaceAllString(want, "N")
			if name == "remainHowManyDataToFlush" {
				got, want = strings.Fields(got)[0], strings.Fields(want)[0]
			}
			if got != want {
				found.Addf("%s has the form %q, want %q", name, got, want)
			}
		case got != want:
			found.Addf("%s is %q, want %q", name, got, want)
		}
	}
	// Apache 4.9 prints brokerVersion. docs/reference/differences.md lists the lines that are our
	// own.
	extra := []string{"brokerVersion", wire.RuntimeGRPCAddr, "stateHistory", "peregrineTime", "peregrineClocks", "peregrineSkippedRecords",
		"peregrineOwedFrom"}
	for name := range o {
		if _, ok := t[name]; !ok && !strings.HasPrefix(name, "commitLogDiskRatio_") && !slices.Contains(extra, name) {
			found.Addf("%s is not in Apache's output", name)
		}
	}
	return found
}

// ownDefaults are the defaults that differ from Apache's on purpose; see
// docs/reference/differences.md.
var ownDefaults = map[string]string{
	"cleanFileForciblyEnable":         "auto",
	"transactionCheckMax":             "auto",
	"diskSpaceCleanForciblyRatio":     "auto",
	"diskSpaceWarningLevelRatio":      "auto",
	"maxTransferCountOnMessageInDisk": "32",
	"maxTransferBytesOnMessageInDisk": "262144",
}

// diffSettings verifies that peregrine's keys in getBrokerConfig have Apache's values. Apache
// prints hundreds of other keys.
func diffSettings(ours, theirs string) (found interop.Problems) {
	o, t := table(ours, "="), table(theirs, "=")
	common := 0
	for name, got := range o {
		want, ok := t[name]
		if own, isDeliberate := ownDefaults[name]; isDeliberate {
			want = own
		}
		switch {
		case strings.HasPrefix(name, "peregrine."), differentSettings.MatchString(name), isProxyKey(name):
		case !ok:
			found.Addf("%s is not a key of Apache", name)
		case got != want:
			found.Addf("%s is %q, want %q", name, got, want)
		default:
			common++
		}
	}
	if common < 80 {
		found.Addf("only %d keys in common", common)
	}
	return found
}

// isProxyKey reports whether Apache has a key in its proxy, and so not in its broker.
func isProxyKey(name string) bool {
	hasName := func(f reflect.StructField) bool { return f.Tag.Get("key") == name }
	return slices.ContainsFunc(reflect.VisibleFields(reflect.TypeFor[config.GRPCConfig]()), hasName)
}

// diffOutputs compares two runs of adminScript.
func diffOutputs(ours, theirs []string) (found interop.Problems) {
	nonEmpty := 0
	for i, line := range adminLines() {
		command, _, _ := strings.Cut(line, " ")
		switch command {
		case "TRAFFIC", "SAMPLES":
		case "brokerStatus":
			for _, p := range diffStatus(ours[i], theirs[i]) {
				found.Addf("%s: %s", line, p)
			}
		case "getBrokerConfig":
			for _, p := range diffSettings(ours[i], theirs[i]) {
				found.Addf("%s: %s", line, p)
			}
		default:
			if got, want := normalize(command, ours[i]), normalize(command, theirs[i]); got != want {
				found.Addf("%s prints\n%s\nwant\n%s", line, got, want)
			} else if strings.TrimSpace(got) != "" {
				nonEmpty++
			}
		}
	}
	if nonEmpty < 50 { // queryMsgByOffset beyond the end prints nothing
		found.Addf("only %d commands printed anything", nonEmpty)
	}
	return found
}

// After the same traffic, mqadmin prints the same output for both brokers, including for invalid
// commands.
func TestMqadminOutputMatchesApache(t *testing.T) {
	t.Parallel()
	const suite = "mqadmin"
	versions := []string{"4.9.4", "5.5.0"}
	paths := map[string]string{}
	for _, version := range versions {
		paths[version] = interop.Need(t, suite, func() (string, error) { return interop.Tools.ClientClassPath(version) })
	}
	interop.Need(t, suite, func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	apache, err := interop.StartTestApache(t.TempDir(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = apache.Stop(syscall.SIGKILL) })
	row := interop.BrokerConfigs()[0]
	values := interop.ShippedBrokerConf()
	maps.Copy(values, row.Values)
	ours := interop.StartBroker(t, interop.BrokerConfig{Name: row.Name, Values: values}, true)
	for run, version := range versions {
		var outputs [2][]string
		var counted [2]map[string]string
		var wg sync.WaitGroup
		for i, broker := range []interop.Broker{ours, apache} {
			wg.Go(func() {
				tools, err := interop.StartMqadmin(paths[version], t.TempDir())
				if err != nil {
					t.Error(err)
					return
				}
				defer tools.Close()
				o := &operator{broker: broker, tools: tools, version: version, run: fmt.Sprint(10 + run)}
				if outputs[i], err = o.runScript(); err != nil {
					t.Error(err)
				}
				counted[i] = o.counted
				if o.online != nil {
					o.online.Close()
				}
			})
		}
		wg.Wait()
		if t.Failed() {
			return
		}
		for _, problem := range diffOutputs(outputs[0], outputs[1]) {
			t.Errorf("mqadmin %s: %s", version, problem)
		}
		for _, line := range statistics {
			if got, want := counted[0][line], counted[1][line]; got != want {
				t.Errorf("statistics %s: %s, want %s", line, got, want)
			}
		}
	}
}

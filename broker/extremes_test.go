//go:build integration

package broker_test

import (
	"bytes"
	"cmp"
	"compress/zlib"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/node/namesrv"
	"peregrine/wire"
)

// An input is about as large as a container of extremeMemory admits.
var (
	extremeBytes  = testutil.Scale(2<<20, 15<<20)
	extremeMemory = testutil.Scale[int64](128<<20, 1<<30)
)

const (
	topicSample = `{"topicName":"T#","readQueueNums":4,"writeQueueNums":4,"perm":6,"topicFilterType":"SINGLE_TAG",` +
		`"attributes":{<"+message.type#":"NORMAL">}}`
	groupSample = `{"groupName":"G#","retryQueueNums":1,"groupRetryPolicy":{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[<1#>]}},` +
		`"subscriptionDataSet":[<{"topic":"T#","expression":"a"}>]}`
	subscriptionSample = `{"topic":"T#","subString":"a","expressionType":"TAG","subVersion":1#,"tagsSet":[<"a#">],"codeSet":[<1#>]}`
	lockSample         = `{"clientId":"C","consumerGroup":"G","mqSet":[<{"brokerName":"test","topic":"T","queueId":1#}>]}`
)

// bodySamples holds a valid body for each code that decodes one. <> encloses an element that can be
// repeated, and # stands for its number.
var bodySamples = map[wire.RequestCode]string{
	wire.RequestHeartBeat: `{"clientID":"C#","producerDataSet":[<{"groupName":"G#"}>],"consumerDataSet":[<{"groupName":"G#",` +
		`"consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET",` +
		`"subscriptionDataSet":[<` + subscriptionSample + `>]}>]}`,
	wire.RequestUpdateAndCreateTopicList:             `{"topicConfigList":[<` + topicSample + `>]}`,
	wire.RequestUpdateAndCreateSubscriptionGroup:     groupSample,
	wire.RequestUpdateAndCreateSubscriptionGroupList: `{"groupConfigList":[<` + groupSample + `>]}`,
	wire.RequestAdoptIntoCatalog:                     `[<"topic/T#">]`,
	wire.RequestDeleteTopicInBrokerList:              `{"topicList":[<"T#">]}`,
	wire.RequestDeleteSubscriptionGroupList:          `{"groupNameList":[<"G#">],"cleanOffset":true}`,
	wire.RequestLockBatchMQ:                          lockSample,
	wire.RequestUnlockBatchMQ:                        lockSample,

	wire.RequestCheckClientConfig:     `{"clientId":"C","group":"G","subscriptionData":` + subscriptionSample + `}`,
	wire.RequestQueryAssignment:       `{"topic":"T","consumerGroup":"G#","clientId":"C","strategyName":"AVG","messageModel":"CLUSTERING"}`,
	wire.RequestLiteSubscriptionCtl:   `{"subscriptionSet":[<{"action":"PARTIAL_ADD","clientId":"C","group":"G#","topic":"T"}>]}`,
	wire.RequestSetMessageRequestMode: `{"topic":"T","consumerGroup":"G#","mode":"POP","popShareQueueNum":1}`,
	wire.RequestBatchAckMessage:       `{"acks":[<{"c":"G#","t":"T","r":"0","so":1#,"q":0,"rq":0,"pt":1,"it":1,"b":"////"}>]}`,
	wire.RequestQueryDataVersion:      `{"counter":1}`,
	wire.RequestRegisterBroker: `{"filterServerList":[<"f#">],"topicConfigSerializeWrapper":{"dataVersion":{"counter":1#},` +
		`"topicConfigTable":{<"T#":` + topicSample + `>}}}`,
	wire.RequestRegisterTopicInNamesrv: `{"queueDatas":[<{"brokerName":"test#","readQueueNums":4}>]}`,

	wire.RequestUpdateAndCreateStaticTopic: `{"topic":"T","bname":"test","totalQueues":9,` +
		`"hostedQueues":{<"1#":[<{"bname":"test","queueId":1#}>]>}}`,

	wire.RequestAuthCreateUser: `{"password":"p#","userType":"Normal"}`,
	wire.RequestAuthCreateACL: `{"subject":"User:u#","policies":[<{"entries":[<{"resource":"Topic:T#","actions":[<"Pub">],` +
		`"sourceIps":[<"10.0.0.0/8">],"decision":"Allow"}>]}>]}`,

	wire.RequestUpdateColdDataFlowCtrConfig: "G#=1",
	wire.RequestRemoveColdDataFlowCtrConfig: "G#",
}

// expand removes the markers from a sample.
func expand(sample, number string) string {
	return strings.NewReplacer("<", "", ">", "", "#", number).Replace(sample)
}

// fill repeats element up to size bytes, replacing # by a counter.
func fill(element, separator string, size int) string {
	if !strings.Contains(element, "#") {
		return strings.Repeat(element+separator, size/len(element+separator)) + element
	}
	var b strings.Builder
	for i := 0; b.Len() < size; i++ {
		b.WriteString(separator + strings.ReplaceAll(element, "#", strconv.Itoa(i)))
	}
	return b.String()[len(separator):]
}

// extremeTexts returns long texts, among them lists in each syntax that a field uses. The shorter
// ones pass the limits that are checked before parsing.
var extremeTexts = sync.OnceValue(func() []string {
	texts := []string{fill("x", "", extremeBytes), fill("T", ";", extremeBytes), fill("+k#=# ||\x01#", "\x02;,\n", extremeBytes)}
	for _, size := range []int{30 << 10, 60 << 10} {
		texts = append(texts, fill("T", ";", size), fill("#", "||", size), "DELAY\x011\x02"+fill("#\x01v", "\x02", size))
	}
	return append(texts, "KEYS\x01"+fill("#", " ", 30<<10), fill("+k#=v", ",", 30<<10))
})

// extremeBodies are sent with every code.
var extremeBodies = sync.OnceValue(func() []string {
	references := "{}"
	for level := 16; level > 0; level-- {
		references = `{"a":` + references + strings.Repeat(`,"@type":{"$ref":"$`+strings.Repeat(".a", level)+`"}`, 4) + "}"
	}
	batch := string(message.AppendBatchElement(nil, 0, []byte("x"), nil))
	return []string{references, fill("[", "", extremeBytes), fill("k#=v", "\n", extremeBytes), fill("k#=v", "\n", 60<<10),
		fill("traceOn=true", "\n", extremeBytes), strings.Repeat(batch, 1<<12), strings.Repeat(batch, 1<<16),
		packedRegistration(1 << 13), packedRegistration(1 << 16), packedRegistration(1 << 20)}
})

// extremeSQL returns the SQL92 expressions that are the most work to parse or evaluate, within the
// limits and beyond them.
func extremeSQL() []string {
	const size = wire.SubscriptionBytesMax - 100
	return []string{fill("(", "", size), fill("-", "", size), fill("/*", " ", size), fill("'", "", size), fill("9", "", size),
		fill("p#", " OR ", size), fill("KEYS", "<>", 12_000), fill("KEYS > 1.5", " OR ", 14_000), "KEYS IN (" + fill("''", ",", size) + ")",
		strings.Repeat("-(", 100) + "1" + strings.Repeat(") BETWEEN 1 AND 2", 100),
		strings.Repeat("KEYS CONTAINS '"+strings.Repeat("0", 70)+"1' OR ", 64) + "FALSE", fill("a", " OR ", extremeBytes)}
}

// packedRegistration returns the start of a compressed registration of n topics.
func packedRegistration(n int) string {
	raw := binary.BigEndian.AppendUint32([]byte("\x00\x00\x00\x02{}"), uint32(n))
	for i := range n {
		raw = fmt.Appendf(raw, "\x00\x00\x00\x0f%07d 1 1 6 S", i)
	}
	var packed strings.Builder
	z := zlib.NewWriter(&packed)
	z.Write(raw)
	z.Close()
	return packed.String()[:min(packed.Len(), extremeBytes)]
}

// sampleHeader returns plausible fields for the header type of row, and their kinds.
func sampleHeader(row wire.SupportedCode) (map[string]string, map[string]reflect.Kind) {
	fields, kinds := map[string]string{}, map[string]reflect.Kind{}
	if row.Header == nil {
		return fields, kinds
	}
	for f := range reflect.TypeOf(row.Header).Fields() {
		name, _, _ := strings.Cut(f.Tag.Get("wire"), ",")
		name = cmp.Or(name, strings.ToLower(f.Name[:1])+strings.Replace(f.Name[1:], "ID", "Id", 1))
		if f.Type.Kind() == reflect.Pointer {
			f.Type = f.Type.Elem()
		}
		value := "0"
		for _, rule := range [][2]string{
			{"topic", "T#"}, {"group", "G#"}, {"client", "C#"}, {"key", "k#"}, {"brokername", "test#"}, {"addr", "192.0.2.1:1#"},
			{"defaulttopic", "TBW102"}, {"filtertype", "SINGLE_TAG"}, {"attributes", ""}, {"properties", ""},
			{"rollback", "8"}, {"exp", "*"}, {"exptype", "TAG"}, {"expressiontype", "TAG"}, {"extrainfo", "0 1 1 0 0 test 0 0"},
			{"topiclist", ""}, {"num", "4"}, {"count", "4"}, {"seq", "0"}, {"perm", "6"}, {"sysflag", "0"}, {"endtime", "9999999999999"},
		} {
			if strings.Contains(strings.ToLower(name), rule[0]) {
				value = rule[1]
			}
		}
		switch row.Header.(type) {
		case wire.PullMessageHeader:
			if name == "sysFlag" {
				value = fmt.Sprint(wire.PullSysFlagSubscription | wire.PullSysFlagCommitOffset)
			}
		case wire.SendMessageHeader:
			if row.Code != wire.RequestSendMessage && row.Code != wire.RequestSendReplyMessage {
				name = "abcdefghijlzkmn"[f.Index[0]:][:1]
			}
		}
		fields[name], kinds[name] = value, f.Type.Kind()
	}
	return fields, kinds
}

// rawRequest encodes a frame with arbitrary header fields. The header is binary if the code fits.
func rawRequest(code wire.RequestCode, fields map[string]string, body string) []byte {
	be, enc := binary.BigEndian, wire.EncodingBinary
	var header, ext []byte
	if code > math.MaxInt16 {
		enc = wire.EncodingJSON
		header, _ = json.Marshal(map[string]any{"code": code, "opaque": 1, "version": wire.Version, "extFields": fields})
	} else {
		for k, v := range fields {
			ext = append(be.AppendUint32(append(be.AppendUint16(ext, uint16(len(k))), k...), uint32(len(v))), v...)
		}
		header = be.AppendUint16(append(be.AppendUint16(nil, uint16(code)), 0), uint16(wire.Version))
		header = be.AppendUint32(append(header, make([]byte, 12)...), uint32(len(ext)))
	}
	size := len(header) + len(ext)
	prefix := be.AppendUint32(be.AppendUint32(nil, uint32(4+size+len(body))), uint32(enc)<<24|uint32(size))
	return append(slices.Concat(prefix, header, ext), body...)
}

// extremeRequests calls try with variations of a valid request, each extreme in one respect. widen
// gives the topics as many queues as possible.
func extremeRequests(row wire.SupportedCode, try func(what string, frames ...[]byte), widen func()) {
	header, kinds := sampleHeader(row)
	sample := cmp.Or(bodySamples[row.Code], "x")
	fields := func(number string) map[string]string {
		m := map[string]string{}
		for k, v := range header {
			m[k] = expand(v, number)
		}
		return m
	}
	flagged := fields("")
	for _, name := range slices.Sorted(maps.Keys(header)) {
		values := []string{"-1", "65535", "2147483647", "-2147483648", "9223372036854775807", "-9223372036854775808"}
		switch kinds[name] {
		case reflect.String, reflect.Slice:
			values = extremeTexts()
		case reflect.Bool:
			values, flagged[name] = []string{"true"}, "true"
		}
		for _, value := range values {
			m := fields("")
			m[name] = value
			try(fmt.Sprintf("%s=%.20q", name, value), rawRequest(row.Code, m, expand(sample, "")))
		}
	}
	for _, body := range extremeBodies() {
		try(fmt.Sprintf("body %.20q", body), rawRequest(row.Code, flagged, body))
	}
	for _, sql := range extremeSQL() {
		m, body := fields(""), strings.Replace(expand(sample, ""), `"a","expressionType":"TAG"`, `"`+sql+`","expressionType":"SQL92"`, 1)
		for name := range m {
			if name == "subscription" || name == "exp" {
				m[name], m["expressionType"], m["expType"] = sql, wire.ExpressionSQL92, wire.ExpressionSQL92
			}
		}
		if m["expType"] == wire.ExpressionSQL92 || len(body) > len(expand(sample, "")) {
			try(fmt.Sprintf("SQL %.20q", sql), rawRequest(row.Code, m, body))
		}
	}
	replace := func(from, to int, values ...string) {
		for _, value := range values {
			try(fmt.Sprintf("%s%.30q", sample[max(from-20, 0):from], value),
				rawRequest(row.Code, fields(""), expand(sample[:from], "")+value+expand(sample[to:], "")))
		}
	}
	for _, at := range regexp.MustCompile(`"[^":]*"[,}>]`).FindAllStringIndex(sample, -1) {
		replace(at[0]+1, at[1]-2, extremeTexts()[0], fill("#", "||", extremeBytes))
	}
	for _, at := range regexp.MustCompile(`:\d+#?`).FindAllStringIndex(sample, -1) {
		replace(at[0]+1, at[1], "-1", "2147483647")
	}
	var opened []int
	for i, c := range sample {
		if c == '<' {
			opened = append(opened, i)
		} else if c == '>' {
			from := opened[len(opened)-1]
			opened = opened[:len(opened)-1]
			for _, size := range []int{extremeBytes / 16, extremeBytes} {
				replace(from, i, fill(expand(sample[from:i], ""), ",", size), fill(expand(sample[from:i], "#"), ",", size),
					fill("{}", ",", size))
			}
		}
	}
	var frames [][]byte
	for i := range 50 {
		frames = append(frames, rawRequest(row.Code, fields(strconv.Itoa(i)), expand(sample, strconv.Itoa(i))))
	}
	try("pipelined with changing names", frames...)
	widen()
	m := fields("")
	try("the widest topic", rawRequest(row.Code, m, expand(sample, "")))
	delete(m, "topic")
	try("all topics", rawRequest(row.Code, m, expand(sample, "")))
}

// processWork returns the user CPU time and the allocated bytes of this process.
func processWork() (time.Duration, int64) {
	var usage syscall.Rusage
	var m runtime.MemStats
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	runtime.ReadMemStats(&m)
	return time.Duration(usage.Utime.Nano()), int64(m.TotalAlloc)
}

// nextResponse skips the requests that the broker sends to its clients.
func nextResponse(c *Client) *wire.Command {
	c.T.Helper()
	for {
		if cmd := c.Receive(); cmd.IsResponse() {
			return cmd
		}
	}
}

// Every served code gets its largest and most repetitive inputs. Each is answered with bounded work
// while another client is served, little memory stays behind, and the broker starts again.
func TestEveryCodeWithstandsExtremeInput(t *testing.T) {
	defer func(process func() budget.Memory) { budget.Process = process }(budget.Process)
	budget.Process = func() budget.Memory { return budget.Divide(extremeMemory) }
	extremeTexts() // built before memory is measured
	extremeBodies()
	for _, row := range wire.SupportedCodes() {
		if row.ServedBy.IsBrokerOrNamesrv() {
			t.Run(row.Name, func(t *testing.T) { checkExtremeInput(t, row) })
		}
	}
}

func checkExtremeInput(t *testing.T, row wire.SupportedCode) {
	memory, dir, files := budget.Divide(extremeMemory), t.TempDir(), "mappedFileSizeCommitLog=16777216"
	routes, err := namesrv.New(namesrv.Options{KV: DiscardedFile{}, Settings: DiscardedFile{}, Ledgers: budget.NewLedgers(memory),
		Logger: slog.New(slog.DiscardHandler), Now: Now})
	if err != nil {
		t.Fatal(err)
	}
	o := broker.Options{Nameserver: routes}
	b := Start(t, InDir(dir), WithOptions(o), With(files, PropertyFilter))
	other, router := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.NamesrvAddr(), wire.EncodingJSON)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 64)
	c.MustSend(SendHeader("T", 0, "KEYS\x01k\x02"), []byte("x"))
	if _, pull := row.Header.(wire.PullMessageHeader); pull {
		for range 50 { // for SQL92 filters to search
			c.MustSend(SendHeader("T", 0, "KEYS\x01"+fill("0", "", 30<<10)), []byte("x"))
		}
	}
	c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, []byte(`{"groupName":"G"}`))
	c.Write(rawRequest(wire.RequestUpdateConsumerOffset, map[string]string{"consumerGroup": "G", "topic": "T", "queueId": "0",
		"commitOffset": "0"}, ""))
	c.ExpectCode(wire.ResponseSuccess)
	other.CreateTopic("Other", 1)
	configs, version := b.Topics()
	routes.RegisterEmbedded(namesrv.Embedded{Cluster: "c", Broker: "embedded", Addr: b.Addr}, configs, version)
	if row.ServedBy == wire.ByNamesrv {
		c = Dial(t, b.NamesrvAddr(), wire.EncodingJSON)
	}
	echo := bytes.Repeat([]byte("x"), 128<<10)
	before, sent := currentResources(t, dir).memoryBytes, 0
	try := func(what string, frames ...[]byte) {
		if len(frames[0]) > wire.MaxFrameSize {
			return // escapes have made a JSON header too long to send
		}
		cpuBefore, allocatedBefore := processWork()
		for _, frame := range frames {
			c.Write(frame)
		}
		other.MustSend(SendHeader("Other", 0, ""), []byte("x"))
		sent++
		if strings.HasPrefix(what, "pollTime=") {
			other.MustSend(SendHeader("T", 0, ""), []byte("x")) // ends the wait
		}
		if other.Call(wire.RequestGetTopicConfig, &wire.TopicRequestHeader{Topic: "Other"}, nil).Code != 0 ||
			router.Call(wire.RequestGetRouteInfoByTopic, &wire.TopicRequestHeader{Topic: "Other"}, nil).Code != 0 {
			t.Errorf("%s: another client was rejected", what)
		}
		due := len(frames)
		if row.Code == wire.RequestEndTransaction { // an unknown outcome gets no response, so wait for a later request
			c.Write(rawRequest(-1, nil, ""))
			due++
		}
		for range due {
			cmd := nextResponse(c)
			if wire.ResponseCode(cmd.Code) == wire.ResponseRequestCodeNotSupported {
				break
			}
			if len(frames) > 1 &&
				(bytes.Contains(cmd.Remark, []byte(wire.ErrBody.Error())) || bytes.Contains(cmd.Remark, []byte("header field"))) {
				t.Fatalf("the sample request is invalid; extend bodySamples or sampleHeader: %s", cmd.Remark)
			}
			if bytes.Contains(cmd.Body, echo) {
				t.Errorf("%s: the response repeats the request", what)
			}
			if len(cmd.Remark) > 32<<10 {
				t.Errorf("%s: a remark of %d bytes", what, len(cmd.Remark))
			}
		}
		cpu, allocated := processWork()
		cpu, allocated = (cpu-cpuBefore)/time.Duration(len(frames)), (allocated-allocatedBefore)/int64(len(frames))
		if cpu > time.Duration(extremeBytes)*time.Microsecond/2 || allocated > extremeMemory/3 {
			t.Errorf("%s: %d bytes took %v of CPU and allocated %d MiB", what, len(frames[0]), cpu, allocated>>20)
		}
	}
	extremeRequests(row, try, func() {
		for _, topic := range []string{"T", "Wide1", "Wide2", "Wide3"} {
			for n := int32(topics.QueueNumsMax); n > 0; n /= 2 {
				if b.Parts().Topics.UpdateOrCreate(account.None,
					wire.TopicConfig{TopicName: topic, ReadQueueNums: n, WriteQueueNums: n, Perm: 6,
						TopicFilterType: wire.TopicFilterSingleTag}) == nil {
					break
				}
			}
			b.Parts().Offsets.Commit(account.None, []byte("G"), []byte(topic), 0, 0)
		}
	})
	c.Close()
	testutil.Eventually(t, "the release of the closed connection's memory", func() bool {
		return currentResources(t, dir).memoryBytes-before <= extremeMemory/32
	})
	if st := b.Stats(); st.Panics+st.Network.Panics > 0 || !b.Shutdown() {
		t.Errorf("%d panics, or an unclean shutdown", st.Panics+st.Network.Panics)
	}
	Dial(t, Start(t, InDir(dir), WithOptions(o), With(files)).Addr, wire.EncodingBinary).Drain("Other", 0, 0, sent)
}

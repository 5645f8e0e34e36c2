package broker_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/broker/front/remoting/processor"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A message is pulled unchanged, for every header encoding and send code.
func TestSentIsPulledUnchanged(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		c := Dial(t, b.Addr, enc)
		topic := "Plain" + enc.String()
		properties := "KEYS\x01k1 ключ\x02TAGS\x01TagA\x02UNIQ_KEY\x01ABC\x02WAIT\x01true\x02"
		cmd := c.MustSend(SendHeader(topic, 1, properties), []byte("hällo"))
		for _, name := range []string{"msgId", "queueId", "queueOffset", "MSG_REGION", "TRACE_ON", "transactionId"} {
			if _, ok := cmd.GetExt(name); !ok {
				t.Errorf("%v: the response lacks %s", enc, name)
			}
		}
		if cmd.Version != wire.Version {
			t.Errorf("version %d", cmd.Version)
		}
		h := PullHeader(topic, 1, 0, "*")
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = 5000
		got := Records(t, c.Pull(h).Body)
		what := fmt.Sprint(enc)
		testutil.Equal(t, what+": messages", len(got), 1)
		testutil.Equal(t, what+": body", string(got[0].Body), "hällo")
		testutil.Equal(t, what+": topic", string(got[0].Topic), topic)
		testutil.Equal(t, what+": queue id", got[0].QueueID, 1)
		testutil.Equal(t, what+": queue offset", got[0].QueueOffset, 0)
		want := properties + "MSG_REGION\x01DefaultRegion\x02TRACE_ON\x01true\x02CLUSTER\x01DefaultCluster\x02"
		if string(got[0].Properties) != want {
			t.Errorf("%v: properties %q, want %q", enc, got[0].Properties, want)
		}
	}
}

// Broker-owned properties cannot be forged, malformed entries are dropped, and a missing UNIQ_KEY
// is generated.
func TestStoredPropertiesMatchApache(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	cmd := c.MustSend(SendHeader("Edit", 0, "CLUSTER\x01evil\x02A\x011\x02junk\x02A\x012\x02POP_CK\x01x\x02E\x01\x02LAST\x01end"),
		[]byte("x"))
	id, _ := cmd.GetExt("transactionId")
	if len(id) != 32 {
		t.Errorf("generated UNIQ_KEY %q", id)
	}
	uniq := string(id)
	c.Drain("Edit", 0, 0, 1)
	text := Records(t, c.Pull(PullHeader("Edit", 0, 0, "*")).Body)[0].Properties
	want := map[string]string{"CLUSTER": "DefaultCluster", "A": "2", "LAST": "end", "UNIQ_KEY": uniq, "MSG_REGION": "DefaultRegion",
		"TRACE_ON": "true"}
	it := message.Properties(text)
	n := 0
	for name, value, ok := it.Next(); ok; name, value, ok = it.Next() {
		n++
		if want[string(name)] != string(value) {
			t.Errorf("property %s=%s, want %q", name, value, want[string(name)])
		}
	}
	if n != len(want) || text[len(text)-1] != message.PropertySeparator {
		t.Errorf("properties %q", text)
	}
}

// A priority selects the queue with that id, or the last one. Half, delayed and ordered messages
// ignore it.
func TestPriorityChoosesTheQueue(t *testing.T) {
	b := Start(t, With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("Ranks", 4)
	for properties, want := range map[string]string{
		"_SYS_MSG_PRIORITY_\x010\x02":                       "0",
		"_SYS_MSG_PRIORITY_\x012\x02":                       "2",
		"_SYS_MSG_PRIORITY_\x018\x02":                       "3",
		"_SYS_MSG_PRIORITY_\x01-1\x02":                      "1",
		"_SYS_MSG_PRIORITY_\x01x\x02":                       "1",
		"_SYS_MSG_PRIORITY_\x010\x02__SHARDINGKEY\x01a\x02": "1",
		"DELAY\x010\x02_SYS_MSG_PRIORITY_\x013\x02":         "1",
	} {
		got, _ := c.MustSend(SendHeader("Ranks", 1, properties), []byte("x")).GetExt("queueId")
		if string(got) != want {
			t.Errorf("%q: queue %s, not %s", properties, got, want)
		}
	}
	c.Drain("Ranks", 1, 0, 4)
	c.Drain("Ranks", 3, 0, 1)
	for _, v := range Records(t, c.Pull(PullHeader("Ranks", 1, 0, "*")).Body) {
		priority, _ := message.GetProperty(v.Properties, message.PropertyPriority)
		if n := string(priority); n != "-1" && n != "x" && n != "" {
			t.Errorf("an ignored priority was stored: %q", v.Properties)
		}
	}
	if v := Records(t, c.Pull(PullHeader("Ranks", 3, 0, "*")).Body); len(v) != 1 ||
		!strings.Contains(string(v[0].Properties), "_SYS_MSG_PRIORITY_\x018") || v[0].QueueID != 3 {
		t.Errorf("the last queue has %+v", v)
	}
}

func TestBatchBecomesSingleRecords(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	var body []byte
	for i := range 5 {
		body = message.AppendBatchElement(body, int32(i), fmt.Appendf(nil, "m%d", i), []byte("TAGS\x01A\x02"))
	}
	h := SendHeader("Batch", 2, "")
	h.Batch = true
	cmd := c.MustSend(h, body)
	ids, _ := cmd.GetExt("msgId")
	if n := strings.Count(string(ids), ",") + 1; n != 5 {
		t.Errorf("%d message ids in %q", n, ids)
	}
	if got := fmt.Sprint(c.Drain("Batch", 2, 0, 5)); got != "[m0 m1 m2 m3 m4]" {
		t.Errorf("got %s", got)
	}
	for i, v := range Records(t, c.Pull(PullHeader("Batch", 2, 0, "*")).Body) {
		if v.Flag != int32(i) || string(v.Properties) != "TAGS\x01A\x02" {
			t.Errorf("record %d: flag %d, properties %q", i, v.Flag, v.Properties)
		}
	}
	if cmd := c.Send(h, body[:len(body)-1]); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal {
		t.Errorf("a torn batch: code %d %s", cmd.Code, cmd.Remark)
	}
	if got := len(c.Drain("Batch", 2, 0, 5)); got != 5 {
		t.Errorf("%d messages after a rejected batch", got)
	}
}

// The configured limit is exact, the remark states it, and the connection stays open.
func TestBodyLimitIsExactAndNamed(t *testing.T) {
	for _, limit := range []int{4194304, 65536} {
		b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=16777216", fmt.Sprintf("maxMessageSize=%d", limit)))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		body := []byte(strings.Repeat("x", limit+1))
		c.MustSend(SendHeader("Large", 0, ""), body[:limit])
		cmd := c.Send(SendHeader("Large", 0, ""), body)
		if wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal || !strings.Contains(string(cmd.Remark), fmt.Sprint(limit)) ||
			!strings.Contains(string(cmd.Remark), fmt.Sprint(limit+1)) {
			t.Errorf("one over %d: code %d %s", limit, cmd.Code, cmd.Remark)
		}
		c.MustSend(SendHeader("Large", 0, ""), []byte("small"))
		if got := c.Drain("Large", 0, 0, 2); got[0] != string(body[:limit]) || got[1] != "small" {
			t.Errorf("limit %d: bodies of %d and %d bytes", limit, len(got[0]), len(got[1]))
		}
		b.Shutdown()
	}
}

// The bytes and flags of a compressed body are preserved. Only the host flags are set by the
// broker.
func TestCompressedBodiesAreUntouched(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=16777216"))
	random := NewRand(7)
	n := int64(0)
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		c := Dial(t, b.Addr, enc)
		for _, kind := range []int32{0, message.SysFlagCompressionZLIB, message.SysFlagCompressionLZ4, message.SysFlagCompressionZSTD} {
			for _, more := range []int32{0, message.SysFlagCompressed,
				message.SysFlagCompressed | message.SysFlagMultiTags | message.SysFlagNeedUnwrap,
				message.SysFlagCompressed | message.SysFlagBornHostV6 | message.SysFlagStoreHostV6} {
				for _, size := range []int{100, 5 << 10, 1 << 20} {
					body := make([]byte, size)
					for i := range body {
						body[i] = byte(random.Uint32())
					}
					h := SendHeader("Packed", 0, "")
					h.SysFlag = kind | more
					c.MustSend(h, body)
					v := c.At("Packed", 0, n)
					n++
					want := h.SysFlag &^ (message.SysFlagBornHostV6 | message.SysFlagStoreHostV6)
					if v.SysFlag != want || string(v.Body) != string(body) {
						t.Errorf("flags %#x became %#x, want %#x; %d bytes are the same: %v",
							h.SysFlag, v.SysFlag, want, size, string(v.Body) == string(body))
					}
				}
			}
		}
	}
}

// Unsupported message types are rejected instead of being stored as ordinary messages.
func TestUnsupportedFeaturesAreRejected(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("Later", 0, ""), []byte("first"))
	half := SendHeader("Later", 0, "")
	half.SysFlag = message.SysFlagTransactionPrepared
	for name, h := range map[string]*wire.SendMessageHeader{
		"half by flag only": half,
	} {
		if cmd := c.Send(h, []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal || len(cmd.Remark) == 0 {
			t.Errorf("%s: code %d %s", name, cmd.Code, cmd.Remark)
		}
	}
	if cmd := c.Send(SendHeader("Later", 0, "DELAY\x010\x02"), []byte("second")); cmd.Code != 0 {
		t.Errorf("DELAY=0: code %d %s", cmd.Code, cmd.Remark)
	}
	if cmd := c.Send(SendHeader("Later", 0, ""), nil); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal {
		t.Errorf("empty body: code %d", cmd.Code)
	}
	if got := fmt.Sprint(c.Drain("Later", 0, 0, 2)); got != "[first second]" {
		t.Errorf("stored: %s", got)
	}
}

// Every request code gets a response, and none closes the connection.
func TestEveryCodeGetsAResponse(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	served := map[wire.RequestCode]bool{}
	for _, row := range wire.SupportedCodes() {
		if row.ServedBy.IsBroker() {
			served[row.Code] = true
			switch row.Code {
			case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage, wire.RequestPullMessage,
				wire.RequestLitePullMessage, wire.RequestPopMessage, wire.RequestNotification, wire.RequestAckMessage,
				wire.RequestPopLiteMessage,
				wire.RequestChangeMessageInvisibleTime,
				wire.RequestSendReplyMessage, wire.RequestSendReplyMessageV2:
			default:
				if processor.Processors(processor.Deps{})[row.Code] == nil {
					t.Errorf("%s is in the table of served codes but has no processor", row.Name)
				}
			}
		}
	}
	for code := range processor.Processors(processor.Deps{}) {
		if !served[code] {
			t.Errorf("code %d has a processor but is not in the table of served codes", code)
		}
	}
	for code := wire.RequestCode(1); code < 200160; code++ {
		if code == 1100 {
			code = 200040
		}
		cmd := c.Call(code, nil, nil)
		if unknown := wire.ResponseCode(cmd.Code) == wire.ResponseRequestCodeNotSupported; unknown == served[code] {
			t.Errorf("code %d: response %d %s, served %v", code, cmd.Code, cmd.Remark, served[code])
		} else if unknown && string(cmd.Remark) != wire.NotSupported(code).Remark {
			t.Errorf("code %d: remark %q", code, cmd.Remark)
		}
	}
	for _, code := range []wire.RequestCode{99999, -7} {
		if cmd := c.Call(code, nil, nil); wire.ResponseCode(cmd.Code) != wire.ResponseRequestCodeNotSupported {
			t.Errorf("code %d: response %d", code, cmd.Code)
		}
	}
	fast := Dial(t, b.Gateway().Bound(frontend.PortFast).String(), wire.EncodingJSON)
	for code := range served {
		pops := code == wire.RequestPullMessage || code == wire.RequestLitePullMessage || code == wire.RequestPopLiteMessage ||
			code == wire.RequestPopMessage || code == wire.RequestPeekMessage || code == wire.RequestNotification ||
			code == wire.RequestPollingInfo
		off := code >= wire.RequestAuthCreateUser && code <= wire.RequestAuthListACL // without ACL 2.0
		if cmd := fast.Call(code, nil, nil); (pops || off) != (wire.ResponseCode(cmd.Code) == wire.ResponseRequestCodeNotSupported) {
			t.Errorf("code %d on the VIP port: response %d", code, cmd.Code)
		}
	}
}

// Pulls outside the bounds of a queue.
func TestPullOutsideQueueBounds(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	for range 3 {
		c.MustSend(SendHeader("Bounds", 0, ""), []byte("x"))
	}
	c.Drain("Bounds", 0, 0, 3)
	for _, tc := range []struct {
		queue  int32
		offset int64
		code   wire.ResponseCode
		next   string
	}{
		{0, 0, wire.ResponseSuccess, "3"}, {0, 2, wire.ResponseSuccess, "3"}, {0, 3, wire.ResponsePullNotFound, "3"},
		{0, 4, wire.ResponsePullOffsetMoved, "3"}, {0, 1003, wire.ResponsePullOffsetMoved, "3"}, {0, -1, wire.ResponsePullOffsetMoved, "0"},
		{0, 1 << 62, wire.ResponsePullOffsetMoved, "3"}, {1, 0, wire.ResponsePullNotFound, "0"}, {1, 5, wire.ResponsePullOffsetMoved, "0"},
	} {
		cmd := c.Pull(PullHeader("Bounds", tc.queue, tc.offset, "*"))
		next, _ := cmd.GetExt("nextBeginOffset")
		if wire.ResponseCode(cmd.Code) != tc.code || string(next) != tc.next {
			t.Errorf("queue %d at %d: code %d next %s, want %d next %s", tc.queue, tc.offset, cmd.Code, next, tc.code, tc.next)
		}
	}
	if cmd := c.Pull(PullHeader("Bounds", 99, 0, "*")); wire.ResponseCode(cmd.Code) != wire.ResponseInvalidParameter {
		t.Errorf("queue 99: code %d", cmd.Code)
	}
	if cmd := c.Pull(PullHeader("Unknown", 0, 0, "*")); wire.ResponseCode(cmd.Code) != wire.ResponseTopicNotExist {
		t.Errorf("unknown topic: code %d", cmd.Code)
	}
}

// Tags are compared by hash, so collisions are returned too. The offset advances past the other
// messages.
func TestTagFilterSkipsAndMovesOn(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	for i := range 1000 {
		tag := "Other"
		switch i {
		case 10:
			tag = "Aa"
		case 20:
			tag = "BB" // the same hash
		case 990:
			tag = "Want"
		}
		c.MustSend(SendHeader("Tags", 0, "TAGS\x01"+tag+"\x02"), []byte(tag))
	}
	c.Drain("Tags", 0, 0, 1000)
	var got []string
	offset, rounds := int64(0), 0
	for ; offset < 1000; rounds++ {
		cmd := c.Pull(PullHeader("Tags", 0, offset, "Aa || Want"))
		for _, v := range Records(t, cmd.Body) {
			got = append(got, string(v.Body))
		}
		next, _ := cmd.GetExt("nextBeginOffset")
		if _, err := fmt.Sscan(string(next), &offset); err != nil || rounds > 20 {
			t.Fatalf("next %q after %d rounds", next, rounds)
		}
	}
	if fmt.Sprint(got) != "[Aa BB Want]" {
		t.Errorf("got %v in %d pulls", got, rounds)
	}
}

// A held pull returns when a message arrives or its deadline passes.
func TestHeldPullWakesAndExpires(t *testing.T) {
	VirtualShapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(SmallFiles))
		c, producer := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
		producer.MustSend(SendHeader("Held", 0, ""), []byte("first"))
		c.Drain("Held", 0, 0, 1)
		h := PullHeader("Held", 0, 1, "Want")
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = 300
		began := time.Now()
		if cmd := c.Pull(h); wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Fatalf("code %d", cmd.Code)
		}
		if took := time.Since(began); took < 300*time.Millisecond || took > 350*time.Millisecond {
			t.Errorf("responded after %v", took)
		}
		h.SuspendTimeoutMillis = 20000
		c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.Next(), h))
		testutil.Eventually(t, "held pulls", func() bool { return b.Parts().Polls.Held() > 0 })
		producer.MustSend(SendHeader("Held", 0, "TAGS\x01No\x02"), []byte("no"))
		producer.MustSend(SendHeader("Held", 0, "TAGS\x01Want\x02"), []byte("yes"))
		cmd := c.Receive()
		if got := Records(t, cmd.Body); cmd.Code != 0 || len(got) != 1 || string(got[0].Body) != "yes" {
			t.Errorf("code %d, %d records", cmd.Code, len(got))
		}
		// Closing a connection drops its held pulls.
		c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.Next(), pullHeaderAt(h, 3)))
		testutil.Eventually(t, "held pulls", func() bool { return b.Parts().Polls.Held() > 0 })
		c.Close()
		testutil.Eventually(t, "held pulls to be dropped", func() bool { return b.Parts().Polls.Held() == 0 })
	})
}

func pullHeaderAt(h *wire.PullMessageHeader, offset int64) *wire.PullMessageHeader {
	moved := *h
	moved.QueueOffset = offset
	return &moved
}

// A clean restart keeps messages, topics, groups and offsets, and needs no recovery.
func TestRestartKeepsEverything(t *testing.T) {
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("Kept", 4)
	for i := range 400 {
		c.MustSend(SendHeader("Kept", int32(i%4), ""), fmt.Appendf(nil, "m%d", i))
	}
	b.Parts().Groups.LookupOrCreate(account.None, "g")
	if cmd := c.Call(wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "Kept", QueueID: 1, CommitOffset: 7}, nil); cmd.Code != 0 {
		t.Fatalf("commit: %d %s", cmd.Code, cmd.Remark)
	}
	if !b.Shutdown() {
		t.Fatal("the stop was not clean")
	}
	b = Start(t, InDir(dir), With(SmallFiles))
	if !b.Store.Recovery().Clean {
		t.Error("recovery did not see a clean shutdown")
	}
	c = Dial(t, b.Addr, wire.EncodingJSON)
	for q := range int32(4) {
		if got := c.Drain("Kept", q, 0, 100); got[99] != fmt.Sprintf("m%d", 396+q) {
			t.Errorf("queue %d ends with %s", q, got[99])
		}
	}
	if off, ok := b.Parts().Offsets.Query([]byte("g"), []byte("Kept"), 1); !ok || off != 7 {
		t.Errorf("offset %d %v", off, ok)
	}
	cmd := c.MustSend(SendHeader("Kept", 0, ""), []byte("next"))
	if off, _ := cmd.GetExt("queueOffset"); string(off) != "100" {
		t.Errorf("the next offset is %s", off)
	}
}

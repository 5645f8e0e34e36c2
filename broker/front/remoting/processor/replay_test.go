package processor

import (
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// replay repeats, in order, the requests captured from a fresh Apache RocketMQ 5.5.0 with default
// settings, and compares code, remark, ext fields and body. Each captured client gets its own
// connection.
func replay(t *testing.T, path string) map[wire.RequestCode]int {
	t.Helper()
	exchanges, err := wiretest.Load(path)
	testutil.Must(t, err)
	b := newFixture(t)
	compared := map[wire.RequestCode]int{}
	for _, e := range exchanges {
		code := wire.RequestCode(e.Code)
		request, err := wiretest.Decode(e.Request)
		testutil.Must(t, err)
		if code == wire.RequestSendMessageV2 {
			b.send(fieldOf(request)("b"), 0, string(request.Body))
			continue
		}
		if code == wire.RequestPopLiteMessage {
			continue // an event loop serves it, so package broker compares it
		}
		reply := wire.NotSupported(code)
		if process := b.processors[code]; process != nil {
			reply = b.run(process, b.request(request, uint32(e.Client[len(e.Client)-1]), "127.0.0.1:40000"))
		}
		response, err := wiretest.Decode(wire.AppendReply(nil, request.Encoding, request.Opaque, &reply))
		testutil.Must(t, err)
		want, err := wiretest.Decode(e.Response)
		testutil.Must(t, err)
		if code == wire.RequestHeartBeat {
			continue // only registers members; compared in another test
		}
		compared[code]++
		if got, want := describe(response), describe(want); got != want {
			t.Errorf("code %d %s%s\n got %s\nwant %s", e.Code, extOf(request), request.Body, got, want)
		}
	}
	return compared
}

// describe formats a response for comparison. It omits times, log offsets, the number of topics
// with queues, and remarks that are placeholders or Java exceptions.
func describe(c *wire.Command) string {
	remark := string(c.Remark)
	if c.Code == int32(wire.ResponseSystemError) && !strings.HasSuffix(remark, "is not exist!") || remark == "not set any response code" {
		remark = ""
	}
	body := string(c.Body)
	if standard, err := wire.StandardJSON(c.Body); err == nil && len(c.Body) > 0 {
		var v any
		if json.Unmarshal(standard, &v) == nil {
			if object, ok := v.(map[string]any); ok {
				delete(object, "cqTableSize")
				units, _ := object["queueData"].([]any)
				for _, u := range units {
					delete(u.(map[string]any), "physicOffset")
					delete(u.(map[string]any), "physicSize")
				}
				if set, ok := object["messageQueueAssignments"].([]any); ok { // unordered
					slices.SortFunc(set, func(a, b any) int { return strings.Compare(asJSON(a), asJSON(b)) })
				}
			}
			body = asJSON(v)
		}
	}
	return strconv.Itoa(int(c.Code)) + " " + remark + " " + extOf(c) + body
}

func extOf(c *wire.Command) string {
	fields := map[string]string{}
	for it := c.Ext(); ; {
		key, value, ok := it.Next()
		if !ok {
			break
		}
		if fields[string(key)] = string(value); string(key) == "popTime" && len(value) > 1 {
			fields["popTime"] = "now"
		}
	}
	return asJSON(fields)
}

func asJSON(v any) string {
	text, _ := json.Marshal(v)
	return string(text)
}

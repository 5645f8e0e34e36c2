//go:build full

package tools

import (
	"fmt"
	"maps"
	"math"
	"net"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// query is a request code and its header fields.
type query struct {
	code    int
	fields  map[string]string
	numbers []string // names of the numeric fields
}

// validQueries returns queries for a topic with messages in queue 0. first is the log offset of
// one.
func validQueries(topic, first string) []query {
	return []query{
		{12, map[string]string{"topic": topic, "key": "k1", "maxNum": "32", "beginTimestamp": "0",
			"endTimestamp": "9223372036854775807"}, []string{"maxNum", "beginTimestamp", "endTimestamp"}},
		{29, map[string]string{"topic": topic, "queueId": "0", "timestamp": "0", "boundaryType": "LOWER"},
			[]string{"queueId", "timestamp"}},
		{30, map[string]string{"topic": topic, "queueId": "0", "committed": "true"}, []string{"queueId"}},
		{31, map[string]string{"topic": topic, "queueId": "0"}, []string{"queueId"}},
		{32, map[string]string{"topic": topic, "queueId": "0"}, []string{"queueId"}},
		{33, map[string]string{"topic": topic, "offset": first}, []string{"offset"}},
	}
}

// variant is a query with one field changed or removed.
type variant struct {
	name, field string
	fields      map[string]string
}

// variants returns the query unchanged, without each field, and with invalid values.
func (q query) variants() []variant {
	all := []variant{{"valid", "", q.fields}}
	vary := func(field, value string) {
		fields := maps.Clone(q.fields)
		fields[field] = value
		all = append(all, variant{fmt.Sprintf("%s %q", field, value), field, fields})
	}
	for field := range q.fields {
		fields := maps.Clone(q.fields)
		delete(fields, field)
		all = append(all, variant{"without " + field, field, fields})
		vary(field, "")
	}
	for _, field := range q.numbers {
		for _, value := range []string{"x", "1.5", "-1", "-9", "0", "99", "2147483647", "2147483648", "9223372036854775807",
			"9223372036854775808", " 1"} {
			vary(field, value)
		}
	}
	vary("topic", "NoSuchTopic")
	vary("topic", "a b/../c")
	vary("boundaryType", "x")
	vary("key", "unknown")
	return all
}

// queryResponse holds the parts of a response that do not depend on store times and commit log
// offsets.
type queryResponse struct {
	code   int
	fields string
	empty  bool // no body
	remark string
}

// sendQueries sends every variant of every query and returns the responses by code and variant
// name.
func sendQueries(addr, topic, first string) (map[string]queryResponse, error) {
	conn, err := net.DialTimeout("tcp", addr, interop.CallTimeout)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	responses := map[string]queryResponse{}
	opaque := 0
	for _, q := range validQueries(topic, first) {
		for _, v := range q.variants() {
			opaque++
			frame, err := interop.FrameHeader{Encoding: interop.JSONHeader, Code: q.code, Opaque: opaque, Fields: v.fields}.Frame()
			if err != nil {
				return nil, err
			}
			_ = conn.SetDeadline(time.Now().Add(interop.CallTimeout))
			if _, err := conn.Write(frame); err != nil {
				return nil, err
			}
			a, err := interop.ReadResponse(conn)
			if err != nil {
				return nil, fmt.Errorf("code %d, %s: %w", q.code, v.name, err)
			}
			for _, field := range []string{"indexLastUpdatePhyoffset", "indexLastUpdateTimestamp", "timestamp"} {
				if n, err := strconv.ParseInt(a.Fields[field], 10, 64); err == nil && n > 0 {
					a.Fields[field] = "some"
				}
			}
			responses[fmt.Sprintf("%d %s", q.code, v.name)] = queryResponse{a.Code, fmt.Sprint(a.Fields), len(a.Body) == 0, a.Remark}
		}
	}
	return responses, nil
}

// lacks reports whether the variant's field is required but missing, empty or negative.
func (v variant) lacks(code int) bool {
	switch v.field {
	case "", "boundaryType", "committed", "beginTimestamp":
		return false
	case "topic":
		return v.fields["topic"] == "" && code != 33
	case "queueId", "maxNum":
		return v.fields[v.field] == "" || v.fields[v.field][0] == '-'
	}
	return v.fields[v.field] == ""
}

// Invalid queries get Apache's response code and fields, and the remark names the malformed or
// missing field.
func TestInvalidQueriesMatchApache(t *testing.T) {
	t.Parallel()
	const topic = "Queried"
	interop.Need(t, "queries", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	apache, err := interop.StartTestApache(t.TempDir(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = apache.Stop(syscall.SIGKILL) })
	var responses [2]map[string]queryResponse
	for i, broker := range []interop.Broker{interop.StartBroker(t, interop.BrokerConfigs()[0], true), apache} {
		if err := interop.CreateTopic(broker.Addr(), topic, 2); err != nil {
			t.Fatal(err)
		}
		c, err := interop.DialRaw(broker.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		var position int64
		for n := range 3 {
			cmd, err := c.Send(interop.SendHeader(topic, 0, interop.Properties("KEYS", "k"+strconv.Itoa(n))), []byte("body"))
			if err != nil || cmd.Code != 0 {
				t.Fatalf("send %d: %v %+v", n, err, cmd)
			}
			id, _ := cmd.GetExt("msgId")
			position, _ = strconv.ParseInt(string(id[16:]), 16, 64)
		}
		if err := interop.Retry(interop.IndexMax, func() error { // until all three are indexed
			cmd, err := c.Call(wire.RequestQueryMessage,
				&wire.QueryMessageRequestHeader{Topic: topic, Key: "k2", MaxNum: 1, EndTimestamp: math.MaxInt64}, nil)
			if err == nil && len(cmd.Body) == 0 {
				err = fmt.Errorf("response %d %s", cmd.Code, cmd.Remark)
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
		if responses[i], err = sendQueries(broker.Addr(), topic, fmt.Sprint(position)); err != nil {
			t.Fatal(err)
		}
	}
	for _, q := range validQueries(topic, "0") {
		for _, v := range q.variants() {
			name := fmt.Sprintf("%d %s", q.code, v.name)
			ours, theirs := responses[0][name], responses[1][name]
			// Deliberately, a view by id must name the topic of the record; Apache ignores that
			// field.
			if q.code == 33 && v.field == "topic" && v.fields["topic"] != "" && v.fields["topic"] != topic {
				theirs.code = 1
			}
			// Our log begins with the state record of the topic, which no client may view.
			if name == `33 offset "0"` {
				theirs.code = 1
			}
			// Deliberately, a query without a start time begins at the time 0. Apache fails with a
			// NullPointerException.
			if v.field == "beginTimestamp" && v.fields["beginTimestamp"] == "" {
				theirs = responses[1][`12 beginTimestamp "0"`]
			}
			if ours.code != theirs.code || ours.code == 0 && (ours.fields != theirs.fields || ours.empty != theirs.empty) {
				t.Errorf("%s: peregrine %+v, Apache %+v", name, ours, theirs)
			}
			if (ours.code == 1 || v.lacks(q.code)) && !strings.Contains(ours.remark, v.field) {
				t.Errorf("%s: the remark does not name the field: %s", name, ours.remark)
			}
		}
	}
}

//go:build integration

package clients

import (
	"bytes"
	"fmt"
	"net"
	"strconv"
	"testing"
	"time"

	"peregrine/interop"
)

const (
	requestPullMessage   = 11
	requestSendMessageV2 = 310
)

// A connection may switch header encodings between requests. Each response uses its request's
// encoding (Apache 5.x uses a fixed one), and non-ASCII and empty values are preserved.
func TestOneConnectionAlternatesEncodings(t *testing.T) {
	t.Parallel()
	for _, s := range interop.BrokerConfigs() {
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			broker := interop.StartBroker(t, s, false)
			topic := "alternate-" + interop.NewRun()
			if err := interop.CreateTopic(broker.Addr(), topic, 1); err != nil {
				t.Fatal(err)
			}
			alternate(t, broker.Addr(), topic)
		})
	}
}

func alternate(t *testing.T, addr, topic string) {
	conn, err := net.DialTimeout("tcp", addr, interop.CallTimeout)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(interop.ClientMax)); err != nil {
		t.Fatal(err)
	}
	opaque := 0
	roundTrip := func(encoding byte, code int, fields map[string]string, body []byte) interop.FrameHeader {
		t.Helper()
		opaque++
		frame, err := interop.FrameHeader{Encoding: encoding, Code: code, Opaque: opaque, Fields: fields, Body: body}.Frame()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := conn.Write(frame); err != nil {
			t.Fatal(err)
		}
		resp, err := interop.ReadResponse(conn)
		if err != nil {
			t.Fatalf("request %d in encoding %d: %v", code, encoding, err)
		}
		if resp.Opaque != opaque || resp.Flag&1 != 1 {
			t.Fatalf("request %d: response with opaque %d, flag %d", code, resp.Opaque, resp.Flag)
		}
		if resp.Encoding != encoding && !interop.AgainstApache {
			t.Errorf("request %d in encoding %d got a response in encoding %d", code, encoding, resp.Encoding)
		}
		if resp.Code != 0 {
			t.Fatalf("request %d in encoding %d: code %d %s", code, encoding, resp.Code, resp.Remark)
		}
		return resp
	}
	pairs := []string{"KEYS\x01ключ 键", "名字\x01值 é \U0001F426", "json\x01{\"a\":\"\\\"}"}
	for round := range 8 {
		encoding := byte(round % 2)
		body := fmt.Appendf(nil, "body %d", round)
		resp := roundTrip(encoding, requestSendMessageV2, map[string]string{"a": "G-alternate", "b": topic, "c": interop.TemplateTopic,
			"d": "4", "e": "0", "f": "0",
			"g": strconv.FormatInt(time.Now().UnixMilli(), 10), "h": "0", "i": pairs[0] + "\x02" + pairs[1] + "\x02" + pairs[2],
			"j": "0", "k": "false",
			"m": "false", "n": "", "an unknown key": "", "ключ": ""}, body)
		if resp.Fields["queueOffset"] != strconv.Itoa(round) {
			t.Errorf("send %d: queue offset %q", round, resp.Fields["queueOffset"])
		}
		// Pull with the other encoding. Long polling covers the delay between acknowledgement and
		// dispatch.
		resp = roundTrip(1-encoding, requestPullMessage, map[string]string{"consumerGroup": "G-alternate-pull", "topic": topic,
			"queueId":     "0",
			"queueOffset": strconv.Itoa(round), "maxMsgNums": "32", "sysFlag": "6", "commitOffset": "0", "suspendTimeoutMillis": "15000",
			"subscription": "*", "subVersion": "0", "expressionType": "TAG", "bname": ""}, nil)
		if resp.Fields["nextBeginOffset"] != strconv.Itoa(round+1) {
			t.Errorf("pull %d: next offset %q", round, resp.Fields["nextBeginOffset"])
		}
		for _, part := range append([]string{string(body)}, pairs...) {
			if !bytes.Contains(resp.Body, []byte(part)) {
				t.Errorf("message %d came back without %q", round, part)
			}
		}
	}
}

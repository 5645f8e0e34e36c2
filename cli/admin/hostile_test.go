package admin

import (
	"bytes"
	"compress/zlib"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/wire"
)

var (
	destructiveLines = []string{"topic delete T", "topic update T -q 1", "group delete G", "group seek G --to end",
		"dlq redrive G --to-topic", "dlq skip G", "config set key=2"}
	readingLines = []string{"consume T", "topic list", "topic describe T", "group list", "group lag G", "group members G",
		"group describe G", "message offset T 0 1", "dlq list", "dlq list G", "cluster", "cluster status", "config get",
		"group seek G --to end --dry-run --yes", "dlq redrive G --to-topic --dry-run --yes"}
	changingCodes = []wire.RequestCode{wire.RequestSendMessageV2, wire.RequestUpdateConsumerOffset, wire.RequestInvokeBrokerToResetOffset,
		wire.RequestUpdateAndCreateTopic, wire.RequestDeleteTopicInBroker, wire.RequestDeleteTopicInNamesrv, wire.RequestLockBatchMQ,
		wire.RequestUpdateAndCreateSubscriptionGroup, wire.RequestGetSubscriptionGroupConfig, wire.RequestDeleteSubscriptionGroup,
		wire.RequestUpdateBrokerConfig}
)

func (s *server) changed() bool {
	return slices.ContainsFunc(changingCodes, func(code wire.RequestCode) bool { return s.count(code) > 0 })
}

func (s *server) intercept(respond func(*wire.Command, *wire.Reply)) *server {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.respond = respond
	return s
}

func field(request *wire.Command, name string) string {
	value, _ := request.GetExt(name)
	return string(value)
}

func encode(r message.Record) []byte {
	r.Topic, r.BodyCRC = []byte("T"), message.BodyCRC(r.Body)
	encoded := make([]byte, r.Size())
	return encoded[:r.EncodeTo(encoded)]
}

func TestNothingChangesWithoutConfirmation(t *testing.T) {
	for _, line := range destructiveLines {
		s := newServer(t, nil)
		if expectFailure(t, line+s.flags(), exit.Failed, "pass --yes"); s.changed() {
			t.Errorf("%s changed something", line)
		}
		if stderr, code := execute(line+" --yes"+s.flags(), "", io.Discard); code != exit.OK || !s.changed() {
			t.Errorf("%s --yes: exit code %d, changed %t: %s", line, code, s.changed(), stderr)
		}
	}
	for _, line := range readingLines {
		s := newServer(t, nil)
		if stderr, code := execute(line+s.flags(), "", io.Discard); code != exit.OK || s.changed() {
			t.Errorf("%s: exit code %d, changed %t: %s", line, code, s.changed(), stderr)
		}
	}
}

// Each request of each command gets each of a few bad replies.
func TestEveryRequestMayFail(t *testing.T) {
	const escape = "\x1b[2J\u009b\u202e\r"
	replies := []wire.Reply{{None: true}, {Code: 999, Remark: escape + "\nmore"}, {Body: []byte(escape)}, {Body: []byte("null")}}
	lines := append(slices.Clone(readingLines), "produce T x", "consume T -g G", "message key T k", "message id T i", "topic create T",
		"group create H", "group update G --paused", "group stack G c")
	for _, line := range destructiveLines {
		lines = append(lines, line+" --yes")
	}
	for _, line := range lines {
		s := newServer(t, nil)
		execute(line+s.flags(), "", io.Discard)
		s.mu.Lock()
		codes := slices.Compact(slices.Sorted(slices.Values(s.codes)))
		s.mu.Unlock()
		for _, code := range codes {
			for _, bad := range replies {
				s.intercept(func(request *wire.Command, reply *wire.Reply) {
					if wire.RequestCode(request.Code) == code {
						*reply = bad
					}
				})
				var stdout strings.Builder
				stderr, status := execute(line+s.flags(), "", &stdout)
				mustFail := bad.Body == nil && code != wire.RequestUnlockBatchMQ
				if status != exit.OK && strings.Count(stderr, "\n") != 1 || status == exit.OK && mustFail ||
					strings.ContainsAny(stdout.String()+stderr, "\x1b\u009b\u202e\r") {
					t.Errorf("%s, request %d, %+v: exit code %d, stdout %q, stderr %q", line, code, bad, status, &stdout, stderr)
				}
			}
		}
	}
}

func TestImplausibleResponses(t *testing.T) {
	s := newServer(t, map[wire.RequestCode]wire.Reply{wire.RequestPullMessage: {Header: wire.PullMessageResponseHeader{},
		Body: encode(message.Record{})}})
	expectFailure(t, "consume T -c 100"+s.flags(), exit.Failed, "did not advance")
	s = newServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetRouteInfoByTopic: {Body: []byte(`{"brokerDatas":[{"brokerName":"b",` +
		`"brokerAddrs":{0:"b"}}],"queueDatas":[{"brokerName":"b","perm":6,"writeQueueNums":600000}]}`)}})
	expectFailure(t, "produce T x"+s.flags(), exit.Failed, "has 600000 queues")
}

func TestBodiesAreEscapedAndBounded(t *testing.T) {
	defer func(f func(any) bool) { isTerminal = f }(isTerminal)
	var bomb bytes.Buffer
	w, _ := zlib.NewWriterLevel(&bomb, zlib.BestSpeed)
	_, _ = w.Write(make([]byte, escapedBytesMax+1))
	w.Close()
	s := newServer(t, map[wire.RequestCode]wire.Reply{wire.RequestPullMessage: {Header: wire.PullMessageResponseHeader{NextBeginOffset: 2},
		Body: slices.Concat(encode(message.Record{Body: bomb.Bytes(), SysFlag: message.SysFlagCompressed}),
			encode(message.Record{QueueOffset: 1, Body: []byte("\x1b[2J\u009b"), Properties: []byte("TAGS\x01\x1b\x02")}))}})
	for flag, terminal := range map[string]bool{"": false, "--json": false, "--raw": true, "--raw ": false} {
		isTerminal = func(any) bool { return terminal }
		var stdout strings.Builder
		stderr, code := execute("consume T "+flag+s.flags(), "", &stdout)
		asIs := flag == "--raw "
		if code != exit.OK || strings.ContainsAny(stdout.String(), "\x1b\u009b") != asIs || (stdout.Len() > escapedBytesMax) != asIs ||
			strings.Contains(stderr, "decompresses to more") == asIs {
			t.Errorf("%q: exit code %d, %d bytes: %s", flag, code, stdout.Len(), stderr)
		}
	}
}

// Three queues hold the messages 0 to 11 in turn, of which 6 to 11 arrive after the start.
func TestDiscardedResponsesArePulledAgain(t *testing.T) {
	defer func(n int) { heldBytesMax = n }(heldBytesMax)
	for limit, want := range map[int][2]int32{1 << 20: {6, 6}, 250: {7, 15}, 0: {15, 15}} { // responses with messages
		heldBytesMax = limit
		var responses atomic.Int32
		s := newServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetTopicStatsInfo: {Body: []byte(
			`{"offsetTable":{{"queueId":0}:{"maxOffset":2},{"queueId":1}:{"maxOffset":2},{"queueId":2}:{"maxOffset":2}}}`)}})
		s.intercept(func(request *wire.Command, reply *wire.Reply) {
			switch wire.RequestCode(request.Code) {
			case wire.RequestGetRouteInfoByTopic:
				reply.Body = bytes.Replace(reply.Body, []byte(`"readQueueNums":1`), []byte(`"readQueueNums":3`), 1)
			case wire.RequestPullMessage:
				queue, _ := strconv.Atoi(field(request, "queueId"))
				offset, _ := strconv.Atoi(field(request, "queueOffset"))
				*reply = wire.Reply{Code: wire.ResponsePullNotFound}
				for end := min(offset/2*2+2, 4); offset < end; offset++ {
					n := offset*3 + 2 - queue
					reply.Code, reply.Body = wire.ResponseSuccess, append(reply.Body, encode(message.Record{Body: fmt.Appendf(nil, "%x", n),
						QueueOffset: message.QueueOffset(offset), StoreTimestamp: message.Millis(n)})...)
				}
				if reply.Header = (wire.PullMessageResponseHeader{NextBeginOffset: int64(offset)}); reply.Body != nil {
					responses.Add(1)
				}
			}
		})
		var stdout strings.Builder
		stderr, code := execute("consume T --raw --follow -c 12"+s.flags(), "", &stdout)
		got := strings.Fields(stdout.String())
		if slices.Sort(got[min(len(got), 6):]); code != exit.OK || strings.Join(got, "") != "0123456789ab" {
			t.Errorf("%d bytes: exit code %d, messages %v: %s", heldBytesMax, code, got, stderr)
		}
		if n := responses.Load(); n < want[0] || n > want[1] {
			t.Errorf("%d bytes: %d responses, want %v", limit, n, want)
		}
	}
}

// After a crash, the offset of the pending letters may be outdated while the index is catching up.
func TestRedriveWaitsForTheIndex(t *testing.T) {
	incomplete := wire.Reply{Code: wire.ResponseQueryNotFound, Remark: "not found: " + wire.RemarkIndexIncomplete + ", 9 bytes"}
	s, queries := newServer(t, nil), 0
	from := (&record{}).offsetID()
	s.intercept(func(request *wire.Command, reply *wire.Reply) {
		if wire.RequestCode(request.Code) == wire.RequestQueryMessage {
			if *reply, queries = incomplete, queries+1; queries > 1 {
				*reply = wire.Reply{Body: encode(message.Record{Properties: []byte(message.PropertyRedrivenFrom + "\x01" + from)})}
			}
		}
	})
	stderr, code := execute("dlq redrive G --to-topic -y"+s.flags(), "", io.Discard)
	if sends := s.count(wire.RequestSendMessageV2); code != exit.OK || sends != 0 || stderr != "" {
		t.Errorf("exit code %d, %d sends: %s", code, sends, stderr)
	}
}

func TestGroupDeletionIncludesPopRetries(t *testing.T) {
	var deleted []string
	s := newServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestGetAllSubscriptionGroupConfig: {Body: []byte(`{"subscriptionGroupTable":{"G":{},"G_x":{}}}`)},
		wire.RequestGetAllTopicConfig: {Body: []byte(`{"topicConfigTable":{"T":{},"%RETRY%G_T":{},"%RETRY%G+T":{},"%RETRY%G_x":{},` +
			`"%RETRY%G_x_T":{},"%RETRY%G_x+T":{},"%RETRY%GG_T":{}}}`)},
	}).intercept(func(request *wire.Command, _ *wire.Reply) {
		if wire.RequestCode(request.Code) == wire.RequestDeleteTopicInBroker {
			deleted = append(deleted, field(request, "topic"))
		}
	})
	stderr, _ := execute("group delete G -y"+s.flags(), "", io.Discard)
	s.mu.Lock()
	defer s.mu.Unlock()
	if want := []string{"%RETRY%G+T", "%RETRY%G_T", "%RETRY%G", "%DLQ%G"}; !slices.Equal(deleted, want) {
		t.Errorf("deleted %v, want %v: %s", deleted, want, stderr)
	}
}

func TestWarningsAreEscaped(t *testing.T) {
	s := newServer(t, map[wire.RequestCode]wire.Reply{wire.RequestQueryMessage: {Code: wire.ResponseSystemError, Remark: "\x1b[2J"}})
	if stderr, _ := execute("dlq redrive G --to-topic -y"+s.flags(), "", io.Discard); !strings.Contains(stderr, `\x1b[2J`) {
		t.Errorf("%q", stderr)
	}
}

func TestSecretSettingsAreHidden(t *testing.T) {
	s := newServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetBrokerConfig: {Body: []byte("keyPassword=hunter2\n")}})
	for _, line := range []string{"config get", "config get --json", "config set keyPassword=hunter", "config set keyPassword=hunter -y"} {
		var stdout strings.Builder
		stderr, _ := execute(line+s.flags(), "", &stdout)
		if text := stdout.String() + stderr; strings.Contains(text, "hunter") || !strings.Contains(text, "(hidden)") {
			t.Errorf("%s: %s", line, text)
		}
	}
}

func TestSeekCountsARepeatedTopicOnce(t *testing.T) {
	expectFailure(t, "group seek G T T --to end"+newServer(t, nil).flags(), exit.Failed, "skip 2 messages")
}

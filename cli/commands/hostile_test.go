package commands

import (
	"bytes"
	"compress/zlib"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"peregrine/admin"
	"peregrine/admin/admintest"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/wire"
)

var (
	destructiveLines = []string{"topic delete T", "topic update T -q 1", "group delete G", "group unsubscribe G T",
		"group seek G --to end", "dlq redrive G --to-topic", "dlq skip G", "config set key=2"}
	readingLines = []string{"consume T", "topic list", "topic describe T", "group list", "group lag G", "group why G",
		"group members G",
		"group describe G", "message offset T 0 1", "dlq list", "dlq list G", "cluster", "cluster status", "config get", "stalls",
		"group seek G --to end --dry-run --yes", "dlq redrive G --to-topic --dry-run --yes"}
	changingCodes = []wire.RequestCode{wire.RequestSendMessageV2, wire.RequestUpdateConsumerOffset, wire.RequestInvokeBrokerToResetOffset,
		wire.RequestUpdateAndCreateTopic, wire.RequestDeleteTopicInBroker, wire.RequestDeleteTopicInNamesrv, wire.RequestLockBatchMQ,
		wire.RequestUpdateAndCreateSubscriptionGroup, wire.RequestGetSubscriptionGroupConfig, wire.RequestDeleteSubscriptionGroup,
		wire.RequestUpdateBrokerConfig, wire.RequestUnsubscribeGroup}
)

func wasChanged(s *admintest.Server) bool {
	return slices.ContainsFunc(changingCodes, func(code wire.RequestCode) bool { return s.Count(code) > 0 })
}

func TestNothingChangesWithoutConfirmation(t *testing.T) {
	for _, line := range destructiveLines {
		s := admintest.NewServer(t, nil)
		if expectFailure(t, line+flagsFor(s), exit.Failed, "pass --yes"); wasChanged(s) {
			t.Errorf("%s changed something", line)
		}
		if stderr, code := execute(line+" --yes"+flagsFor(s), "", io.Discard); code != exit.OK || !wasChanged(s) {
			t.Errorf("%s --yes: exit code %d, changed %t: %s", line, code, wasChanged(s), stderr)
		}
	}
	for _, line := range readingLines {
		s := admintest.NewServer(t, nil)
		if stderr, code := execute(line+flagsFor(s), "", io.Discard); code != exit.OK || wasChanged(s) {
			t.Errorf("%s: exit code %d, changed %t: %s", line, code, wasChanged(s), stderr)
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
		s := admintest.NewServer(t, nil)
		execute(line+flagsFor(s), "", io.Discard)
		s.Mu.Lock()
		codes := slices.Compact(slices.Sorted(slices.Values(s.Codes)))
		s.Mu.Unlock()
		for _, code := range codes {
			for _, bad := range replies {
				s.Intercept(func(request *wire.Command, reply *wire.Reply) {
					if wire.RequestCode(request.Code) == code {
						*reply = bad
					}
				})
				var stdout strings.Builder
				stderr, status := execute(line+flagsFor(s), "", &stdout)
				mustFail := bad.Body == nil && code != wire.RequestUnlockBatchMQ
				what := fmt.Sprintf("%s, with the reply %+v to request %d", line, bad, code)
				if status != exit.OK && strings.Count(stderr, "\n") != 1 {
					t.Errorf("%s: the error is %q, want one line", what, stderr)
				}
				if status == exit.OK && mustFail {
					t.Errorf("%s: the command prints %q and succeeds, want a failure", what, &stdout)
				}
				if output := stdout.String() + stderr; strings.ContainsAny(output, "\x1b\u009b\u202e\r") {
					t.Errorf("%s: the output has control characters: %q", what, output)
				}
			}
		}
	}
}

func TestImplausibleResponses(t *testing.T) {
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestPullMessage: {Header: wire.PullMessageResponseHeader{},
		Body: admintest.Encode(message.Record{})}})
	expectFailure(t, "consume T -c 100"+flagsFor(s), exit.Failed, "did not advance")
	s = admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestGetRouteInfoByTopic: {Body: []byte(`{"brokerDatas":[{"brokerName":"b",` +
			`"brokerAddrs":{0:"b"}}],"queueDatas":[{"brokerName":"b","perm":6,"writeQueueNums":600000}]}`)}})
	expectFailure(t, "produce T x"+flagsFor(s), exit.Failed, "has 600000 queues")
}

func TestBodiesAreEscapedAndBounded(t *testing.T) {
	defer func(f func(any) bool) { isTerminal = f }(isTerminal)
	var bomb bytes.Buffer
	w, _ := zlib.NewWriterLevel(&bomb, zlib.BestSpeed)
	_, _ = w.Write(make([]byte, escapedBytesMax+1))
	w.Close()
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestPullMessage: {Header: wire.PullMessageResponseHeader{NextBeginOffset: 2},
			Body: slices.Concat(admintest.Encode(message.Record{Body: bomb.Bytes(), SysFlag: message.SysFlagCompressed}),
				admintest.Encode(message.Record{QueueOffset: 1, Body: []byte("\x1b[2J\u009b"), Properties: []byte("TAGS\x01\x1b\x02")}))}})
	for flag, terminal := range map[string]bool{"": false, "--json": false, "--raw": true, "--raw ": false} {
		isTerminal = func(any) bool { return terminal }
		var stdout strings.Builder
		stderr, code := execute("consume T "+flag+flagsFor(s), "", &stdout)
		asIs := flag == "--raw "
		if code != exit.OK || strings.ContainsAny(stdout.String(), "\x1b\u009b") != asIs || (stdout.Len() > escapedBytesMax) != asIs ||
			strings.Contains(stderr, "decompresses to more") == asIs {
			t.Errorf("%q: exit code %d, %d bytes: %s", flag, code, stdout.Len(), stderr)
		}
	}
}

// After a crash, the offset of the pending letters may be outdated while the index is catching up.
func TestRedriveWaitsForTheIndex(t *testing.T) {
	incomplete := wire.Reply{Code: wire.ResponseQueryNotFound, Remark: "not found: " + wire.RemarkIndexIncomplete + ", 9 bytes"}
	s, queries := admintest.NewServer(t, nil), 0
	from := (&admin.Record{}).OffsetID()
	s.Intercept(func(request *wire.Command, reply *wire.Reply) {
		if wire.RequestCode(request.Code) == wire.RequestQueryMessage {
			if *reply, queries = incomplete, queries+1; queries > 1 {
				properties := []byte(message.PropertyRedrivenFrom + "\x01" + from)
				*reply = wire.Reply{Body: admintest.Encode(message.Record{Properties: properties})}
			}
		}
	})
	stderr, code := execute("dlq redrive G --to-topic -y"+flagsFor(s), "", io.Discard)
	if sends := s.Count(wire.RequestSendMessageV2); code != exit.OK || sends != 0 || stderr != "" {
		t.Errorf("exit code %d, %d sends: %s", code, sends, stderr)
	}
}

func TestGroupDeletionIncludesPopRetries(t *testing.T) {
	var deleted []string
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestGetAllSubscriptionGroupConfig: {Body: []byte(`{"subscriptionGroupTable":{"G":{},"G_x":{}}}`)},
		wire.RequestGetAllTopicConfig: {Body: []byte(`{"topicConfigTable":{"T":{},"%RETRY%G_T":{},"%RETRY%G+T":{},"%RETRY%G_x":{},` +
			`"%RETRY%G_x_T":{},"%RETRY%G_x+T":{},"%RETRY%GG_T":{}}}`)},
	}).Intercept(func(request *wire.Command, _ *wire.Reply) {
		if wire.RequestCode(request.Code) == wire.RequestDeleteTopicInBroker {
			deleted = append(deleted, admintest.Field(request, "topic"))
		}
	})
	stderr, _ := execute("group delete G -y"+flagsFor(s), "", io.Discard)
	s.Mu.Lock()
	defer s.Mu.Unlock()
	if want := []string{"%RETRY%G+T", "%RETRY%G_T", "%RETRY%G", "%DLQ%G"}; !slices.Equal(deleted, want) {
		t.Errorf("deleted %v, want %v: %s", deleted, want, stderr)
	}
}

func TestWarningsAreEscaped(t *testing.T) {
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestQueryMessage: {Code: wire.ResponseSystemError,
		Remark: "\x1b[2J"}})
	if stderr, _ := execute("dlq redrive G --to-topic -y"+flagsFor(s), "", io.Discard); !strings.Contains(stderr, `\x1b[2J`) {
		t.Errorf("%q", stderr)
	}
}

func TestSecretSettingsAreHidden(t *testing.T) {
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetBrokerConfig: {Body: []byte("keyPassword=hunter2\n")}})
	for _, line := range []string{"config get", "config get --json", "config set keyPassword=hunter", "config set keyPassword=hunter -y"} {
		var stdout strings.Builder
		stderr, _ := execute(line+flagsFor(s), "", &stdout)
		if text := stdout.String() + stderr; strings.Contains(text, "hunter") || !strings.Contains(text, "(hidden)") {
			t.Errorf("%s: %s", line, text)
		}
	}
}

func TestSeekCountsARepeatedTopicOnce(t *testing.T) {
	expectFailure(t, "group seek G T T --to end"+flagsFor(admintest.NewServer(t, nil)), exit.Failed, "skip 2 messages")
}

package commands

import (
	"net/netip"
	"strings"
	"testing"

	"peregrine/admin/admintest"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestAnOffsetIDOutlivesAChangeOfThePort(t *testing.T) {
	host := message.HostOf(netip.MustParseAddrPort("10.0.0.1:1"))
	r := message.Record{Topic: []byte("T"), Body: []byte("the body"), BornHost: host, StoreHost: host}
	stored := make([]byte, r.Size())
	r.EncodeTo(stored)
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestViewMessageByID: {Body: stored}})
	var stdout strings.Builder
	stderr, _ := execute("message id T "+string(host.AppendMsgID(nil, 0))+flagsFor(s), "", &stdout)
	if !strings.Contains(stdout.String(), "the body") {
		t.Error(stderr)
	}
}

// The server stands for Apache RocketMQ, which cannot page within one second.
func TestAnIncompleteSearchByKeyFails(t *testing.T) {
	for want, remark := range map[string]string{"only the newest messages of one second": "", "is corrupt": "an index file is corrupt"} {
		var page []byte
		for n := range 64 {
			page = append(page, admintest.Encode(message.Record{Topic: []byte("T"), PhyOffset: message.PhyOffset(100 + n),
				StoreTimestamp: 5000, Properties: []byte("KEYS\x01k")})...)
		}
		s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestQueryMessage: {Body: page, Remark: remark}})
		var stdout strings.Builder
		stderr, code := execute("message key T k --json"+flagsFor(s), "", &stdout)
		testutil.Equal(t, "the exit code", code, exit.Failed)
		testutil.Equal(t, "the printed messages", strings.Count(stdout.String(), "\n"), 64)
		testutil.Contains(t, "the error", stderr, want)
	}
}

func TestAHistoryWithAGapFails(t *testing.T) {
	record := admintest.Encode(message.Record{Topic: []byte("T"), Properties: []byte("UNIQ_KEY\x01ID")})
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestQueryMessage:           {Body: record},
		wire.RequestQueryTopicConsumeByWho: {Body: []byte(`{"groupList":["G"]}`)},
		wire.RequestGetConsumeStats:        {Code: wire.ResponseSystemError, Remark: "broken"},
	})
	expectFailure(t, "message history T ID"+flagsFor(s), exit.Failed, "cannot look up group G")
}

// A broker that has given up its search must not pass for one without timers.
func TestAListOfTimersThatEndedEarlyFails(t *testing.T) {
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestListTimers: {Body: []byte(`{"more":true}`)}})
	stderr, code := execute("message timers T"+flagsFor(s), "", new(strings.Builder))
	testutil.Equal(t, "the exit code", code, exit.Failed)
	testutil.Contains(t, "the error", stderr, "has stopped searching")
	testutil.Equal(t, "a claim that there are none", strings.Contains(stderr, "found no"), false)
}

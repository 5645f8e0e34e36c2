package commands

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"peregrine/admin/admintest"
	"peregrine/internal/exit"
	"peregrine/internal/output"
	"peregrine/internal/stalls"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const brokerStart = 1_800_000_000_000

// recordOfStalls has a pause every minute, and after those one slow request.
func recordOfStalls(detail string) wire.Reply {
	r := stalls.Report{Since: brokerStart, Threshold: 10 * time.Millisecond,
		Totals: map[stalls.Cause]stalls.Total{stalls.Paused: {Count: 70}, stalls.Request: {Count: 1}}}
	for i := range int64(7) {
		r.Recent = append(r.Recent, stalls.Stall{At: brokerStart + i*60_000, Length: time.Duration(100-i) * time.Millisecond,
			Cause: stalls.Paused})
	}
	r.Recent = append(r.Recent, stalls.Stall{At: brokerStart + 400_000, Length: 20 * time.Millisecond, Cause: stalls.Request,
		Detail: detail})
	r.Longest = r.Recent
	return bodyOf(r)
}

func serverWithStalls(t *testing.T, reply wire.Reply) *admintest.Server {
	return admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetStalls: reply})
}

func TestStallsAreExplained(t *testing.T) {
	s := serverWithStalls(t, recordOfStalls("client\x1b[2J"))
	text, _ := succeed(t, "stalls --last 2"+flagsFor(s))
	var got []string
	for line := range strings.Lines(text) {
		got = append(got, strings.Join(strings.Fields(line), " "))
	}
	at := func(ms int64) string { return output.Time(brokerStart + ms) }
	want := []string{
		"broker b at " + s.Addr + " has had 71 stalls of over 10ms since " + at(0),
		"", "CAUSE COUNT EVERY LONGEST AT DETAIL",
		"paused 70 1m0s 100ms " + at(0) + " -",
		"request 1 - 20ms " + at(400_000) + ` client\x1b[2J`,
		"", "CAUSE WHAT-TO-DO", "paused " + stallAdvice[stalls.Paused], "request " + stallAdvice[stalls.Request],
		"", "LATEST LENGTH CAUSE DETAIL",
		at(360_000) + " 94ms paused -",
		at(400_000) + ` 20ms request client\x1b[2J`,
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the output (-want +got):\n%s", diff)
	}

	text, _ = succeed(t, "stalls --json"+flagsFor(s))
	var object brokerStalls
	if err := json.Unmarshal([]byte(text), &object); err != nil {
		t.Fatal(err)
	}
	testutil.Equal(t, "the stalls in JSON", len(object.Recent), 8)
	testutil.Equal(t, "the period in JSON", object.Periods[stalls.Paused], time.Minute)
}

func TestStallsSinceATime(t *testing.T) {
	s := serverWithStalls(t, recordOfStalls(""))
	at := func(ms int64) string { return output.Time(brokerStart + ms) }
	text, notes := succeed(t, "stalls --since "+at(30_000)+flagsFor(s))
	testutil.Contains(t, "the output", strings.Join(strings.Fields(text), " "), "has had 7 stalls of over 10ms since "+at(30_000),
		"paused 6 1m0s 99ms", "LATEST LENGTH CAUSE DETAIL "+at(60_000))
	testutil.Equal(t, "the warnings", notes, "")

	_, notes = succeed(t, "stalls --since "+at(-1000)+flagsFor(s))
	testutil.Contains(t, "the warnings", notes, "no record from before its start", "the counts are too low")
	_, code := execute("stalls --since 42"+flagsFor(s), "", io.Discard)
	testutil.Equal(t, "the exit code for an offset", code, exit.Usage)
}

func TestEveryCauseHasAdvice(t *testing.T) {
	for _, cause := range stalls.Causes {
		if stallAdvice[cause] == "" {
			t.Errorf("%s has no advice", cause)
		}
	}
}

func TestNoStallSinceTheStart(t *testing.T) {
	s := serverWithStalls(t, bodyOf(stalls.Report{Since: brokerStart, Threshold: 10 * time.Millisecond}))
	got, _ := succeed(t, "stalls"+flagsFor(s))
	testutil.Equal(t, "the output", got, "broker b at "+s.Addr+" has had 0 stalls of over 10ms since "+output.Time(brokerStart)+"\n")
}

func TestAMissingRecordIsNotTheAbsenceOfStalls(t *testing.T) {
	denied := wire.Reply{Code: wire.ResponseNoPermission, Remark: "denied"}
	status := wire.Reply{Body: []byte("{}")}
	for name, c := range map[string]struct {
		stalls, status wire.Reply
		want           string
	}{
		"Apache":          {wire.NotSupported(wire.RequestGetStalls), status, "keeps no record of stalls"},
		"no permission":   {denied, denied, "check --access-key"},
		"no response":     {wire.Reply{None: true}, status, "no response"},
		"an empty object": {status, status, "invalid response"},
		"null":            {wire.Reply{Body: []byte("null")}, status, "invalid response"},
	} {
		s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
			wire.RequestGetStalls: c.stalls, wire.RequestGetBrokerRuntimeInfo: c.status})
		for _, line := range []string{"stalls", "stalls --json"} {
			var stdout strings.Builder
			_, code := execute(line+flagsFor(s), "", &stdout)
			testutil.Equal(t, name+": the exit code of "+line, code, exit.Failed)
			if !strings.Contains(stdout.String(), c.want) {
				t.Errorf("%s: %s prints %q, want %q", name, line, &stdout, c.want)
			}
		}
	}
}

func TestStallsOfASlaveWhoseMasterDoesNotRespond(t *testing.T) {
	slave := serverWithStalls(t, recordOfStalls(""))
	replicas := fmt.Appendf(nil, `{"brokerAddrTable":{"b":{"brokerName":"b","brokerAddrs":{0:"127.0.0.1:1",1:%q}}}}`, slave.Addr)
	nameServer := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetBrokerClusterInfo: {Body: replicas}})
	var stdout strings.Builder
	_, code := execute("stalls"+flagsFor(nameServer), "", &stdout)
	testutil.Equal(t, "the exit code", code, exit.Failed)
	testutil.Contains(t, "the output", stdout.String(), "cannot connect to broker b at 127.0.0.1:1", slave.Addr+" has had 71 stalls")
}

func TestOnlyRegularStallsHaveAPeriod(t *testing.T) {
	for name, c := range map[string]struct {
		startsMs []int64
		want     time.Duration
	}{
		"jitter":       {[]int64{0, 1010, 2000, 3000, 3990, 4990}, time.Second},
		"one missing":  {[]int64{0, 1000, 2000, 4000, 5000, 6000}, time.Second},
		"one stray":    {[]int64{0, 1000, 1300, 2000, 3000, 4000, 5000, 6000, 7000}, time.Second},
		"too few":      {[]int64{0, 1000, 2000, 3000}, 0},
		"not in order": {[]int64{5000, 4000, 3000, 2000, 1000}, 0},
		"irregular":    {[]int64{0, 400, 2000, 3000, 7000, 7700}, 0},
	} {
		var recent []stalls.Stall
		for _, at := range c.startsMs {
			recent = append(recent, stalls.Stall{At: at, Cause: stalls.Sync})
		}
		testutil.Equal(t, name, periodsOf(recent)[stalls.Sync], c.want)
	}
}

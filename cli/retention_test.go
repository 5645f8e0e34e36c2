package cli

import (
	"bytes"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// run runs a command against the server, and returns its exit code and all that it prints.
func (s *testServer) run(line string) (code int, output string) {
	var out strings.Builder
	code = Main("", append(strings.Fields(line), "-n", s.nameServer), &out, &out)
	return code, out.String()
}

func (s *testServer) expect(line string, wantCode int, wantText string) {
	s.t.Helper()
	if code, output := s.run(line); code != wantCode || !strings.Contains(output, wantText) {
		s.t.Errorf("%s: exit code %d, want %d and %q in:\n%s", line, code, wantCode, wantText, output)
	}
}

func writeDefinitions(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "definitions.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestReserveTimeThatCannotBeKeptIsRefused(t *testing.T) {
	s := startServer(t)
	s.expect("topic create audit --attribute reserve.time=720", exit.Failed, "set peregrine.tier to a directory")
	s.expect("topic describe audit", exit.Failed, "audit")
	s.expect("topic create audit --attribute reserve.time=2d", exit.OK, "created")
	s.expect("topic describe audit", exit.OK, "reserve.time=48")
	s.expect("topic update audit --attribute reserve.time=30d --yes", exit.Failed, "deletes all messages after 72 hours")
	s.expect("apply --dry-run -f "+writeDefinitions(t, "topics: {audit: {attributes: {reserve.time: 30d}}}"), exit.Failed, "cannot be kept")

	// mqadmin sends this request.
	s.call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: "audit", DefaultTopic: wire.AutoCreateTopic,
		ReadQueueNums: 8, WriteQueueNums: 8, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag, Attributes: new("+reserve.time=720")}, "")
	_, output := s.run("health")
	if want := "the reserve.time of audit is longer than fileReservedTime"; !strings.Contains(output, want) {
		t.Errorf("health prints no %q:\n%s", want, output)
	}
	s.expect("topic update audit --perm r", exit.OK, "updated")
}

func TestShorterReserveTimeIsAskedFor(t *testing.T) {
	s := startServer(t, "peregrine.tier="+t.TempDir())
	s.expect("topic create audit --attribute reserve.time=30d", exit.OK, "created")
	s.expect("apply -f "+writeDefinitions(t, "topics: {audit: {attributes: {reserve.time: 30d}}}"), exit.OK, "no change")
	s.expect("topic update audit --attribute reserve.time=31d", exit.OK, "updated")
	s.expect("topic update audit --attribute reserve.time=1", exit.Failed, "end the messages of topic audit after 1 hour")
	s.expect("topic update audit --attribute reserve.time=", exit.Failed, "after 72 hours")
	s.expect("topic update audit --attribute reserve.time=1 --yes", exit.OK, "updated")
}

func TestOperatorHearsWhoHoldsTheLog(t *testing.T) {
	s := startServer(t, "mappedFileSizeCommitLog=65536", "maxMessageSize=32768", "fileReservedTime=0", "cleanResourceInterval=100",
		"diskMaxUsedSpaceRatio=95", "diskSpaceCleanForciblyRatio=100", "diskSpaceWarningLevelRatio=100")
	s.expect("topic create orders -q 1", exit.OK, "")
	s.expect("group create billing", exit.OK, "")
	s.expect("group seek billing orders --to end --yes", exit.OK, "")
	s.expect("produce orders --count 4 "+strings.Repeat("x", 30_000), exit.OK, "")
	s.expect("consume orders --count 1", exit.OK, "")

	hold := regexp.MustCompile(`group billing holds 1[12]\d KiB of messages, beginning with a message of topic orders; ` +
		"its oldest messages have expired")
	healthNames := func() bool {
		_, output := s.run("health --max-disk 100")
		return hold.MatchString(output)
	}
	testutil.Eventually(t, "the warning of health", healthNames)
	s.expect("health --max-disk 100", exit.OK, "WARN")
	_, why := s.run("group why billing --json")
	for path, want := range map[string]*regexp.Regexp{
		"/api/overview": hold,
		"/metrics":      regexp.MustCompile(`peregrine_retention_held_bytes\{group="billing",kind="unconsumed"\} 12`),
	} {
		if body := s.fetch(path); !want.MatchString(body) {
			t.Errorf("%s lacks %q", path, want)
		}
	}
	if !hold.MatchString(why) {
		t.Errorf("group why prints no %q:\n%s", hold, why)
	}

	s.expect("group seek billing orders --to end --yes", exit.OK, "")
	testutil.Eventually(t, "the end of the warning", func() bool { return !healthNames() })
}

func (s *testServer) fetch(path string) string {
	response, err := http.Get(s.url + path)
	s.check(err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	s.check(err)
	return string(body)
}

func TestApplyKeepsTheNamespaceOfATopic(t *testing.T) {
	s := startServer(t)
	s.expect("topic create orders --attribute namespace=prod", exit.OK, "created")
	s.expect("apply -f "+writeDefinitions(t, "topics: {orders: {}}"), exit.OK, "no change")
	s.expect("apply --yes -f "+writeDefinitions(t, "topics: {orders: {attributes: {namespace: test}}}"), exit.OK, "1 change")
}

func TestGroupThatHasDroppedATopicIsUnsubscribed(t *testing.T) {
	s := startServer(t, "mappedFileSizeCommitLog=65536", "maxMessageSize=32768", "fileReservedTime=0", "cleanResourceInterval=100",
		"deleteWhen=0;1;2;3;4;5;6;7;8;9;10;11;12;13;14;15;16;17;18;19;20;21;22;23",
		"diskSpaceCleanForciblyRatio=100", "diskSpaceWarningLevelRatio=100")
	s.expect("topic create orders -q 1", exit.OK, "")
	s.expect("group create billing --topic orders", exit.OK, "")
	s.expect("produce orders --count 4 "+strings.Repeat("x", 30_000), exit.OK, "")
	hold := regexp.MustCompile(`keeps 1[12]\d KiB of messages for group billing, beginning in topic orders, in which the group was last`)
	for _, command := range []string{"group list", "group lag billing"} {
		testutil.Eventually(t, "the backlog in "+command, func() bool {
			_, output := s.run(command)
			return hold.MatchString(output)
		})
	}

	s.expect("topic create other -q 1", exit.OK, "")
	s.expect("group unsubscribe billing other --yes", exit.Failed, "has never consumed topic other")
	s.expect("group unsubscribe billing orders --yes", exit.OK, "unsubscribed group billing")
	testutil.Eventually(t, "the deletion", func() bool {
		return !strings.Contains(s.fetch("/metrics"), "peregrine_retention_log_files_total 0\n")
	})
	if _, output := s.run("group list"); strings.Contains(output, "keeps") {
		t.Errorf("group list still prints:\n%s", output)
	}
}

func TestToolsShowMovedMessages(t *testing.T) {
	store := t.TempDir()
	s := startServerIn(t, store, "mappedFileSizeCommitLog=65536", "maxMessageSize=32768", "fileReservedTime=0",
		"cleanResourceInterval=100", "deleteWhen=0;1;2;3;4;5;6;7;8;9;10;11;12;13;14;15;16;17;18;19;20;21;22;23",
		"diskSpaceCleanForciblyRatio=100", "diskSpaceWarningLevelRatio=100")
	s.expect("topic create orders -q 1", exit.OK, "")
	s.expect("topic create busy -q 1", exit.OK, "")
	s.expect("group create billing --topic orders", exit.OK, "")
	s.expect("produce orders --key order-17 the-owed-body", exit.OK, "")
	s.expect("produce busy --count 6 "+strings.Repeat("x", 30_000), exit.OK, "")
	testutil.Eventually(t, "the move", func() bool {
		return !strings.Contains(s.fetch("/metrics"), "peregrine_retention_log_files_total 0\n")
	})
	s.expect("consume orders --count 1", exit.OK, "the-owed-body")

	expectCommand(t, "dump moved --topic orders --store "+store, exit.OK, "order-17")
	expectCommand(t, "dump moved --topic busy --store "+store, exit.Failed, "nothing matches")
	var output strings.Builder
	const sizes = " mappedFileSizeCommitLog=65536 maxMessageSize=32768 mappedFileSizeConsumeQueue=60000 " +
		"maxHashSlotNum=1000 maxIndexNum=20000"
	Main("v9.9.9", strings.Fields("doctor --store "+store+sizes), &output, &output)
	testutil.Contains(t, "the output of doctor", output.String(), "going back", "Apache RocketMQ would not deliver them")

	path := filepath.Join(store, "peregrine.moved", "00000000000000000000")
	content, err := os.ReadFile(path)
	testutil.Must(t, err)
	testutil.Must(t, os.WriteFile(path, bytes.Replace(content, []byte("owed"), []byte("OWED"), 1), 0o600))
	expectCommand(t, "dump --verify --store "+store, exit.Failed, "a moved message is corrupt")
}

func TestOrderOfACreatedGroupIsLeftToItsSubscriptionUnlessItIsChosen(t *testing.T) {
	s := startServer(t)
	s.expect("group create open", exit.OK, "created")
	s.expect("group update open --retries 3", exit.OK, "updated")
	s.expect("group create unordered --orderly=false", exit.OK, "created")
	s.expect("group create changed", exit.OK, "created")
	s.expect("group update changed --orderly=false", exit.OK, "updated")
	file := writeDefinitions(t, "groups: {applied: {}, appliedUnordered: {orderly: false}}")
	s.expect("apply --yes -f "+file, exit.OK, "2 changes")
	s.expect("apply -f "+file, exit.OK, "no change")

	for group, want := range map[string]bool{
		"open": true, "applied": true, "unordered": false, "changed": false, "appliedUnordered": false,
	} {
		response := s.call(wire.RequestGetSubscriptionGroupConfig, wire.GroupRequestHeader{Group: group}, "")
		var config wire.SubscriptionGroupConfig
		s.check(wire.DecodeBody(response.Body, &config))
		testutil.Equal(t, "whether the subscription decides for "+group, config.OrderByTopic, want)
	}
}

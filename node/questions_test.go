package node

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

// awaitError waits until a command fails with an error that contains want.
func (s *testServer) awaitError(line, want string) {
	s.t.Helper()
	var err error
	defer func() { testutil.Contains(s.t, line, fmt.Sprint(err), want) }()
	testutil.Eventually(s.t, line+" to fail", func() bool {
		_, err = s.command(line)
		return strings.Contains(fmt.Sprint(err), want)
	})
}

func TestTheQuestionBeforeADeletionCountsAllThatGoes(t *testing.T) {
	t.Parallel()
	a := startServer(t, "peregrine.dev=true")
	b := a.startBeside("brokerName=broker-b")
	popRetries := wire.PopRetryTopic("g", "T", 1)
	for _, s := range []*testServer{a, b} {
		s.createTopics("T", "Other", popRetries)
		s.createGroup("g")
		for _, topic := range []string{"T", "Other"} {
			for n := range 25 {
				s.send(topic, 0, "m", "UNIQ_KEY", fmt.Sprint("TIMER", n), "TIMER_DELAY_SEC", "3600")
			}
			for range 3 {
				s.send(topic, 0, "m", "DELAY", "17")
			}
			s.beginTransaction(topic, "OPEN"+topic)
		}
		s.send(popRetries, 0, "m")
		// The send has created the group g_T, to which the retry topic could then belong too.
		s.call(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g_T"}, "")
	}
	id := a.send("T", 0, "m")
	for range 4 {
		a.send("T", 3, "m")
	}
	a.sendBack("g", id, 17)
	a.sendBack("g", id, -1)
	a.awaitCommand("topic describe T", "broker-a", "broker-b")
	a.run("topic update T --queues 2 --yes")

	const contents = "1 message, 6 delayed messages, 2 half messages, 4 hidden messages, 2 retry messages, 50 timer messages"
	const question = "delete topic T with " + contents + " from broker-a, broker-b"
	a.awaitError("topic delete T", question)
	a.change("delete-topic", `{"topic":"T"}`, http.StatusOK, question)
	const ofGroup = "with its offsets, its retries (2 messages, 1 delayed message) and 1 dead letter"
	a.awaitError("group delete g", "delete group g "+ofGroup)
	definitions := filepath.Join(t.TempDir(), "definitions")
	a.check(os.WriteFile(definitions, []byte("topics: {Other: {queues: 4}}\ngroups: {}"), 0o600))
	a.awaitCommand("apply --prune --dry-run -f "+definitions, "with "+contents, ofGroup)

	// What went with the topic does not count for a new topic of that name.
	a.run("topic delete T --yes")
	a.run("topic create T")
	a.awaitError("topic delete T", "delete topic T with 0 messages from broker-a, broker-b")
}

// A list of timers has at most wire.PendingMax of them.
func TestTheQuestionBeforeADeletionCountsManyTimers(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for range wire.PendingMax + 200 {
		s.send("T", 0, "m", "TIMER_DELAY_SEC", "3600")
	}
	s.awaitError("topic delete T", "with 0 messages, 1200 timer messages from")
}

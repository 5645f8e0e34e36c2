package node

import (
	"strings"
	"testing"
	"time"

	"peregrine/internal/stalls"
	"peregrine/internal/testutil"
)

// rareStalls keeps the stalls of a busy machine out of a test's record.
const rareStalls = "peregrine.stallThresholdMs=30000"

// noteStall adds a stall that has just ended to the record.
func (s *testServer) noteStall(cause stalls.Cause, length time.Duration, detail string) {
	s.node.broker.Gateway().Net().Stalls().Note(cause, length, detail)
}

func TestTheCommandShowsTheRecordOfARealBroker(t *testing.T) {
	t.Parallel()
	s := startServer(t, rareStalls)
	s.awaitCommand("stalls", "has had 0 stalls of over 30s since 20")
	s.noteStall(stalls.Sync, 250*time.Millisecond, "")
	s.awaitCommand("stalls", "has had 1 stall of", "250ms", "Sends waited for a sync")
}

func TestConsoleShowsStallsOnlyWithGetOnTheCluster(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	const detail = "a client of another team"
	for _, s := range []*testServer{a, b} {
		s.noteStall(stalls.Request, time.Minute, detail) // too long for a real stall to cover it
		resource := "overview?since=0&node=" + s.addr
		a.awaitAs("root", resource, detail)
		_, body := a.get("/api/"+resource, loggedIn("red")...)
		testutil.Contains(t, "the tenant's overview", body, `"tenant":true`)
		if strings.Contains(body, detail) {
			t.Errorf("a tenant sees a stall: %s", body)
		}
	}
}

func TestStallsFailsForWhatIsDown(t *testing.T) {
	t.Parallel()
	startWithBrokerDown(t).awaitError("stalls", "the stalls of broker broker-b are unknown")

	s, _, startReplica := startController(t)
	startReplica()
	slave := startReplica()
	s.awaitCommand("stalls", slave.addr+" has had")
	s.check(slave.node.Stop())
	s.awaitError("stalls", "the stalls of broker broker-b at "+slave.addr+" are unknown")
	text, _ := s.command("stalls")
	testutil.Contains(t, "the output", text, s.addr+" has had", slave.addr+" is down")
}

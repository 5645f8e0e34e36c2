//go:build full

package cluster

import (
	"cmp"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

const (
	// plannedSendMax is the longest that a send may take during planned work.
	plannedSendMax = 2 * time.Second
	// plannedDeliveryMax tells a consumer that retries from one that waits for its next heartbeat.
	plannedDeliveryMax = 8 * time.Second
	// steadyDeliveryMax covers a round of transaction checks, a heartbeat and an invisible time.
	steadyDeliveryMax = 2 * time.Minute
)

// steadyTopics are the topics of java/Steady.java, with their message types.
var steadyTopics = interop.Conf{"plain": "NORMAL", "fifo": "FIFO", "transaction": "TRANSACTION", "timer": "DELAY"}

// createSteadyTopics takes a function that runs a command of peregrine.
func createSteadyTopics(admin func(args ...string) string) {
	for topic, messageType := range steadyTopics {
		admin("topic", "create", topic, "--type", messageType, "--queues", "4")
	}
	admin("group", "create", "grpc-fifo", "--orderly")
}

// steady is a running java/Steady.java.
type steady struct {
	*interop.ClientProcess
	// Each step begins where the report of the last one ended, so that every send is judged.
	began, reported time.Time
}

// startSteady returns once all producers and consumers work.
func startSteady(t *testing.T, jvm []string, options ...string) *steady {
	interop.JVMStart.Lock()
	defer interop.JVMStart.Unlock()
	// The SDK comes first: both have the classes of the gRPC service, and it needs its own.
	classPath := interop.Need(t, "steady", interop.Tools.SDKClassPath) + ":" +
		interop.Need(t, "steady", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	c := &interop.ClientProcess{Transcript: interop.NewTranscript(), T: t, Name: "Steady", Dir: interop.LogDir(t, "clients")}
	program := []string{"-Duser.home=" + c.Dir, "-cp", classPath, filepath.Join(interop.Tools.Root, "java", "Steady.java")}
	cmd := interop.Command(c.Dir, "java", slices.Concat(interop.ShortLivedJVM("512m"), jvm, program, options)...)
	var err error
	c.Process, err = interop.StartProcess(c.Name, filepath.Join(c.Dir, "client.log"), cmd, c.AddLine)
	interop.Must(t, err)
	t.Cleanup(c.LogOnFailure)
	t.Cleanup(c.Process.Kill)
	c.AwaitReady("steady")
	s := &steady{ClientProcess: c}
	time.Sleep(3 * time.Second) // until the JVM has compiled the SDK, its sends are slow anyway
	s.awaitSends()
	s.awaitConsumers()
	s.began = time.Now()
	return s
}

func (s *steady) history() interop.SteadyHistory { return s.Of("steady") }

// await polls slowly, because the history is long and the clients need the CPU.
func (s *steady) await(what string, pending func(interop.SteadyHistory) interop.Problems) {
	s.T.Helper()
	err := interop.Retry(steadyDeliveryMax, func() error {
		time.Sleep(time.Second)
		found := pending(s.history())
		return interop.Unless(len(found) == 0, "%s", strings.Join(found, "\n"))
	})
	if err != nil {
		s.T.Fatalf("waiting for %s:\n%v", what, err)
	}
}

// awaitSends waits until every producer has completed a new send, and so all earlier ones.
func (s *steady) awaitSends() {
	s.T.Helper()
	from := time.Now()
	s.await("the producers", func(h interop.SteadyHistory) interop.Problems {
		working := map[string]bool{}
		for _, e := range h.Sends(from) {
			if e.Error == "" {
				working[e.By] = true
			}
		}
		if len(working) == interop.SteadyProducers {
			return nil
		}
		return append(h.CheckSends(from, plannedSendMax), "not all have sent a message")
	})
}

// AwaitConsumers waits until the plain and FIFO messages so far have been delivered.
func (s *steady) awaitConsumers() {
	s.T.Helper()
	due := interop.Where(interop.OfKind(s.history(), "sent"), interop.IsImmediate)
	s.await("the consumers", func(h interop.SteadyHistory) interop.Problems {
		return interop.SteadyHistory(append(interop.OfKind(h, "got"), due...)).Missing()
	})
}

// undisturbed runs planned work, which the clients must not notice.
func (s *steady) undisturbed(what string, work func()) {
	s.T.Helper()
	work()
	s.awaitSends()
	s.awaitConsumers()
	h := s.report(what)
	interop.ReportProblems(s.T, h.CheckSends(s.began, plannedSendMax))
	for _, client := range interop.SteadyClients {
		if _, took := h.SlowestDelivery(client, s.began); took > plannedDeliveryMax {
			s.T.Errorf("%s: a %s consumer has stalled for %v", what, client, took)
		}
	}
	s.began = s.reported
}

// interrupted causes a fault, after which every producer must succeed again within limit.
func (s *steady) interrupted(what string, limit time.Duration, fault func()) {
	s.T.Helper()
	from := time.Now()
	fault()
	time.Sleep(limit)
	s.awaitSends()
	s.awaitConsumers()
	outages := s.report(what).Outages(from, s.reported)
	s.T.Logf("without a successful send: %v", outages)
	for producer, outage := range outages {
		if outage > limit {
			s.T.Errorf("%s: %s could not send for %v, want at most %v", what, producer, outage, limit)
		}
	}
	s.began = s.reported
}

// report logs the figures of the current step, and returns the history so far.
func (s *steady) report(what string) interop.SteadyHistory {
	s.T.Helper()
	s.reported = time.Now()
	h := s.history()
	for _, client := range interop.SteadyClients {
		sends := interop.Where(h.Sends(s.began), func(e interop.Event) bool { return strings.HasPrefix(e.By, client) })
		failed := interop.Where(sends, func(e interop.Event) bool { return e.Error != "" })
		slowest := slices.MaxFunc(sends, func(a, b interop.Event) int { return cmp.Compare(a.Ms, b.Ms) })
		late, took := h.SlowestDelivery(client, s.began)
		s.T.Logf("%s, %s: %d of %d sends failed; slowest send %d ms (%s); slowest delivery %v (%s, %s)", what, client,
			len(failed), len(sends), slowest.Ms, interop.TimeOfDay(slowest.AtMs), took, late.ID, interop.TimeOfDay(late.AtMs))
	}
	return h
}

// finish stops the producers and checks all deliveries.
func (s *steady) finish() interop.SteadyHistory {
	s.T.Helper()
	interop.Must(s.T, s.Process.WriteLine("stop"))
	s.await("the last deliveries", func(h interop.SteadyHistory) interop.Problems {
		if len(interop.OfKind(h, "done")) == 0 {
			return interop.Problems{"the producers have not stopped"}
		}
		return h.Missing()
	})
	h := s.history()
	interop.ReportProblems(s.T, h.CheckDeliveries())
	for _, client := range interop.SteadyClients {
		all := interop.Where(h, func(e interop.Event) bool { return e.E == "got" && e.By == client })
		s.T.Logf("%s: %d of %d deliveries were repeats", client, len(all)-len(h.FirstDeliveries(client)), len(all))
	}
	return h
}

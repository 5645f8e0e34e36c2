//go:build full

package interop

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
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
var steadyTopics = conf{"plain": "NORMAL", "fifo": "FIFO", "transaction": "TRANSACTION", "timer": "DELAY"}

// createSteadyTopics takes a function that runs a command of peregrine.
func createSteadyTopics(admin func(args ...string) string) {
	for topic, messageType := range steadyTopics {
		admin("topic", "create", topic, "--type", messageType, "--queues", "4")
	}
	admin("group", "create", "grpc-fifo", "--orderly")
}

// adminOf returns a function that runs a command of peregrine, which must succeed.
func adminOf(t *testing.T, nameServers string) func(args ...string) string {
	return func(args ...string) string {
		t.Helper()
		cmd := command(t.TempDir(), peregrineBinary(t), args...)
		cmd.Env = append(cmd.Env, "NAMESRV_ADDR="+nameServers)
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", args, err, out)
		}
		return string(out)
	}
}

// logDir returns a new directory, which -replicas.keep preserves.
func logDir(t *testing.T, name string) string {
	dir := filepath.Join(cmp.Or(*keepReplicas, t.TempDir()), t.Name(), name)
	must(t, os.RemoveAll(dir))
	must(t, os.MkdirAll(dir, 0o755))
	return dir
}

// steady is a running java/Steady.java.
type steady struct {
	*clientProcess
	// Each step begins where the report of the last one ended, so that every send is judged.
	began, reported time.Time
}

// steadyStart lets one JVM start at a time. Its clients load their classes within a timeout of 3 s.
var steadyStart sync.Mutex

// startSteady returns once all producers and consumers work.
func startSteady(t *testing.T, jvm []string, options ...string) *steady {
	steadyStart.Lock()
	defer steadyStart.Unlock()
	// The SDK comes first: both have the classes of the gRPC service, and it needs its own.
	classPath := need(t, "steady", bed.tools.SDKClassPath) + ":" +
		need(t, "steady", func() (string, error) { return bed.tools.ClientClassPath(apacheVersion) })
	c := &clientProcess{Transcript: newTranscript(), t: t, name: "Steady", dir: logDir(t, "clients")}
	program := []string{"-Duser.home=" + c.dir, "-cp", classPath, filepath.Join(bed.tools.Root, "java", "Steady.java")}
	cmd := command(c.dir, "java", slices.Concat(shortLivedJVM("512m"), jvm, program, options)...)
	var err error
	c.process, err = StartProcess(c.name, filepath.Join(c.dir, "client.log"), cmd, c.addLine)
	must(t, err)
	t.Cleanup(c.logOnFailure)
	t.Cleanup(c.process.kill)
	c.awaitReady("steady")
	s := &steady{clientProcess: c}
	time.Sleep(3 * time.Second) // until the JVM has compiled the SDK, its sends are slow anyway
	s.awaitSends()
	s.awaitConsumers()
	s.began = time.Now()
	return s
}

func (s *steady) history() steadyHistory { return s.Of("steady") }

// await polls slowly, because the history is long and the clients need the CPU.
func (s *steady) await(what string, pending func(steadyHistory) problems) {
	s.t.Helper()
	err := retry(steadyDeliveryMax, func() error {
		time.Sleep(time.Second)
		found := pending(s.history())
		return unless(len(found) == 0, "%s", strings.Join(found, "\n"))
	})
	if err != nil {
		s.t.Fatalf("waiting for %s:\n%v", what, err)
	}
}

// awaitSends waits until every producer has completed a new send, and so all earlier ones.
func (s *steady) awaitSends() {
	s.t.Helper()
	from := time.Now()
	s.await("the producers", func(h steadyHistory) problems {
		working := map[string]bool{}
		for _, e := range h.sends(from) {
			if e.Error == "" {
				working[e.By] = true
			}
		}
		if len(working) == steadyProducers {
			return nil
		}
		return append(h.checkSends(from, plannedSendMax), "not all have sent a message")
	})
}

// awaitConsumers waits until the plain and FIFO messages so far have been delivered.
func (s *steady) awaitConsumers() {
	s.t.Helper()
	due := where(named(s.history(), "sent"), isImmediate)
	s.await("the consumers", func(h steadyHistory) problems { return steadyHistory(append(named(h, "got"), due...)).missing() })
}

// undisturbed runs planned work, which the clients must not notice.
func (s *steady) undisturbed(what string, work func()) {
	s.t.Helper()
	work()
	s.awaitSends()
	s.awaitConsumers()
	h := s.report(what)
	reportProblems(s.t, h.checkSends(s.began, plannedSendMax))
	for _, client := range steadyClients {
		if _, took := h.slowestDelivery(client, s.began); took > plannedDeliveryMax {
			s.t.Errorf("%s: a %s consumer has stalled for %v", what, client, took)
		}
	}
	s.began = s.reported
}

// interrupted causes a fault, after which every producer must succeed again within limit.
func (s *steady) interrupted(what string, limit time.Duration, fault func()) {
	s.t.Helper()
	from := time.Now()
	fault()
	time.Sleep(limit)
	s.awaitSends()
	s.awaitConsumers()
	outages := s.report(what).outages(from, s.reported)
	s.t.Logf("without a successful send: %v", outages)
	for producer, outage := range outages {
		if outage > limit {
			s.t.Errorf("%s: %s could not send for %v, want at most %v", what, producer, outage, limit)
		}
	}
	s.began = s.reported
}

// report logs the figures of the current step, and returns the history so far.
func (s *steady) report(what string) steadyHistory {
	s.t.Helper()
	s.reported = time.Now()
	h := s.history()
	for _, client := range steadyClients {
		sends := where(h.sends(s.began), func(e Event) bool { return strings.HasPrefix(e.By, client) })
		failed := where(sends, func(e Event) bool { return e.Error != "" })
		slowest := slices.MaxFunc(sends, func(a, b Event) int { return cmp.Compare(a.Ms, b.Ms) })
		late, took := h.slowestDelivery(client, s.began)
		s.t.Logf("%s, %s: %d of %d sends failed; slowest send %d ms (%s); slowest delivery %v (%s, %s)", what, client,
			len(failed), len(sends), slowest.Ms, timeOfDay(slowest.AtMs), took, late.ID, timeOfDay(late.AtMs))
	}
	return h
}

// finish stops the producers and checks all deliveries.
func (s *steady) finish() steadyHistory {
	s.t.Helper()
	must(s.t, s.process.WriteLine("stop"))
	s.await("the last deliveries", func(h steadyHistory) problems {
		if len(named(h, "done")) == 0 {
			return problems{"the producers have not stopped"}
		}
		return h.missing()
	})
	h := s.history()
	reportProblems(s.t, h.checkDeliveries())
	for _, client := range steadyClients {
		all := where(h, func(e Event) bool { return e.E == "got" && e.By == client })
		s.t.Logf("%s: %d of %d deliveries were repeats", client, len(all)-len(h.firstDeliveries(client)), len(all))
	}
	return h
}

//go:build integration

package interop

import (
	"cmp"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	// PlannedSendMax is the longest that a send may take during planned work.
	PlannedSendMax = 2 * time.Second
	// plannedDeliveryMax tells a consumer that retries from one that waits for its next heartbeat.
	plannedDeliveryMax = 8 * time.Second
	// steadyDeliveryMax covers a round of transaction checks, a heartbeat and an invisible time.
	steadyDeliveryMax = 2 * time.Minute
)

// SteadyTopics are the topics of java/Steady.java, with their message types.
var SteadyTopics = Conf{"plain": "NORMAL", "fifo": "FIFO", "transaction": "TRANSACTION", "timer": "DELAY"}

// CreateSteadyTopics takes a function that runs a command of peregrine.
func CreateSteadyTopics(admin func(args ...string) string) {
	for topic, messageType := range SteadyTopics {
		admin("topic", "create", topic, "--type", messageType, "--queues", "4")
	}
	admin("group", "create", "grpc-fifo", "--orderly")
}

// Steady is a running java/Steady.java, perhaps with a Go client beside it.
type Steady struct {
	*ClientProcess
	// Each step begins where the report of the last one ended, so that every send is judged.
	Began, Reported time.Time

	clients   []string // each of them consumes every message
	producers int
	goClient  *Process // or nil
}

// SteadyClassPath returns the class path of java/Steady.java with a version of the Remoting client.
func SteadyClassPath(t *testing.T, version string) string {
	// The SDK comes first: both have the classes of the gRPC service, and it needs its own.
	return Need(t, "steady", Tools.SDKClassPath) + ":" + Need(t, "steady", func() (string, error) { return Tools.ClientClassPath(version) })
}

// StartSteady runs java/Steady.java on this machine. It returns once all producers and consumers
// work.
func StartSteady(t *testing.T, jvm []string, options ...string) *Steady {
	dir := LogDir(t, "clients")
	program := []string{"-Duser.home=" + dir, "-cp", SteadyClassPath(t, ApacheVersion), filepath.Join(Tools.Root, "java", "Steady.java")}
	return RunSteady(t, Command(dir, "java", slices.Concat(ShortLivedJVM("512m"), jvm, program, options)...), SteadyProducers, nil)
}

// RunSteady is StartSteady for a command that runs the Java program elsewhere, with the given
// number of producers. Unless goClient is nil, it runs the program in go/steady.
// The logs are written to the directory of the Java command.
func RunSteady(t *testing.T, java *exec.Cmd, producers int, goClient *exec.Cmd) *Steady {
	return RunSteadyClients(t, java, SteadyClients, producers, goClient)
}

// RunSteadyClients is RunSteady for a Java program that runs only some of SteadyClients.
func RunSteadyClients(t *testing.T, java *exec.Cmd, clients []string, producers int, goClient *exec.Cmd) *Steady {
	JVMStart.Lock()
	defer JVMStart.Unlock()
	c := &ClientProcess{Transcript: NewTranscript(), T: t, Name: "Steady", Dir: java.Dir}
	s := &Steady{ClientProcess: c, clients: clients, producers: producers}
	var err error
	c.Process, err = StartProcess(c.Name, filepath.Join(c.Dir, "client.log"), java, c.AddLine)
	Must(t, err)
	t.Cleanup(c.LogOnFailure)
	t.Cleanup(c.Process.Kill)
	c.AwaitReady("steady")
	if goClient != nil {
		s.addGoClient(goClient)
	}
	time.Sleep(3 * time.Second) // until the JVM has compiled the SDK, its sends are slow anyway
	s.AwaitSends()
	s.AwaitConsumers()
	s.Began = time.Now()
	return s
}

func (s *Steady) addGoClient(cmd *exec.Cmd) {
	var err error
	s.goClient, err = StartProcess("go", filepath.Join(s.Dir, "go.log"), cmd, s.AddLine)
	Must(s.T, err)
	s.T.Cleanup(func() {
		s.goClient.Kill()
		if s.T.Failed() {
			s.T.Log(LogTail(s.goClient.LogFile))
		}
	})
	s.clients = slices.Concat(s.clients, []string{"go"})
	s.producers++
}

// History returns the events of all clients so far.
func (s *Steady) History() SteadyHistory { return s.Of("steady") }

// Await polls slowly, because the history is long and the clients need the CPU.
func (s *Steady) Await(what string, pending func(SteadyHistory) Problems) {
	s.T.Helper()
	err := Retry(steadyDeliveryMax, func() error {
		time.Sleep(time.Second)
		found := pending(s.History())
		return Unless(len(found) == 0, "%s", strings.Join(found, "\n"))
	})
	if err != nil {
		s.T.Fatalf("waiting for %s:\n%v", what, err)
	}
}

// AwaitSends waits until every producer has completed a new send, and so all earlier ones.
func (s *Steady) AwaitSends() {
	s.T.Helper()
	from := time.Now()
	s.Await("the producers", func(h SteadyHistory) Problems {
		working := map[string]bool{}
		for _, e := range h.Sends(from) {
			if e.Error == "" {
				working[e.By] = true
			}
		}
		if len(working) == s.producers {
			return nil
		}
		return append(h.CheckSends(from, PlannedSendMax), "not all have sent a message")
	})
}

// AwaitConsumers waits until the plain and FIFO messages so far have been delivered.
func (s *Steady) AwaitConsumers() {
	s.T.Helper()
	due := Where(OfKind(s.History(), "sent"), IsImmediate)
	s.Await("the consumers", func(h SteadyHistory) Problems {
		return SteadyHistory(append(OfKind(h, "got"), due...)).Missing(s.clients)
	})
}

// Undisturbed runs planned work, which the clients must not notice.
func (s *Steady) Undisturbed(what string, work func()) {
	s.T.Helper()
	work()
	s.AwaitSends()
	s.AwaitConsumers()
	h := s.Report(what)
	ReportProblems(s.T, h.CheckSends(s.Began, PlannedSendMax))
	for _, client := range s.clients {
		if _, took := h.SlowestDelivery(client, s.Began); took > plannedDeliveryMax {
			s.T.Errorf("%s: a %s consumer has stalled for %v", what, client, took)
		}
	}
	s.Began = s.Reported
}

// Interrupted causes a fault, after which every producer must succeed again within limit.
func (s *Steady) Interrupted(what string, limit time.Duration, fault func()) {
	s.T.Helper()
	from := time.Now()
	fault()
	time.Sleep(limit)
	s.AwaitSends()
	s.AwaitConsumers()
	outages := s.Report(what).Outages(from, s.Reported)
	s.T.Logf("without a successful send: %v", outages)
	for producer, outage := range outages {
		if outage > limit {
			s.T.Errorf("%s: %s could not send for %v, want at most %v", what, producer, outage, limit)
		}
	}
	s.Began = s.Reported
}

// Report logs the figures of the current step, and returns the history so far.
func (s *Steady) Report(what string) SteadyHistory {
	s.T.Helper()
	s.Reported = time.Now()
	h := s.History()
	for _, client := range s.clients {
		sends := Where(h.Sends(s.Began), func(e Event) bool { return strings.HasPrefix(e.By, client) })
		failed := Where(sends, func(e Event) bool { return e.Error != "" })
		slowest := slices.MaxFunc(sends, func(a, b Event) int { return cmp.Compare(a.Ms, b.Ms) })
		late, took := h.SlowestDelivery(client, s.Began)
		s.T.Logf("%s, %s: %d of %d sends failed; slowest send %d ms (%s); slowest delivery %v (%s, %s)", what, client,
			len(failed), len(sends), slowest.Ms, TimeOfDay(slowest.AtMs), took, late.ID, TimeOfDay(late.AtMs))
	}
	return h
}

// Finish stops the producers and checks all deliveries.
func (s *Steady) Finish() SteadyHistory {
	s.T.Helper()
	Must(s.T, s.Process.WriteLine("stop"))
	programs := 1
	if s.goClient != nil {
		Must(s.T, s.goClient.WriteLine("stop"))
		programs++
	}
	s.Await("the last deliveries", func(h SteadyHistory) Problems {
		if len(OfKind(h, "done")) < programs {
			return Problems{"the producers have not stopped"}
		}
		return h.Missing(s.clients)
	})
	h := s.History()
	ReportProblems(s.T, h.CheckDeliveries(s.clients))
	for _, client := range s.clients {
		all := Where(h, func(e Event) bool { return e.E == "got" && e.By == client })
		s.T.Logf("%s: %d of %d deliveries were repeats", client, len(all)-len(h.FirstDeliveries(client)), len(all))
	}
	return h
}

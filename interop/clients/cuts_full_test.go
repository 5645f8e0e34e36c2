//go:build full

package clients

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"peregrine/interop"
)

const (
	cutsQueues = 4
	// For cutsTraffic, plain gets a message every cutsInterval, and fifo every fifth time.
	// That keeps its listeners, which take 100 ms, busy.
	cutsTraffic  = 20 * time.Second
	cutsInterval = 5 * time.Millisecond
)

// Two members of a concurrent and of an orderly group reach the broker through a relay that cuts
// their connections. The clients have their default settings.
func TestConsumersBehindARelayThatCutsConnections(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	remoting := interop.Need(t, "cuts", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	java := func(name, sdkVersion string) interop.Client {
		sdk := interop.Need(t, "cuts", func() (string, error) { return interop.Tools.SDKJars(sdkVersion) })
		return interop.Client{Name: name, Command: func(dir string, arguments ...string) (string, []string) {
			line := append(interop.ShortLivedJVM("256m"), "-Duser.home="+dir, "-cp", sdk+":"+remoting)
			line = append(line, filepath.Join(interop.Tools.Root, "java", "Cuts.java"))
			return "java", append(line, arguments...)
		}}
	}
	for _, c := range []struct {
		interop.Client
		isGRPC bool
	}{
		{java("sdk-5.1.0", "5.1.0"), true},
		{java("sdk-5.2.2", "5.2.2"), true},
		{java("remoting", "5.2.2"), false},
		{interop.GoClient(interop.Need(t, "cuts", func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) })), false},
	} {
		t.Run(c.Name, func(t *testing.T) {
			t.Parallel()
			runCuts(t, c.Client, c.isGRPC)
		})
	}
}

func runCuts(t *testing.T, c interop.Client, isGRPC bool) {
	hop := interop.NewRelay(t)
	var broker *interop.Peregrine
	options := []string{"cuts"}
	if isGRPC {
		broker = interop.StartBroker(t, interop.BrokerConfig{Name: "cuts", Values: nil}, true).(*interop.Peregrine)
		go hop.Serve(broker.GRPCAddr())
		options = append(options, "endpoint="+hop.Addr())
	} else {
		broker = interop.StartBroker(t, interop.BrokerConfig{Name: "cuts", Values: interop.Conf{"peregrine.advertise": hop.Addr()}},
			true).(*interop.Peregrine)
		go hop.Serve(broker.Addr())
	}
	admin := interop.AdminOf(t, broker.NameServer())
	admin("topic", "create", "plain", "--queues", fmt.Sprint(cutsQueues))
	admin("topic", "create", "fifo", "--type", "FIFO", "--queues", fmt.Sprint(cutsQueues))
	admin("group", "create", "fifo", "--orderly")

	// One JVM starts at a time, and there are no cuts until every queue is consumed.
	r := &cutsRun{}
	var err error
	r.producer, err = interop.DialRaw(broker.Addr())
	interop.Must(t, err)
	defer r.producer.Close()
	func() {
		interop.JVMStart.Lock()
		defer interop.JVMStart.Unlock()
		r.ClientProcess = c.Start(t, broker, "", options...)
		t.Cleanup(r.LogOnFailure)
		r.AwaitReady("cuts")
	}()
	for n := range cutsQueues {
		r.send("plain", n)
		r.send("fifo", n)
	}
	if r.awaitAll(); len(r.history().Missing()) > 0 {
		t.Fatalf("before any cut: %v", r.history().Missing())
	}

	cuts := r.sendAndCut(hop)
	r.awaitAll()
	h := r.history()
	interop.ReportProblems(t, h.Check())
	id, took := h.Slowest()
	t.Logf("%d cuts, %d messages, %d repeats; the slowest was %s, after %v", cuts, len(interop.OfKind(h, "sent")),
		len(interop.OfKind(h, "finished"))-len(h.FirstCalls()), id, took)
	if cuts < 2 {
		t.Errorf("only %d connections were cut", cuts)
	}
}

// cutsRun is the consumers, and a producer that does not use the relay.
type cutsRun struct {
	*interop.ClientProcess
	producer *interop.RawClient
}

func (r *cutsRun) history() interop.CutsHistory { return r.Of("cuts") }

func (r *cutsRun) send(topic string, n int) {
	queue := n % cutsQueues
	e := interop.Event{Scenario: "cuts", E: "sent", ID: fmt.Sprintf("%s-%d-%d", topic, queue, n), AtMs: time.Now().UnixMilli()}
	properties := "UNIQ_KEY\x01" + e.ID + "\x02"
	if topic == "fifo" {
		e.Queue = &queue
		properties += fmt.Sprintf("__SHARDINGKEY\x01%d\x02", queue)
	}
	if cmd, err := r.producer.Send(interop.SendHeader(topic, int32(queue), properties), []byte(e.ID)); err != nil || cmd.Code != 0 {
		r.T.Fatalf("%+v, %v", cmd, err)
	}
	r.Add(e)
}

// sendAndCut returns the number of cuts.
func (r *cutsRun) sendAndCut(hop *interop.Relay) (cuts int) {
	end := time.Now().Add(cutsTraffic)
	var cutter sync.WaitGroup
	cutter.Go(func() {
		random := rand.New(rand.NewPCG(rand.Uint64(), 0)) // a seed would not repeat the timing
		for ; time.Now().Before(end); time.Sleep(time.Duration(random.IntN(1500)) * time.Millisecond) {
			if hop.Cut(random) {
				cuts++
			}
		}
	})
	for n := cutsQueues; time.Now().Before(end); n++ {
		r.send("plain", n)
		if n%5 == 0 {
			r.send("fifo", n)
		}
		time.Sleep(cutsInterval)
	}
	cutter.Wait()
	return cuts
}

// awaitAll waits for the messages so far, or until one of them is certainly late.
func (r *cutsRun) awaitAll() {
	for end := time.Now().Add(interop.CutsDeliveryMax); time.Now().Before(end) && len(r.history().Missing()) > 0; {
		time.Sleep(time.Second)
	}
}

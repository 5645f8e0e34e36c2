//go:build full

package interop

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"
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
	peregrineOnly(t)
	t.Parallel()
	remoting := need(t, "cuts", func() (string, error) { return bed.tools.ClientClassPath(apacheVersion) })
	java := func(name, sdkVersion string) client {
		sdk := need(t, "cuts", func() (string, error) { return bed.tools.SDKJars(sdkVersion) })
		return client{name, func(dir string, arguments ...string) (string, []string) {
			line := append(shortLivedJVM("256m"), "-Duser.home="+dir, "-cp", sdk+":"+remoting)
			line = append(line, filepath.Join(bed.tools.Root, "java", "Cuts.java"))
			return "java", append(line, arguments...)
		}}
	}
	for _, c := range []struct {
		client
		isGRPC bool
	}{
		{java("sdk-5.1.0", "5.1.0"), true},
		{java("sdk-5.2.2", "5.2.2"), true},
		{java("remoting", "5.2.2"), false},
		{goClient(need(t, "cuts", func() (string, error) { return bed.tools.GoClient(bed.dir) })), false},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			runCuts(t, c.client, c.isGRPC)
		})
	}
}

func runCuts(t *testing.T, c client, isGRPC bool) {
	hop := newRelay(t)
	var broker *Peregrine
	options := []string{"cuts"}
	if isGRPC {
		broker = startBroker(t, settings{"cuts", nil}, true).(*Peregrine)
		go hop.serve(broker.GRPCAddr())
		options = append(options, "endpoint="+hop.addr())
	} else {
		broker = startBroker(t, settings{"cuts", conf{"peregrine.advertise": hop.addr()}}, true).(*Peregrine)
		go hop.serve(broker.Addr())
	}
	admin := adminOf(t, broker.NameServer())
	admin("topic", "create", "plain", "--queues", fmt.Sprint(cutsQueues))
	admin("topic", "create", "fifo", "--type", "FIFO", "--queues", fmt.Sprint(cutsQueues))
	admin("group", "create", "fifo", "--orderly")

	// One JVM starts at a time, and there are no cuts until every queue is consumed.
	r := &cutsRun{}
	var err error
	r.producer, err = DialRaw(broker.Addr())
	must(t, err)
	defer r.producer.Close()
	func() {
		steadyStart.Lock()
		defer steadyStart.Unlock()
		r.clientProcess = c.start(t, broker, "", options...)
		t.Cleanup(r.logOnFailure)
		r.awaitReady("cuts")
	}()
	for n := range cutsQueues {
		r.send("plain", n)
		r.send("fifo", n)
	}
	if r.awaitAll(); len(r.history().missing()) > 0 {
		t.Fatalf("before any cut: %v", r.history().missing())
	}

	cuts := r.sendAndCut(hop)
	r.awaitAll()
	h := r.history()
	reportProblems(t, h.check())
	id, took := h.slowest()
	t.Logf("%d cuts, %d messages, %d repeats; the slowest was %s, after %v", cuts, len(named(h, "sent")),
		len(named(h, "finished"))-len(h.firstCalls()), id, took)
	if cuts < 2 {
		t.Errorf("only %d connections were cut", cuts)
	}
}

// cutsRun is the consumers, and a producer that does not use the relay.
type cutsRun struct {
	*clientProcess
	producer *RawClient
}

func (r *cutsRun) history() cutsHistory { return r.Of("cuts") }

func (r *cutsRun) send(topic string, n int) {
	queue := n % cutsQueues
	e := Event{Scenario: "cuts", E: "sent", ID: fmt.Sprintf("%s-%d-%d", topic, queue, n), AtMs: time.Now().UnixMilli()}
	properties := "UNIQ_KEY\x01" + e.ID + "\x02"
	if topic == "fifo" {
		e.Queue = &queue
		properties += fmt.Sprintf("__SHARDINGKEY\x01%d\x02", queue)
	}
	if cmd, err := r.producer.Send(SendHeader(topic, int32(queue), properties), []byte(e.ID)); err != nil || cmd.Code != 0 {
		r.t.Fatalf("%+v, %v", cmd, err)
	}
	r.add(e)
}

// sendAndCut returns the number of cuts.
func (r *cutsRun) sendAndCut(hop *relay) (cuts int) {
	end := time.Now().Add(cutsTraffic)
	var cutter sync.WaitGroup
	cutter.Go(func() {
		random := rand.New(rand.NewPCG(rand.Uint64(), 0)) // a seed would not repeat the timing
		for ; time.Now().Before(end); time.Sleep(time.Duration(random.IntN(1500)) * time.Millisecond) {
			if hop.cut(random) {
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
	for end := time.Now().Add(cutsDeliveryMax); time.Now().Before(end) && len(r.history().missing()) > 0; {
		time.Sleep(time.Second)
	}
}

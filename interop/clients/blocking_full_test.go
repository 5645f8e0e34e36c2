//go:build full

package clients

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// The SDK for Node cannot answer a ping while its listener blocks. The deadline of its receives is
// 33 s, and other silent connections are closed after 50 to 60 s.
func TestNodeListenerThatBlocksRunsOnce(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	client := nodeClient(interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallNode("sdk/node") }))
	type job struct {
		blocks, awaits, blocksLater int           // in seconds; see the scenario
		pause                       time.Duration // before it is sent
	}
	for name, jobs := range map[string][]job{
		"longer than keepalive":  {{blocks: 75}},
		"blocks and then awaits": {{blocks: 35, awaits: 40}},
		"several at once":        {{blocks: 35}, {blocks: 35}, {}, {pause: 5 * time.Second}},
		"a response is dropped":  {{blocksLater: 40}, {pause: 5 * time.Second}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			broker := interop.StartBroker(t, interop.BrokerConfig{Name: "sdk"}, true).(*interop.Peregrine)
			interop.PrepareSDKScenarios(t, broker.Addr(), []string{"blocking"})
			r := client.Start(t, broker, "", "endpoint="+broker.GRPCAddr(), "blocking")
			defer r.LogOnFailure()
			r.AwaitReady("blocking")
			awaitMetric := func(line string) {
				testutil.EventuallyWithin(t, interop.ClientMax, line, func() bool {
					metrics, _ := broker.Fetch("/metrics")
					return strings.Contains(metrics, "\n"+line+"\n")
				})
			}
			awaitMetric("peregrine_pop_held 1")

			producer, err := interop.DialRaw(broker.Addr())
			interop.Must(t, err)
			defer producer.Close()
			want := map[string]int{}
			for i, job := range jobs {
				time.Sleep(job.pause)
				key := fmt.Sprint("k", i)
				want[key] = 1
				header := interop.SendHeader("blocking", int32(i), "UNIQ_KEY\x01"+key+"\x02KEYS\x01"+key+"\x02")
				response, err := producer.Send(header, fmt.Append(nil, job.blocks, job.awaits, job.blocksLater))
				interop.Must(t, err)
				testutil.Equal(t, "the code of the send", wire.ResponseCode(response.Code), wire.ResponseSuccess)
			}

			awaitMetric(fmt.Sprint("peregrine_pop_acked_total ", len(jobs)))
			awaitMetric("peregrine_pop_in_flight 0")
			time.Sleep(5 * time.Second) // a repeat would arrive now
			runs := map[string]int{}
			for _, e := range interop.OfKind(r.Of("blocking"), "got") {
				runs[e.Keys]++
			}
			testutil.Equal(t, "the runs of the listener", fmt.Sprint(runs), fmt.Sprint(want))
		})
	}
}

// The kernel of a stopped process keeps its connection alive, so only the missing heartbeats show
// that the consumer is frozen. The SDK sends a heartbeat every 10 s.
func TestFrozenNodeConsumerFreesItsMessageAndRecovers(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	client := nodeClient(interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallNode("sdk/node") }))
	settings := interop.BrokerConfig{Name: "sdk", Values: map[string]string{"channelExpiredTimeout": "30000"}}
	broker := interop.StartBroker(t, settings, true).(*interop.Peregrine)
	interop.PrepareSDKScenarios(t, broker.Addr(), []string{"blocking"})
	startMember := func() *interop.ClientProcess {
		member := client.Start(t, broker, "", "endpoint="+broker.GRPCAddr(), "blocking")
		t.Cleanup(member.LogOnFailure)
		member.AwaitReady("blocking")
		return member
	}
	awaitRuns := func(what string, member *interop.ClientProcess, runs int) {
		testutil.EventuallyWithin(t, 90*time.Second, what, func() bool { return len(interop.OfKind(member.Of("blocking"), "got")) >= runs })
	}

	producer, err := interop.DialRaw(broker.Addr())
	interop.Must(t, err)
	defer producer.Close()
	send := func(key string) {
		// The listener awaits a timer for ten minutes, so the message is never acknowledged.
		response, err := producer.Send(interop.SendHeader("blocking", 0, "UNIQ_KEY\x01"+key+"\x02"), []byte("0 600 0"))
		interop.Must(t, err)
		testutil.Equal(t, "the code of the send", wire.ResponseCode(response.Code), wire.ResponseSuccess)
	}

	first := startMember()
	send("k0")
	awaitRuns("the first member to get the message", first, 1)

	interop.Must(t, first.Process.Cmd.Process.Signal(syscall.SIGSTOP))
	second := startMember()
	awaitRuns("the second member to get the message of the frozen member", second, 1)

	second.Process.Kill()
	interop.Must(t, first.Process.Cmd.Process.Signal(syscall.SIGCONT))
	send("k1")
	awaitRuns("the first member to consume again", first, 2)
}

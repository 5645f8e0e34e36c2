//go:build measure

package services

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Each of 1,000 groups has a member with a hanging message in each of eight queues. Live traffic
// is measured with and without a sample and a diagnosis of all groups in each second, which is ten
// times as often as by default.
func TestMeasureDiagnosis(t *testing.T) {
	const groups, queues, rounds = 1000, 8, 5
	b := Start(t, InDir(t.TempDir()), longWindow)
	c := b.Connect()
	c.CreateTopic("T", queues)
	c.CreateTopic("Live", 1)
	for id := range int32(queues) {
		c.MustSend(SendHeader("T", id, ""), []byte("m"))
	}
	b.Settle()
	for i := range groups {
		group := fmt.Sprint("G", i)
		b.Connect().Join(group, "member", "T", "*", 1)
		for id := range int32(queues) {
			h := PullHeader("T", id, 0, "*")
			h.ConsumerGroup = []byte(group)
			h.SysFlag |= wire.PullSysFlagCommitOffset
			c.Pull(h)
		}
	}
	s := &scene{Broker: b, c: c, now: message.SteadyNow()}
	s.pass(stepsPerWindow)
	began := time.Now()
	s.pass(1)
	sampled := time.Now()
	found := 0
	for _, r := range b.Monitor().DiagnoseAll(nil) {
		found += len(r.Findings)
	}
	took := time.Since(sampled)
	one := time.Now()
	b.Monitor().Diagnose("G7", nil)
	t.Logf("a sample takes %v, the diagnosis of all groups %v, and that of one %v", sampled.Sub(began), took, time.Since(one))
	if found != groups || took > time.Second {
		t.Errorf("%d findings in %v", found, took)
	}

	// The two kinds of round alternate, so that other load on the machine falls on both.
	var quiet, busy []time.Duration
	for range rounds {
		quiet = append(quiet, roundTrips(c)...)
		ctx, cancel := context.WithCancel(t.Context())
		var diagnosing sync.WaitGroup
		diagnosing.Go(func() {
			for ok := true; ok; ok = loop.Sleep(ctx, time.Second) {
				s.pass(1)
				b.Monitor().DiagnoseAll(nil)
			}
		})
		busy = append(busy, roundTrips(c)...)
		cancel()
		diagnosing.Wait()
	}
	t.Logf("p99 of a send and its pull: %v without, %v with diagnoses", p99(quiet), p99(busy))
	if p99(busy) >= 2*p99(quiet) {
		t.Error("the diagnosis doubles the p99")
	}
}

// roundTrips sends and pulls a message in each millisecond, for two seconds.
func roundTrips(c *Client) (times []time.Duration) {
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for end := time.Now().Add(2 * time.Second); time.Now().Before(end); <-tick.C {
		began := time.Now()
		response := c.MustSend(SendHeader("Live", 0, ""), []byte("m"))
		var sent wire.SendMessageResponseHeader
		if err := wire.DecodeHeader(response, &sent); err != nil {
			c.T.Fatal(err)
		}
		c.Pull(HeldPullHeader("Live", 0, sent.QueueOffset, "*"))
		times = append(times, time.Since(began))
	}
	return times
}

func p99(times []time.Duration) time.Duration {
	slices.Sort(times)
	return times[len(times)*99/100]
}

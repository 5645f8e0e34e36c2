//go:build !race && !invariants

// Those builds do not reuse streams.

package protocols

import (
	"maps"
	"runtime"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// frontEndAllocations returns the allocations below the front end so far, by function. It leaves
// out the state of deliveries, the strings of new header values, and the simulated disk. The client
// runs in the same process, so testing.AllocsPerRun would not do.
func frontEndAllocations() map[string]int64 {
	runtime.GC()
	runtime.GC() // the profile lags by a cycle
	n, _ := runtime.MemProfile(nil, true)
	records := make([]runtime.MemProfileRecord, 2*n+1000)
	n, _ = runtime.MemProfile(records, true)
	counts := map[string]int64{}
	for _, record := range records[:n] {
		var names []string
		for frames, more := runtime.CallersFrames(record.Stack()), true; more; {
			var frame runtime.Frame
			frame, more = frames.Next()
			names = append(names, frame.Function)
		}
		stack := strings.Join(names, " ")
		has := func(name string) bool { return strings.Contains(stack, name) }
		if has("/harness.(*Broker).Hold") { // the test itself polls the counters of the front end
			continue
		}
		if (has("peregrine/broker/front/grpc.") || has("peregrine/broker/front/frontend.") || has("peregrine/netio/h2.")) &&
			!has("peregrine/broker/pop.") && !has("/hpack.") && !has("/faultfs.") {
			counts[stack] += record.AllocObjects
		}
	}
	return counts
}

// The test changes the rate of the heap profile, and so must not run in parallel.
func TestGRPCHotCallsDoNotAllocate(t *testing.T) {
	rounds := testutil.Rounds[int64](60, 200)
	usualRate := runtime.MemProfileRate
	defer func() { runtime.MemProfileRate = usualRate }()
	for _, flush := range []string{"ASYNC_FLUSH", "SYNC_FLUSH"} {
		b := Start(t, With("flushDiskType="+flush), WithACL())
		b.AddUser("u", "Allow Topic:T Pub,Sub", "Allow Group:G Sub")
		c := b.GRPCAs("client", "u", "u-secret")
		m := NewMessage("T", "id", func(p *pb.SystemProperties) { p.Tag, p.Keys = new("A"), []string{"k"} })
		m.Body, m.UserProperties = make([]byte, 1024), map[string]string{"colour": "green"}
		r := ReceiveOf("T", "G")
		r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "A || B"}
		round := func() {
			held := b.Hold(c, r)
			c.Send(m)
			got := (<-held)[0]
			changed := Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", got, time.Hour))
			got.SystemProperties.ReceiptHandle = &changed.ReceiptHandle
			Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", got))
		}

		runtime.MemProfileRate = 1
		start := frontEndAllocations()
		round()
		warm := frontEndAllocations()
		if maps.Equal(start, warm) {
			t.Fatal("the profile lacks the allocations of a new connection and session")
		}
		for range rounds {
			round()
		}
		// Pools are refilled after a collection, and a call takes a worker if it meets a lock.
		for stack, n := range frontEndAllocations() {
			if n -= warm[stack]; n > rounds/4 {
				t.Errorf("%s: %d allocations in %d rounds by %s", flush, n, rounds, stack)
			}
		}
		runtime.MemProfileRate = usualRate // recording each allocation of a stop and a start takes seconds
		b.Shutdown()
	}
}

package generator

import (
	"cmp"
	"context"
	"sync"
	"time"

	"peregrine/internal/loop"
)

// After a failover, another node is the master of a broker name. With --namesrv the run follows it,
// as the official clients do. Those ask for the route every 30 s. The run asks as soon as it has
// lost a connection, so that the outage in its report is that of the cluster.

// routePollGap is the pause between two requests for the route, while a master is lost.
const routePollGap = 50 * time.Millisecond

// server returns where the load must connect now.
func (t *target) server() endpoint { return cmp.Or(t.successor.Load(), t).load }

// followMasters watches the targets until stop is called. Then each target becomes its successor.
func (r *run) followMasters() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var watching sync.WaitGroup
	for _, t := range r.targets {
		watching.Go(func() {
			for r.opts.Namesrv != "" && loop.Sleep(ctx, routePollGap) {
				if t.isLost.Swap(false) {
					t.findSuccessor(&r.opts)
				}
			}
		})
	}
	return func() {
		cancel()
		watching.Wait()
		for _, t := range r.targets {
			if next := t.successor.Swap(nil); next != nil {
				t.close()
				t.endpoint = next.endpoint
				t.load = next.load
				t.control = next.control
			}
		}
	}
}

// findSuccessor does nothing after an error. The next failed connect of a worker calls it again.
func (t *target) findSuccessor(o *Options) {
	present := cmp.Or(t.successor.Load(), t)
	masters, _, _ := lookUpTargets(o.Namesrv, t.topics[0], t.queues, o.Security)
	for _, next := range masters {
		if next.brokerName != t.brokerName || next.ap == present.ap {
			continue
		}
		if _, err := next.open(o); err != nil {
			next.close()
		} else if previous := t.successor.Swap(next); previous != nil {
			previous.close()
		}
	}
}

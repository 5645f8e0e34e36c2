package simulation

import (
	"fmt"
	"time"

	"peregrine/internal/sysio/memnet"
	"peregrine/wire"
)

// steadyGap is the least time from one send of the step steady to the next.
const steadyGap = 20 * time.Millisecond

// slowDown is the step slow, for a list of nodes. It takes pause and run, or rate in bytes per
// second.
func (s *simulation) slowDown(st step) {
	s.beginTrouble(false)
	for _, name := range st.list("node") {
		n := s.cluster.nodeNamed(name)
		s.cluster.impaired = append(s.cluster.impaired, n)
		s.cluster.slowed = append(s.cluster.slowed, n)
		n.network.Slow(n.ip, memnet.Slowness{Pause: st.duration("pause"), Run: st.duration("run"), BytesPerSecond: st.number("rate")})
	}
}

// blockHAPort is the step block. All else on the node stays in reach.
func (s *simulation) blockHAPort(st step) {
	s.beginTrouble(false)
	n := s.cluster.nodeNamed(st.text("node"))
	s.cluster.impaired = append(s.cluster.impaired, n)
	n.network.Block(n.cfg.HAAddr())
}

// sendSteadily is the step steady: a blocking producer with the arguments of send, and for. Each
// further argument is a check:
//
//	percent   the least share of the sends that are acknowledged, of one per steadyGap
//	longest   the most that a send takes
//	members   the size of the SyncStateSet at the end
//	changes   how often that size changes meanwhile
//	slow      how many slaves the master reports as slow at the end
func (s *simulation) sendSteadily(st step) {
	if s.topic(st) == nil {
		return
	}
	var acknowledged, changes int
	var longest time.Duration
	status := s.haStatus()
	for end := time.Now().Add(st.duration("for")); time.Now().Before(end); {
		began := time.Now()
		s.send(st)
		longest = max(longest, time.Since(began))
		if s.messages[len(s.messages)-1].result != nil {
			acknowledged++
		}
		before := status
		status = s.haStatus()
		if status.InSyncSlaveNums != before.InSyncSlaveNums {
			changes++
		}
		s.pause(steadyGap - time.Since(began))
	}
	percent := 100 * acknowledged / int(st.duration("for")/steadyGap)
	result := fmt.Sprintf("%d %% of the sends are acknowledged, and the longest takes %v", percent, longest)
	s.trace.printf("  %s", result)
	if percent < st.number("percent") || st.has("longest") && longest > st.duration("longest") {
		s.fail("slow sends", "%s", result)
	}
	s.expectCount(st, "members", int(status.InSyncSlaveNums)+1)
	s.expectCount(st, "changes", changes)
	s.expectCount(st, "slow", len(status.SlowSlaves))
}

func (s *simulation) expectCount(st step, key string, got int) {
	if st.has(key) && got != st.number(key) {
		s.fail("wrong SyncStateSet", "%s=%d after the step %q", key, got, st)
	}
}

// haStatus returns that of the last master, or the zero value.
func (s *simulation) haStatus() (info wire.HARuntimeInfo) {
	if r := s.ask(s.cluster.elected.addr(), wire.RequestGetBrokerHAStatus, nil, nil); r.ok() {
		_ = wire.DecodeBody(r.Body, &info)
	}
	return info
}

package remoting

import (
	"peregrine/broker/remoting/processor"
	"peregrine/broker/remoting/relay"
	"peregrine/broker/timer"
	"peregrine/internal/stagetime"
	"peregrine/netio"
	"peregrine/wire"
)

// Stats is a snapshot of the front end. Counters are totals since the start.
type Stats struct {
	SendsRejected  uint64 // before they reached package produce
	FlushTimeouts  uint64
	SlaveTimeouts  uint64
	WaitingForSync int64

	Pulls, Pulled, PulledBytes   uint64
	ColdPulls, ColdErrors        uint64
	PullsDeferred, HoldsRejected uint64

	Control, Busy, Undecodable, Panics    uint64
	SentBack, SentBackDead, RepliesFailed uint64

	FlowControl [wire.CauseCount]uint64 // rejections by cause

	Relay   relay.Stats
	Network netio.Stats

	AppendTimes, SyncWaits, ControlWaits stagetime.Times
}

// Stats returns the counters. They are not read atomically as a set.
func (s *Server) Stats() Stats {
	st := Stats{
		SendsRejected: s.total(countSendsRejected), FlushTimeouts: s.total(countFlushTimeouts), WaitingForSync: s.waitingForSync(),
		SlaveTimeouts: s.total(countSlaveTimeouts),
		Pulls:         s.total(countPulls), Pulled: s.total(countPulled), PulledBytes: s.total(countPulledBytes),
		ColdPulls: s.total(countColdPulls), ColdErrors: s.coldErrors.Load(),
		PullsDeferred: s.total(countDeferred), HoldsRejected: s.total(countHoldsRejected),
		Control: s.total(countControl), Undecodable: s.total(countUndecodable), Panics: s.panics.Load(),
		SentBack: s.retries.SentBack.Load(), SentBackDead: s.retries.DeadLetters.Load(), RepliesFailed: s.repliesFailed.Load(),
		Relay: s.relay.Stats(), Network: s.net.Stats(),
	}
	for cause := range s.flow {
		st.FlowControl[cause] = s.flow[cause].count.Load()
		if wire.Cause(cause) != wire.CauseHeldPulls {
			st.Busy += st.FlowControl[cause]
		}
	}
	for _, ls := range s.loops {
		ls.appendTime.AddTo(&st.AppendTimes)
		ls.syncWait.AddTo(&st.SyncWaits)
	}
	for i := range s.control.workers {
		s.control.workers[i].waited.AddTo(&st.ControlWaits)
	}
	return st
}

func (s *Server) total(kind int) (sum uint64) {
	for _, ls := range s.loops {
		sum += ls.published[kind].Load()
	}
	return sum
}

// SampleRates takes a sample for the rates in GET_BROKER_RUNTIME_INFO. Call it once a second.
func (s *Server) SampleRates() { s.rates.Sample(now()) }

func (s *Server) rateCounters(timers timer.Stats) processor.Counters {
	p := s.produce.Stats()
	return processor.Counters{
		Puts: p.Stored, PutBytes: p.StoredBytes, PutsRejected: p.Failed + s.total(countSendsRejected), UserPuts: p.UserStored,
		GetsFound: s.total(countPullsFound), GetsMissed: s.total(countPullsMissed), Gets: s.total(countPulled),
		UserGets: s.fetch.UserDelivered(), TimersEnqueued: timers.Enqueued, TimersDelivered: timers.Delivered,
	}
}

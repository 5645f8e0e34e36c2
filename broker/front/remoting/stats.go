package remoting

import (
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/remoting/processor"
	"peregrine/broker/front/remoting/relay"
	"peregrine/broker/timer"
)

// Stats is a snapshot of the front end. Counters are totals since the start.
type Stats struct {
	frontend.Stats
	SendsRejected uint64 // sends rejected before they reached package produce

	Pulls         uint64 `metric:"pulls_total" help:"pull requests"`
	Pulled        uint64 `metric:"messages_out_total" help:"messages delivered by pulls"`
	PulledBytes   uint64 `metric:"message_bytes_out_total" help:"record bytes delivered by pulls"`
	ColdPulls     uint64 `metric:"pulls_cold_total" help:"pulls served by a cold reader because the data may not be in memory or predates this run"`
	ColdErrors    uint64 `metric:"pulls_cold_failed_total" help:"cold pulls that failed"`
	PullsDeferred uint64 `metric:"pulls_deferred_total" help:"pulls deferred until earlier responses were prepared and read"`
	HoldsRejected uint64 `metric:"holds_rejected_total" help:"pulls that returned immediately because too many were held"`

	SentBack      uint64 `metric:"sent_back_total" help:"messages that consumers sent back (code 36)"`
	SentBackDead  uint64
	RepliesFailed uint64 `metric:"replies_failed_total" help:"replies (324, 325) that did not reach their requester"`

	Relay relay.Stats
}

// Stats returns the counters. They are not read atomically as a set.
func (s *Server) Stats() Stats {
	return Stats{
		Stats:         s.front.Stats(),
		SendsRejected: s.total(countSendsRejected),
		Pulls:         s.total(countPulls),
		Pulled:        s.total(countPulled),
		PulledBytes:   s.total(countPulledBytes),
		ColdPulls:     s.coldPulls.Load(),
		ColdErrors:    s.coldErrors.Load(),
		PullsDeferred: s.total(countDeferred),
		HoldsRejected: s.total(countHoldsRejected),
		SentBack:      s.retries.SentBack.Load(),
		SentBackDead:  s.retries.DeadLetters.Load(),
		RepliesFailed: s.repliesFailed.Load(),
		Relay:         s.relay.Stats(),
	}
}

func (s *Server) total(kind int) (sum uint64) {
	for _, ls := range s.loops {
		sum += ls.published[kind].Load()
	}
	return sum
}

// SampleRates takes a sample for the rates in GET_BROKER_RUNTIME_INFO. Call it once a second.
func (s *Server) SampleRates() { s.rates.Sample(s.now()) }

func (s *Server) rateCounters(timers timer.Stats) processor.Counters {
	p := s.o.Produce.Stats()
	return processor.Counters{
		Puts:            p.Stored,
		PutBytes:        p.StoredBytes,
		PutsRejected:    p.Failed + s.total(countSendsRejected),
		UserPuts:        p.UserStored,
		GetsFound:       s.total(countPullsFound),
		GetsMissed:      s.total(countPullsMissed),
		Gets:            s.total(countPulled),
		UserGets:        s.o.Fetch.UserDelivered(),
		TimersEnqueued:  timers.Enqueued,
		TimersDelivered: timers.Delivered,
	}
}

package cli

import "peregrine/perf"

// registerPops registers the metrics of POP consumption, over any protocol.
func registerPops(r *perf.Registry, snap *snapshot) {
	r.Gauge("peregrine_pop_in_flight", "popped messages that are not acknowledged",
		func() float64 { return float64(snap.get().Pops.InFlight) })
	r.Gauge("peregrine_pop_held", "pops that wait for a message", func() float64 { return float64(snap.get().Pops.Held) })
	r.Counter("peregrine_pop_delivered_total", "messages popped", func() uint64 { return snap.get().Pops.Delivered })
	r.Counter("peregrine_pop_acked_total", "popped messages acknowledged", func() uint64 { return snap.get().Pops.Acked })
	r.Counter("peregrine_pop_retried_total", "popped messages that became visible again",
		func() uint64 { return snap.get().Pops.Retried })
	r.Counter("peregrine_pop_dead_letters_total", "popped messages moved to a dead-letter queue",
		func() uint64 { return snap.get().Pops.DeadLettered })
	r.Counter("peregrine_pop_lost_total", "unacknowledged messages that were deleted or corrupt at their retry",
		func() uint64 { return snap.get().Pops.Lost })
	r.Counter("peregrine_pop_stale_handles_total", "requests with an expired, superseded or forged receipt handle",
		func() uint64 { return snap.get().Pops.StaleHandles })
}

package report

import (
	"fmt"
)

// BrokerCPU is the user and system time of the brokers' processes, from the end of the warm-up to
// the end of the run. It includes their work for other clients.
type BrokerCPU struct {
	// PerMessageNs is per acknowledged message, or per received one if the run has no producers.
	PerMessageNs float64 `json:"perMessageNs"`
	Cores        float64 `json:"cores"` // in use at the measured rate

	// Busy is the share of the measured period, from 0 to 1, in which each event loop and each
	// serial stage was working. The keys are loop0, loop1 …, append, sync, reput, index and
	// replicaN. The sync and a replica's stream count only their time on full batches, because they
	// work all the time long before they are full. With several brokers, each value is the highest
	// of them. Only peregrine reports it.
	Busy map[Stage]float64 `json:"busy,omitempty"`
}

// CPUPerMessage returns nanoseconds, or 0 if they were not measured.
func (rep *Report) CPUPerMessage() float64 {
	if rep.BrokerCPU == nil {
		return 0
	}
	return rep.BrokerCPU.PerMessageNs
}

// CPUTime formats a CPU time for a table, where 0 means that it was not measured.
func CPUTime(ns float64) string {
	if ns <= 0 {
		return "-"
	}
	return Duration(int64(ns))
}

// describeCPU returns the brokers' CPU use, or why it is unknown.
func (rep *Report) describeCPU() string {
	if rep.BrokerCPU == nil {
		return "not measured: " + rep.BrokerCPUMissing
	}
	what := "sent"
	if rep.Conditions.Connections == 0 {
		what = "received"
	} else if rep.Consume != nil {
		what = "sent, with its deliveries"
	}
	return fmt.Sprintf("%s per message %s; %.2f cores at this rate", Duration(int64(rep.BrokerCPU.PerMessageNs)), what, rep.BrokerCPU.Cores)
}

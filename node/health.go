package node

import (
	"errors"

	"peregrine/broker"
	"peregrine/flush"
	"peregrine/perf"
	"peregrine/store"
)

// Readiness returns what /readyz of a broker would report. It may be called from any goroutine.
func (n *Node) Readiness() perf.Readiness {
	n.handlers.RLock()
	defer n.handlers.RUnlock()
	return n.readiness()
}

func (n *Node) liveness() error {
	if !n.running.Load() {
		return nil
	}
	return n.broker.Stuck()
}

func (n *Node) readiness() perf.Readiness {
	state := *n.state.Load()
	if leaving, ok := n.leaving.readiness(); ok && (state.Ready || state.Code == "recovering") {
		return leaving
	}
	if state.Ready && n.running.Load() {
		if err := n.liveness(); err != nil {
			return perf.Readiness{Code: "stuck", Reason: err.Error(), Percent: -1}
		}
		if err := n.broker.Err(); err != nil {
			return perf.Readiness{Code: reasonCode(err), Reason: err.Error(), Percent: -1, IsOnlyFull: n.isOnlyFull(err)}
		}
		if err := n.broker.RoleErr(); err != nil {
			return perf.Readiness{Code: roleCode(err), Reason: err.Error(), Percent: -1}
		}
		if joining := n.joining.Load(); joining != nil {
			return *joining
		}
	}
	return state
}

// isOnlyFull reports whether err, the broker's error, is a full disk and hides no other reason to
// be unready. A full disk also stops a slave from following its master.
func (n *Node) isOnlyFull(err error) bool {
	roleErr := n.broker.RoleErr()
	hasRole := roleErr == nil || errors.Is(roleErr, store.ErrDiskFull)
	return reasonCode(err) == "disk_full" && hasRole && n.joining.Load() == nil
}

// roleCode maps an error of broker.Broker.RoleErr, which says why a replica cannot do the work of
// its role, to the code that /readyz reports.
func roleCode(err error) string {
	if errors.Is(err, broker.ErrNoLease) {
		return "no_lease"
	}
	return "not_replicating"
}

// reasonCode maps a broker error to the readiness code documented in docs/reference/monitoring.md.
func reasonCode(err error) string {
	switch {
	case errors.Is(err, store.ErrSyncFailed), errors.Is(err, flush.ErrFlushFailed):
		return "sync_failed"
	case errors.Is(err, store.ErrDiskFull):
		return "disk_full"
	case errors.Is(err, store.ErrShutdown):
		return "shutting_down"
	case errors.Is(err, store.ErrWriteFailed):
		return "write_failed"
	}
	return "failed"
}

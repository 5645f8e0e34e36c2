package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"peregrine/wire"
)

// replicaStatus is a broker's part in replication. The lag is in bytes of the log.
type replicaStatus struct {
	Broker string `json:"broker"`
	ID     int64  `json:"id"`
	Addr   string `json:"addr"`
	Master bool   `json:"master"`
	End    int64  `json:"end"`
	Lag    *int64 `json:"lag,omitempty"`    // of a slave whose master has responded
	InSync int32  `json:"inSync,omitempty"` // replicas, the master included
	Error  string `json:"error,omitempty"`
}

// listReplicas lists masters and slaves, and then fails if one does not respond or replicate.
func (a *app) listReplicas(ctx context.Context, _ []string) (failed error) {
	replicas, err := a.replicas(ctx)
	if err != nil {
		return err
	}
	list, _ := each(replicas, func(b broker) (replicaStatus, error) {
		var info wire.HARuntimeInfo
		err := a.get(ctx, b, wire.RequestGetBrokerHAStatus, nil, &info)
		s := replicaStatus{Broker: b.name, ID: b.id, Addr: b.addr, Master: info.Master, End: info.HAClientRuntimeInfo.MaxOffset,
			Error: info.HAClientRuntimeInfo.Error}
		if err != nil {
			s.End = -1
			s.Error = err.Error()
		} else if s.Master {
			s.End = info.MasterCommitLogMaxOffset
			s.InSync = info.InSyncSlaveNums + 1
		}
		return s, nil
	})
	a.out.Table("BROKER", "ID", "ADDRESS", "ROLE", "LOG END", "LAG BYTES", "STATE")
	var master replicaStatus
	for _, s := range list {
		role := "slave"
		end := fmt.Sprint(s.End)
		lag := ""
		state := "following"
		switch {
		case s.End < 0:
			role, end = "", ""
		case s.Master:
			master = s
			role = "master"
			state = fmt.Sprint(s.InSync, " in sync")
		case master.Broker == s.Broker:
			s.Lag = new(max(master.End-s.End, 0))
			lag = fmt.Sprint(*s.Lag)
		default:
			state = "no master"
		}
		if a.out.Row(s, s.Broker, s.ID, s.Addr, role, end, lag, cmp.Or(s.Error, state)); s.Error != "" && failed == nil {
			failed = errors.New(s.Addr + ": " + s.Error)
		}
	}
	return failed
}

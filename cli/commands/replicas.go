package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"peregrine/admin"
)

func replicaCells(s *admin.ReplicaStatus) []any {
	role := "slave"
	end := fmt.Sprint(s.End)
	lag := ""
	state := "following"
	switch {
	case s.End < 0:
		role, end = "", ""
	case s.Master:
		role = "master"
		state = fmt.Sprint(s.InSync, " in sync")
	case s.Lag == nil:
		state = "no master"
	default:
		lag = fmt.Sprint(*s.Lag)
		if s.OutOfSync {
			state = "following, not in sync"
		}
	}
	if s.RocketMQ4 {
		state = "not reported by RocketMQ 4"
	}
	return []any{s.Broker, s.ID, s.Addr, role, end, lag, cmp.Or(s.Error, state)}
}

// listReplicas lists masters and slaves, and then fails if one does not respond or replicate.
func (a *app) listReplicas(ctx context.Context, _ []string) (failed error) {
	view, err := a.ClusterView(ctx)
	if err != nil {
		return err
	}
	sets, err := a.ReplicaSets(ctx, true)
	if err != nil {
		return err
	}
	a.out.Table("BROKER", "ID", "ADDRESS", "ROLE", "LOG END", "LAG BYTES", "STATE")
	for _, set := range sets {
		if set.ControllerErr != nil {
			a.note("warning: the controller of %s cannot be asked, so its dead replicas are not listed, "+
				"and its master is shown with id 0: %v", set.Name, set.ControllerErr)
		}
		if set.Master() == nil && failed == nil {
			failed = fmt.Errorf("broker %s %w that responds", set.Name, admin.ErrNoMaster)
		}
		for _, s := range set.Members {
			a.out.Row(s, replicaCells(&s)...)
			if s.Error != "" && failed == nil {
				failed = errors.New(s.Addr + ": " + s.Error)
			}
		}
	}
	for _, f := range checkAbsent(view, sets) {
		s := admin.ReplicaStatus{Broker: f.Subject, End: -1, Error: f.Detail}
		a.out.Row(s, replicaCells(&s)...)
		failed = cmp.Or(failed, fmt.Errorf("broker %s: %s", f.Subject, f.Detail))
	}
	return failed
}

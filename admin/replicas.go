package admin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/config"
	"peregrine/wire"
)

// ReplicaStatus is a broker's part in replication. The lag is in bytes of the log.
type ReplicaStatus struct {
	Broker string `json:"broker"`
	// ID is the id that the controller has given the replica. Without a controller it is the name
	// server's id, which is 0 for any master.
	ID     int64  `json:"id"`
	Addr   string `json:"addr"`
	Master bool   `json:"master"`
	End    int64  `json:"end"`              // -1 if it has not responded
	Lag    *int64 `json:"lag,omitempty"`    // of a slave whose master has responded
	InSync int32  `json:"inSync,omitempty"` // replicas, the master included
	Error  string `json:"error,omitempty"`

	OutOfSync  bool    `json:"outOfSync,omitempty"`  // it is not in the controller's SyncStateSet
	SlowSlaves []int64 `json:"slowSlaves,omitempty"` // the slaves that a master keeps out of the SyncStateSet

	// RocketMQ4 is set for a broker that reports only the end of its log. Whether replication works
	// is then unknown, and InSync is 0.
	RocketMQ4 bool `json:"rocketmq4,omitempty"`

	isDead bool // the controller gets no heartbeats from it
}

// replicaDown is the format of the Error of a replica that was not asked.
const replicaDown = "down: the controller gets no heartbeats from it; start it or, if it is gone for good or its store was replaced, " +
	`run "peregrine controller remove %s %d"`

// Server returns the replica as a receiver of requests.
func (s *ReplicaStatus) Server() Server { return Server{Name: s.Broker, Addr: s.Addr} }

// ReplicaSet is the replicas of one broker name.
type ReplicaSet struct {
	Name    string
	Members []ReplicaStatus // by id

	Controllers   []ControllerInfo // nil unless one has responded
	ControllerErr error            // if set, Members has only the replicas that a name server knows

	// Unelected is set if the present controllers have never chosen a master. The broker name then
	// still has the master that former controllers elected, and cannot fail over.
	Unelected bool
}

// Master returns the member that says that it is the master, or nil.
func (set *ReplicaSet) Master() *ReplicaStatus {
	if i := slices.IndexFunc(set.Members, func(s ReplicaStatus) bool { return s.Master }); i >= 0 {
		return &set.Members[i]
	}
	return nil
}

// ReplicaSets returns the state of all selected brokers, by name.
func (c *Client) ReplicaSets(ctx context.Context, askController bool) ([]*ReplicaSet, error) {
	replicas, err := c.Replicas(ctx)
	if err != nil {
		return nil, err
	}
	byName := map[string][]ReplicaStatus{}
	for _, b := range replicas {
		byName[b.Name] = append(byName[b.Name], ReplicaStatus{Broker: b.Name, ID: b.ID, Addr: b.Addr})
	}
	return Each(slices.Sorted(maps.Keys(byName)), func(name string) (*ReplicaSet, error) {
		set := &ReplicaSet{Name: name, Members: byName[name]}
		if askController {
			set.ControllerErr = c.addControllerMembers(ctx, set)
		}
		set.Members, _ = Each(set.Members, func(s ReplicaStatus) (ReplicaStatus, error) { return c.withHAStatus(ctx, s), nil })
		master := set.Master()
		for i, s := range set.Members {
			if master != nil && !s.Master && s.End >= 0 {
				set.Members[i].Lag = new(max(master.End-s.End, 0))
			}
		}
		return set, nil
	})
}

// controllersOf returns the controllers of the first member that responds, or "" if it has none.
func (c *Client) controllersOf(ctx context.Context, set *ReplicaSet) string {
	for _, s := range set.Members {
		// Ignore an error here. withHAStatus later reports it in that member's Error.
		if list, err := c.ControllersOf(ctx, s.Server()); err == nil {
			return list
		}
	}
	return ""
}

// FindControllers returns the controllers of the first selected broker that names any, as
// ControllersOf does. It returns "" if there is none, or if the name servers cannot be asked.
func (c *Client) FindControllers(ctx context.Context) string {
	c.SkipDownWarning() // the controllers also know the brokers that are down
	replicas, _ := c.Replicas(ctx)
	lists, _ := Each(replicas, func(b Server) (string, error) {
		list, _ := c.ControllersOf(ctx, b) // a broker that is down must not hide the others
		return list, nil
	})
	return cmp.Or(lists...)
}

// ControllersOf returns the addresses of a broker's controllers, separated by semicolons, or "".
func (c *Client) ControllersOf(ctx context.Context, b Server) (string, error) {
	settings, err := c.Settings(ctx, b)
	if err != nil || settings["enableControllerMode"] != "true" {
		return "", err
	}
	var cfg config.Config
	cfg.ControllerAddr = settings["controllerAddr"]
	cfg.ControllerDLegerPeers = settings["controllerDLegerPeers"]
	// Put the controllers that were added at run time first. All those in the broker's
	// configuration may have been removed since it started.
	status, _ := c.CatalogStatus(ctx, b)
	addrs := append(status.Controllers, cfg.Controllers()...)
	return strings.Join(addrs[:min(len(addrs), config.ControllersMax)], ";"), nil
}

// addControllerMembers updates set.Members from the controller. It gives the members the
// controller's ids, and adds the dead replicas, which a name server forgets.
func (c *Client) addControllerMembers(ctx context.Context, set *ReplicaSet) error {
	list := c.controllersOf(ctx, set)
	if list == "" {
		return nil
	}
	controllers, leader, err := c.Controllers(ctx, list)
	set.Controllers = controllers
	if err != nil {
		return err
	}
	groups, err := c.SyncStateSets(ctx, leader, set.Name)
	if err != nil {
		return err
	}
	g, isKnown := groups[set.Name]
	set.Unelected = isKnown && g.MasterEpoch == 0
	var members []ReplicaStatus
	known := map[string]bool{}
	for i, r := range slices.Concat(g.InSyncReplicas, g.NotInSyncReplicas) {
		s := ReplicaStatus{Broker: set.Name, ID: r.BrokerID, Addr: r.BrokerAddress, OutOfSync: i >= len(g.InSyncReplicas)}
		if !r.Alive {
			s.isDead = true
			s.Error = fmt.Sprintf(replicaDown, set.Name, r.BrokerID)
		}
		members = append(members, s)
		known[s.Addr] = true
	}
	others := slices.DeleteFunc(set.Members, func(s ReplicaStatus) bool { return known[s.Addr] })
	set.Members = append(members, others...)
	slices.SortFunc(set.Members, func(a, b ReplicaStatus) int { return cmp.Compare(a.ID, b.ID) })
	return nil
}

func (c *Client) withHAStatus(ctx context.Context, s ReplicaStatus) ReplicaStatus {
	s.End = -1
	if s.Error != "" {
		// Do not ask a replica that the controller takes for dead. Another replica may have its
		// address by now, and would answer in its place.
		return s
	}
	var info wire.HARuntimeInfo
	err := c.Get(ctx, s.Server(), wire.RequestGetBrokerHAStatus, nil, &info)
	if IsUnsupported(err) {
		var stats map[string]string
		if stats, err = c.RuntimeInfo(ctx, s.Server()); err == nil {
			s.RocketMQ4 = true
			s.Master = s.ID == 0
			s.End = int64(FirstNumber(stats["commitLogMaxOffset"]))
			return s
		}
	}
	if err != nil {
		s.Error = err.Error()
		return s
	}
	s.Master = info.Master
	s.End = info.HAClientRuntimeInfo.MaxOffset
	s.Error = info.HAClientRuntimeInfo.Error
	if s.Master {
		s.End = info.MasterCommitLogMaxOffset
		s.InSync = info.InSyncSlaveNums + 1
		s.SlowSlaves = info.SlowSlaves
	}
	return s
}

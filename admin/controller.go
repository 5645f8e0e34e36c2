package admin

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"sync/atomic"

	"peregrine/internal/config"
	"peregrine/wire"
)

// ControllerInfo is what one controller says about itself.
type ControllerInfo struct {
	ID    string `json:"controller"`
	Addr  string `json:"addr"`
	State string `json:"state"`
	Error string `json:"error,omitempty"`
}

// Controllers gets the list of members from the first controller in list that responds, and then
// asks each member for its state. list has addresses separated by semicolons. Controllers fails if
// no member is the leader, but still returns the members if they are known.
func (c *Client) Controllers(ctx context.Context, list string) (members []ControllerInfo, leader Server, err error) {
	var first wire.GetMetaDataResponseHeader
	var servers []Server
	for addr := range strings.SplitSeq(strings.Trim(list, "; "), ";") {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			return nil, leader, Usagef("invalid controller address %q: expected HOST:PORT", addr)
		}
		servers = append(servers, Server{Addr: addr, controller: true})
	}
	defer c.dialAllSoon(servers).Stop()
	for _, server := range servers {
		if first, err = c.controllerMetadata(ctx, server.Addr); err == nil {
			if first.IsLeader {
				// Prefer the address that the user gave. The leader's address in the list of
				// members may not be reachable from this machine.
				leader = server
			}
			break
		}
	}
	if err != nil {
		return nil, leader, err
	}
	members, current := c.askControllers(ctx, first.Peers)
	// The first controller knows no leader, and another controller has a different list of members.
	// The first may have been removed, or be yet to be added, so use the other list.
	if first.ControllerLeaderID == "" && current != first.Peers {
		members, _ = c.askControllers(ctx, current)
	}
	for _, m := range members {
		if m.State == "leader" {
			leader = cmp.Or(leader, Server{Addr: m.Addr, controller: true})
		}
	}
	if leader.Addr == "" {
		err = errors.New("the controllers have no leader, so no master can be elected; " +
			"a majority of them must be running, and at their first start all of them")
	}
	return members, leader, err
}

// SyncStateSets returns what the leading controller knows about the replicas of the given broker
// names. Without names, peregrine's controller returns all broker names, and Apache RocketMQ's
// returns none.
func (c *Client) SyncStateSets(ctx context.Context, leader Server, names ...string) (map[string]wire.ReplicasInfo, error) {
	response, err := c.Call(ctx, leader, wire.RequestControllerGetSyncStateData, nil, wire.EncodeBody(names))
	if err != nil || len(response.Body) == 0 {
		return nil, err
	}
	var groups wire.BrokerReplicasInfo
	err = wire.DecodeBody(response.Body, &groups)
	return groups.ReplicasInfoTable, Malformed(leader, err)
}

func (c *Client) controllerMetadata(ctx context.Context, addr string) (h wire.GetMetaDataResponseHeader, err error) {
	err = c.getHeader(ctx, Server{Addr: addr, controller: true}, wire.RequestControllerGetMetadataInfo, nil, &h)
	return h, err
}

// askControllers asks each controller in list for its state. list has the form of
// wire.GetMetaDataResponseHeader.Peers. current is the list of members according to a controller
// that knows a leader, or list itself if no controller does.
func (c *Client) askControllers(ctx context.Context, list string) (members []ControllerInfo, current string) {
	var latest, behind atomic.Pointer[string]
	behind.Store(new(""))
	latest.Store(&list)
	peers := strings.FieldsFunc(list, func(r rune) bool { return r == ';' })
	members, _ = Each(peers[:min(len(peers), config.ControllersMax)], func(peer string) (ControllerInfo, error) {
		info := ControllerInfo{State: "follower"}
		info.ID, info.Addr, _ = strings.Cut(peer, ":")
		h, err := c.controllerMetadata(ctx, info.Addr)
		switch {
		case err != nil:
			info.State = "down"
			info.Error = err.Error()
		case h.IsLeader:
			info.State = "leader"
			behind.Store(&h.Behind)
		case h.Nonvoter:
			info.State = "nonvoter"
		}
		if err == nil && h.ControllerLeaderID != "" {
			latest.Store(&h.Peers)
		}
		return info, nil
	})
	for i, m := range members {
		if m.State == "follower" && slices.Contains(strings.Split(*behind.Load(), ";"), m.ID) {
			members[i].Error = "it does not store the leader's entries of the Raft log, so it cannot help to replace a master; " +
				"see its log, and check its version, its disk and its link to the leader"
		}
	}
	return members, *latest.Load()
}

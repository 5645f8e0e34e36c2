package admin

import (
	"cmp"
	"context"
	"errors"
	"net"
	"strings"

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

// Controllers learns the group from the first of list that responds, and asks all its members. It
// fails, with the members if they are known, unless one is the leader.
func (c *Client) Controllers(ctx context.Context, list string) (members []ControllerInfo, leader Server, err error) {
	metadata := func(addr string) (h wire.GetMetaDataResponseHeader, err error) {
		b := Server{Addr: addr, controller: true}
		response, err := c.Call(ctx, b, wire.RequestControllerGetMetadataInfo, nil, nil)
		if err != nil {
			return h, err
		}
		return h, Malformed(b, wire.DecodeHeader(response, &h))
	}
	var first wire.GetMetaDataResponseHeader
	for addr := range strings.SplitSeq(strings.Trim(list, "; "), ";") {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			return nil, leader, Usagef("invalid controller address %q: expected HOST:PORT", addr)
		}
		if first, err = metadata(addr); err == nil {
			if first.IsLeader { // perhaps only this address reaches it from here
				leader = Server{Addr: addr, controller: true}
			}
			break
		}
	}
	if err != nil {
		return nil, leader, err
	}
	peers := strings.FieldsFunc(first.Peers, func(r rune) bool { return r == ';' })
	members, _ = Each(peers[:min(len(peers), config.ControllersMax)], func(peer string) (ControllerInfo, error) {
		info := ControllerInfo{State: "follower"}
		info.ID, info.Addr, _ = strings.Cut(peer, ":")
		if h, err := metadata(info.Addr); err != nil {
			info.State = "down"
			info.Error = err.Error()
		} else if h.IsLeader {
			info.State = "leader"
		}
		return info, nil
	})
	for _, m := range members {
		if m.State == "leader" {
			leader = cmp.Or(leader, Server{Addr: m.Addr, controller: true})
		}
	}
	if leader.Addr == "" {
		err = errors.New("the controllers have no leader; a majority of them must be running, and at their first start all")
	}
	return members, leader, err
}

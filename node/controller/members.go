package controller

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"peregrine/internal/config"
)

// The members of a group are those of Raft's configuration. controllerDLegerPeers names them only
// for a new group. Afterwards it supplies addresses, which take precedence over those in the log.

// member is a controller in Raft's configuration.
type member struct {
	ID       string `json:"id"`
	Addr     string `json:"addr,omitempty"` // with which it was added; empty for an initial member
	Nonvoter bool   `json:"nonvoter,omitempty"`
}

// members is sorted by id, and read-only.
type members []member

// origin is what a controller has learned of its Raft group when it joined: the members with which
// the group began, and its members at that time. It never changes.
type origin struct {
	// InitialIDs are the sorted ids of the controllers with which the Raft group began. Together
	// with controllerDLegerGroup, they identify the group.
	InitialIDs []string `json:"initialIds"`
	// Members are the members that the Raft group had when this controller joined, according to the
	// peer with the longest log.
	Members members `json:"members"`
}

// originKey is the origin's key in Raft's stable store.
const originKey = "peregrine.origin"

// newOrigin returns the origin of a group whose members have never changed.
func newOrigin(ids []string) origin {
	o := origin{InitialIDs: ids}
	for _, id := range ids {
		o.Members = append(o.Members, member{ID: id})
	}
	return o
}

func (o origin) hasInitialMembers() bool {
	return slices.Equal(o.Members, newOrigin(o.InitialIDs).Members)
}

// firstEntry returns the configuration with which the group began.
func (o origin) firstEntry() (first raft.Configuration) {
	for _, id := range o.InitialIDs {
		first.Servers = append(first.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)})
	}
	return first
}

func membersOf(configuration raft.Configuration) (all members) {
	for _, server := range configuration.Servers {
		m := member{ID: string(server.ID), Nonvoter: server.Suffrage != raft.Voter}
		if string(server.Address) != m.ID {
			m.Addr = string(server.Address)
		}
		all = append(all, m)
	}
	slices.SortFunc(all, func(a, b member) int { return strings.Compare(a.ID, b.ID) })
	return all
}

func (all members) find(id string) (m member, found bool) {
	if i := slices.IndexFunc(all, func(m member) bool { return m.ID == id }); i >= 0 {
		return all[i], true
	}
	return m, false
}

func (all members) ids() (ids []string) {
	for _, m := range all {
		ids = append(ids, m.ID)
	}
	return ids
}

func (all members) voters() []string {
	return slices.DeleteFunc(slices.Clone(all), func(m member) bool { return m.Nonvoter }).ids()
}

// check returns an error unless a list of members that has come from a peer or a request has a
// legal size, a voter, and valid and distinct ids and addresses.
func (all members) check() error {
	if len(all) > config.ControllersMax || len(all.voters()) == 0 {
		return fmt.Errorf("a Raft group has 1 to %d controllers", config.ControllersMax)
	}
	// taken holds both ids and addresses. They cannot collide, because only an address has a colon.
	taken := map[string]bool{}
	for _, m := range all {
		if err := m.check(); err != nil {
			return err
		}
		if taken[m.ID] || taken[m.Addr] {
			return fmt.Errorf("another controller has the id or the address of %s", m.ID)
		}
		taken[m.ID] = true
		taken[m.Addr] = m.Addr != ""
	}
	return nil
}

// check accepts a member only if its id and address could be written in controllerDLegerPeers.
func (m member) check() error {
	peer := config.ControllerPeer{ID: m.ID, Addr: m.Addr}
	if m.Addr == "" {
		peer.Addr = "localhost:1" // only the id is to be checked
	}
	parsed, _ := (&config.ControllerConfig{ControllerDLegerPeers: peer.ID + "-" + peer.Addr}).ControllerPeers()
	if len(parsed) != 1 || parsed[0] != peer || checkAddress(peer.Addr) != nil {
		return fmt.Errorf("invalid controller %.130q at %.130q: expected an id like n3, and HOST:PORT", m.ID, m.Addr)
	}
	return nil
}

// validateMembers checks an encoded configuration of Raft.
func validateMembers(encoded []byte) (err error) {
	corrupt := errors.New("the list of controllers in the Raft group is corrupt")
	if len(encoded) > helloBytesMax {
		return corrupt
	}
	defer func() {
		if recover() != nil { // how Raft's decoder reports an error
			err = corrupt
		}
	}()
	configuration := raft.DecodeConfiguration(encoded)
	lacksAddress := slices.ContainsFunc(configuration.Servers, func(s raft.Server) bool { return s.Address == "" })
	if lacksAddress || !bytes.Equal(encoded, raft.EncodeConfiguration(configuration)) {
		return corrupt
	}
	return membersOf(configuration).check()
}

// members returns the latest members that this controller knows of. They may be uncommitted.
func (c *Controller) members() members {
	r := c.raft.Load()
	switch {
	case r == nil:
		return newOrigin(c.ids).Members
	case c.isBelowFloor(r):
		// The controller is still copying the log. The members in the part that it has are out of
		// date, and may not even include the present leader.
		return c.origin.Members
	}
	return membersOf(r.GetConfiguration().Configuration())
}

func (c *Controller) isBelowFloor(r *raft.Raft) bool {
	return c.floor.LastIndex > 0 && positionOf(r).compareLogs(c.floor) < 0
}

// initialIDs returns the ids with which the group began. Before this controller has joined, it
// returns the ids in controllerDLegerPeers, with which it would begin a new group.
func (c *Controller) initialIDs() []string {
	if c.raft.Load() == nil {
		return c.ids
	}
	return c.origin.InitialIDs
}

// IsNonvoter reports whether the controller is being added, or knows of its removal. Its group does
// not depend on it then, and it may never hear of a leader.
func (c *Controller) IsNonvoter() bool { return !slices.Contains(c.members().voters(), c.self) }

// listedAddr returns the address that peers has for the id, or "".
func listedAddr(peers []config.ControllerPeer, id string) string {
	if i := slices.IndexFunc(peers, func(p config.ControllerPeer) bool { return p.ID == id }); i >= 0 {
		return peers[i].Addr
	}
	return ""
}

func (c *Controller) addrOf(m member) string {
	return cmp.Or(listedAddr(c.peers, m.ID), m.Addr)
}

// peerAddr returns the address of the controller with the id, or "".
func (c *Controller) peerAddr(id string) string {
	m, _ := c.members().find(id)
	m.ID = id
	return c.addrOf(m)
}

// dirOf returns the directory of the controller with an id.
func dirOf(cfg *config.Config, id string) string {
	return filepath.Join(cfg.ControllerDir(), "raft-"+id)
}

const useApacheKeys = "to change the controllers, replace that list by the controllerDLeger keys of Apache RocketMQ, " +
	"as docs/reference/cluster-changes.md describes"

// CheckOwnID fails if the configured list of hosts gives this machine another controller id than it
// had before, for example because the hosts were reordered. The directory is named after the id, so
// the controller would start with an empty directory, and forget its votes.
func CheckOwnID(cfg *config.Config) error {
	self := cfg.ControllerDLegerSelfId
	logs, _ := filepath.Glob(filepath.Join(dirOf(cfg, "*"), logName))
	if cfg.Hosts == "" || len(logs) == 0 || exists(filepath.Join(dirOf(cfg, self), logName)) {
		return nil
	}
	return fmt.Errorf("%s=%s makes this machine the controller %s, but its stored state is in %s; restore the order of the hosts, or, %s",
		config.HostsKey, cfg.Hosts, self, filepath.Dir(logs[0]), useApacheKeys)
}

// checkMembers compares controllerDLegerPeers with the members in the Raft log. Editing the file
// does not change the members. Without an error or a warning, an operator who has only edited the
// file would count on a majority that does not exist.
func (c *Controller) checkMembers() error {
	all := c.members()
	if hosts := c.options.Config.Hosts; hosts != "" && !slices.Equal(all.ids(), c.ids) {
		return fmt.Errorf("this controller's stored state belongs to the controllers %v, but %s=%s makes them %v; %s",
			all.ids(), config.HostsKey, hosts, c.ids, useApacheKeys)
	}
	for _, m := range all {
		if c.addrOf(m) == "" {
			return fmt.Errorf("this controller's stored state belongs to the controllers %v, but controllerDLegerPeers lacks %s; "+
				`list it until "peregrine controller remove-member" has removed it`, all.ids(), m.ID)
		}
	}
	if !slices.Equal(all.ids(), c.ids) {
		c.logger.Warn("controllerDLegerPeers differs from the members of the group", "listed", c.ids, "members", all.ids(),
			"hint", "correct it, or use peregrine controller add-member")
	}
	return nil
}

// checkVote keeps a controller from voting for itself while it is still copying the log. In an
// early part of the log, it may have been the only voter. With just that part, it would elect
// itself without asking any peer, so the check of the floor in transport.RequestVote would not run.
func (c *Controller) checkVote(candidate string) error {
	if candidate != c.self || c.floor.LastIndex == 0 {
		return nil
	}
	if r := c.raft.Load(); r == nil || c.isBelowFloor(r) {
		return errors.New("this controller has not copied the whole Raft log yet")
	}
	return nil
}

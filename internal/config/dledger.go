package config

import (
	"cmp"
	"slices"
	"strings"
)

// DLedgerMembers returns the number of members if the file is that of a DLedger group with more
// than one, and otherwise 0.
func (c *Config) DLedgerMembers() int {
	members := len(strings.FieldsFunc(c.DLegerPeers, func(r rune) bool { return r == ';' || r == ' ' }))
	if !c.EnableDLegerCommitLog || members < 2 {
		return 0
	}
	return members
}

// checkDLedger turns the keys of a DLedger group into those of a group with embedded controllers.
// It makes the same promise: what is acknowledged is on a majority of the members.
func (l *loader) checkDLedger(c *Config) {
	members := c.DLedgerMembers()
	if members == 0 {
		if c.EnableDLegerCommitLog {
			l.warn(l.setting("enableDLegerCommitLog", c), "DLedger files are served, but new records go to the ordinary commit log")
		}
		return
	}
	peers, err := (&ControllerConfig{ControllerDLegerPeers: c.DLegerPeers}).ControllerPeers()
	switch {
	case err != nil:
		l.failKey("dLegerPeers", c, err.Error())
		return
	case !slices.ContainsFunc(peers, func(p ControllerPeer) bool { return p.ID == c.DLegerSelfId }):
		l.failKey("dLegerSelfId", c, "expected one of the ids in dLegerPeers")
		return
	case l.isSet("enableControllerMode") && !c.EnableControllerMode:
		l.failKey("enableControllerMode", c, "the members in dLegerPeers replicate in controller mode; remove one of the two keys")
		return
	}
	c.EnableControllerMode = true
	if !l.isSet("enableControllerInNamesrv") {
		c.EnableControllerInNamesrv = true
	}
	c.ControllerDLegerPeers = cmp.Or(c.ControllerDLegerPeers, c.DLegerPeers)
	c.ControllerDLegerSelfId = cmp.Or(c.ControllerDLegerSelfId, c.DLegerSelfId)
	c.ControllerDLegerGroup = cmp.Or(c.ControllerDLegerGroup, c.DLegerGroup, "default")
	if !l.isSet("totalReplicas") {
		c.TotalReplicas = members
	}
	if !l.isSet("allAckInSyncStateSet") {
		c.AllAckInSyncStateSet = true
	}
	if !l.isSet("minInSyncReplicas") {
		c.MinInSyncReplicas = members/2 + 1
	}
	l.warn(l.setting("enableDLegerCommitLog", c), "running in controller mode, with a controller on the port in dLegerPeers; "+
		"this cannot be mixed with Apache's DLedger members, so all members must run peregrine")
}

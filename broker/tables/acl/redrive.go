package acl

import (
	"bytes"

	"peregrine/wire"
)

var dlqPrefix = []byte(wire.DLQPrefix)

// isRedriving reports whether a request uses the redrive group for the dead letters of a group that
// the caller administers. All tenants share the redrive group, so a permission on it would be
// either missing or too wide. The topic is authorized as usual, and a policy that denies the
// redrive group still holds.
//
// hot: 0 allocs.
func (c *Call) isRedriving(group, topic []byte) bool {
	if c.rule.redrives == 0 || string(group) != wire.RedriveGroup {
		return false
	}
	owner, isDLQ := bytes.CutPrefix(topic, dlqPrefix)
	source := c.source.Addr()
	return isDLQ && c.user.decide(c.rule.redrives, Group(owner), source) == "" &&
		c.user.decide(c.rule.actions, Group(group), source) == noMatch
}

// isRedrivingHeader is isRedriving for a Remoting header.
//
// hot: 0 allocs.
func (c *Call) isRedrivingHeader(cmd *wire.Command, group []byte) bool {
	if string(group) != wire.RedriveGroup {
		return false
	}
	topic, _ := cmd.GetExt("topic")
	return c.isRedriving(group, topic)
}

package acl

import (
	"net/netip"
	"strconv"

	"peregrine/internal/account"
	"peregrine/wire"
)

// toolsGroup is the group in whose name tools read a topic (MixAll.TOOLS_CONSUMER_GROUP).
const toolsGroup = "TOOLS_CONSUMER"

// isBrowsing reports whether a request reads a topic for display, and so needs no permission on its
// group. A pull must name a group, and the user's own would have its lag and its pending seeks
// disturbed. With Get, the user can already read the same messages one by one. A policy that denies
// the group still holds.
//
// hot: 0 allocs.
func (c *Call) isBrowsing(group, topic []byte) bool {
	if !c.rule.browses || string(group) != toolsGroup {
		return false
	}
	source := c.source.Addr()
	_, ofTopic := c.user.judge(Get, Topic(topic), source)
	return ofTopic == "" && c.user.decide(Sub, Group(group), source) == noMatch
}

// isBrowsingPull is isBrowsing for a Remoting header. A pull that commits an offset changes its
// group, so it is not.
//
// hot: 0 allocs.
func (c *Call) isBrowsingPull(cmd *wire.Command, group []byte) bool {
	if !c.rule.browses || string(group) != toolsGroup {
		return false
	}
	topic, _ := cmd.GetExt("topic")
	text, _ := cmd.GetExt("sysFlag")
	flags, err := strconv.ParseInt(string(text), 10, 32)
	return err == nil && int32(flags)&wire.PullSysFlagCommitOffset == 0 && c.isBrowsing(group, topic)
}

// MayGetGroup reports whether the caller now has Get on a group. It logs nothing.
func (c *Call) MayGetGroup(group []byte) bool {
	return c == nil || c.rule.unchecked || c.may(Get, Group(group))
}

// MayGetCluster reports whether the caller now has Get on the cluster. It logs nothing.
func (c *Call) MayGetCluster() bool {
	return c == nil || c.rule.unchecked || c.may(Get, Resource{kind: kindCluster, name: c.rule.table.cluster})
}

// Caller is Password for a handler that shows only what the caller may see.
func (r *Rule) Caller(name, password string, source netip.AddrPort, established account.ID) (*Call, *wire.Error) {
	c, err := r.begin(source, []byte(name), established, hasPassword(password))
	return &c, err
}

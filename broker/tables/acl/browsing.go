package acl

import (
	"net/netip"

	"peregrine/internal/account"
	"peregrine/wire"
)

// MayGetGroup reports whether the caller now has Get on a group. It logs nothing.
func (c *Call) MayGetGroup(group []byte) bool {
	return c == nil || c.rule.unchecked || c.may(Get, Group(group))
}

// MayGetCluster reports whether the caller now has Get on the cluster. It logs nothing.
func (c *Call) MayGetCluster() bool {
	return c == nil || c.rule.unchecked || c.may(Get, Resource{kind: kindCluster, name: c.rule.table.cluster})
}

// MaySee reports whether the caller may now be told how a group consumes a topic, or about the
// group alone if topic is empty. That takes Get on the cluster, or on both. It logs nothing.
func (c *Call) MaySee(group, topic string) bool {
	topic, _ = wire.PopBaseTopic(group, topic)
	return c.MayGetCluster() || (c.MayGetGroup([]byte(group)) && (topic == "" || c.MayGet([]byte(topic))))
}

// MayRequest reports whether the caller may now send a request with this code about r. It logs
// nothing.
func (c *Call) MayRequest(code wire.RequestCode, r Resource) bool {
	if c == nil {
		return true
	}
	rule := c.rule.table.rules[code]
	return rule.unchecked || c.may(rule.actions, r)
}

// Caller is Password for a handler that shows only what the caller may see.
func (r *Rule) Caller(name, password string, source netip.AddrPort, established account.ID) (*Call, *wire.Error) {
	c, err := r.begin(source, []byte(name), established, hasPassword(password))
	return &c, err
}

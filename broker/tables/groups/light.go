package groups

import (
	"peregrine/internal/message"
	"peregrine/wire"
)

// lightGroup returns the group of a light name, or nil for any other. There can be millions of such
// groups, so one stays in memory only while a request uses it.
func (t *Table) lightGroup(name []byte) *Group {
	if !message.IsLightName(name) {
		return nil
	}
	return t.light.GetOrCreate(name, newLightGroup)
}

// isLight reports whether a group of this name exists without being stored, with default settings
// (LmqSubscriptionGroupManager).
func (t *Table) isLight(name string) bool { return t.light != nil && message.IsLightName(name) }

func newLightGroup(name string) *Group {
	g := &Group{name: name, bytes: []byte(name), light: true}
	g.config.Store(new(wire.NewSubscriptionGroupConfig(name)))
	return g
}

// StatsName returns the name under which the group's traffic is counted. Light groups share one.
//
// hot: 0 allocs.
func (g *Group) StatsName() string {
	if g.light {
		return message.LightPrefix
	}
	return g.name
}

// IsLight reports whether g is a light group, which is not in the table.
func (g *Group) IsLight() bool { return g.light }

// LiteParent returns the topic whose lite topics the group consumes, or "". g may be nil.
func (g *Group) LiteParent() string {
	if g == nil {
		return ""
	}
	return wire.LiteParentOf(g.Config())
}

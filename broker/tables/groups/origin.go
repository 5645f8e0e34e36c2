package groups

import (
	"encoding/json"
	"maps"

	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// originMember is the JSON member that has a group's Origin, in its record and in the file. Apache
// RocketMQ ignores the member.
const originMember = "peregrineOrigin"

// Origin says how a group has come into being on this broker. It is no setting, so requests and the
// catalog do not have it. It is empty for a group that Apache RocketMQ or release 0.6.0 has made.
type Origin struct {
	Created message.Millis `json:"created,omitempty"`
	// Automatic means that a client has created the group, and no administrator has set it since.
	Automatic  bool `json:"automatic,omitempty"`
	Subscribed bool `json:"subscribed,omitempty"` // see NoteSubscription
	// Namespaced says whether the group's first gRPC consumer had a namespace; see AdmitsConsumer.
	Namespaced *bool `json:"namespaced,omitempty"`
}

// Origin returns the group's origin.
//
// hot: 0 allocs.
func (g *Group) Origin() Origin {
	if origin := g.origin.Load(); origin != nil {
		return *origin
	}
	return Origin{}
}

// originIn returns the origin among the unknown members of a stored group. An origin that is absent
// or invalid counts as empty.
func originIn(extra statefile.Extra) *Origin {
	origin := new(Origin)
	_ = json.Unmarshal(extra[originMember], origin)
	return origin
}

// encodeGroup returns a group as it is stored.
func encodeGroup(config *wire.SubscriptionGroupConfig, extra statefile.Extra, owner account.ID, origin Origin) json.RawMessage {
	members := statefile.Extra{}
	maps.Copy(members, extra)
	delete(members, originMember)
	if origin != (Origin{}) {
		members[originMember] = wire.EncodeBody(origin)
	}
	return owners.Encode(config, members, owner)
}

// originAfterUpdate returns the origin of a group that an administrator creates or changes.
func (t *Table) originAfterUpdate(name string) Origin {
	g := t.Find(name)
	if g == nil {
		return Origin{Created: t.now()}
	}
	origin := g.Origin()
	origin.Automatic = false
	return origin
}

// NoteSubscription makes a group orderly if its first subscription includes a FIFO topic, unless an
// administrator has chosen. Order is a setting of the group, so the topic would otherwise be
// consumed out of order. The creation itself cannot decide that, because a simple consumer may
// register its group before it subscribes to anything.
//
// hot: 0 allocs after the first call.
func (t *Table) NoteSubscription(g *Group, isFIFO bool) {
	if !g.awaitsSubscription() {
		return
	}
	t.amend(g, func(origin *Origin) {
		if g.awaitsSubscription() {
			config := *g.Config()
			config.ConsumeMessageOrderly = isFIFO
			g.config.Store(&config)
		}
		origin.Subscribed = true
	})
}

func (g *Group) awaitsSubscription() bool {
	origin := g.Origin()
	return !origin.Subscribed && (origin.Automatic || g.Config().OrderByTopic)
}

// keepOrder copies into new settings what the group's first subscription has decided here. The
// settings may come from a broker at which the group has not subscribed yet.
func (t *Table) keepOrder(config *wire.SubscriptionGroupConfig) {
	if g := t.Find(config.GroupName); g != nil && config.OrderByTopic {
		config.ConsumeMessageOrderly = g.Config().ConsumeMessageOrderly
	}
}

// AdmitsConsumer reports whether a gRPC consumer with or without a namespace may use the group. The
// first consumer decides, since the two kinds would take each other's messages. The topics keep
// different namespaces apart; see topics.Table.CheckNamespace.
//
// hot: 0 allocs after the first call.
func (t *Table) AdmitsConsumer(g *Group, hasNamespace bool) bool {
	if g.Origin().Namespaced == nil {
		t.amend(g, func(origin *Origin) {
			if origin.Namespaced == nil {
				origin.Namespaced = new(hasNamespace)
			}
		})
	}
	namespaced := g.Origin().Namespaced
	return namespaced == nil || *namespaced == hasNamespace
}

// amend changes the origin of a group in the master's table. It may run on an event loop, so the
// change reaches the state log with the next batch. The table's version stays, because only Apache
// RocketMQ's slaves and tools read that version, and they know nothing of origins.
func (t *Table) amend(g *Group, change func(*Origin)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byName[g.name] != g || !t.log.Leads() {
		return
	}
	origin := g.Origin()
	change(&origin)
	g.origin.Store(&origin)
	t.logSoonLocked(g)
}

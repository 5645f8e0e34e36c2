package simulation

import (
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/wire"
)

// Unless cleanFileForciblyEnable is true, retention takes no message from an active group in
// silence. The model lets a log file go as before, since it does not know what else is in the file.
// But it also notes which groups are owed each message. Such a group must get the message although
// its file was allowed to go, unless the message has expired and the broker lists the loss. Until
// then, every audit must find the message at its offset.

// activeHours is how long a group stays active after its last commit.
const activeHours = 7 * 24

// claim is a group's offset in a queue, as far as its clients know of it.
type claim struct {
	group  string
	queue  int
	first  time.Time // the first commit or pop was acknowledged
	since  time.Time // the same, or for a group that pulls, its last commit
	active wall      // the lowest reading of the clock since the last commit or pop
}

// noteClaim enters a commit or a pop that the broker has acknowledged.
func (s *simulation) noteClaim(t *topic, group string, queue int) {
	i := slices.IndexFunc(t.claims, func(c *claim) bool { return c.group == group && c.queue == queue })
	if i < 0 {
		t.claims = append(t.claims, &claim{group: group, queue: queue, first: time.Now(), since: time.Now(), active: s.clock()})
	} else if group == pullGroup {
		// A pop that is not acknowledged moves no offset, so only a commit is sure to count.
		t.claims[i].since = time.Now()
		t.claims[i].active = s.clock()
	}
}

func (t *topic) noteConsumer(group string) {
	if t.consumers == nil {
		t.consumers = map[string]bool{}
	}
	t.consumers[group] = true
}

func (m *sent) isWantedBy(group string) bool {
	return group != pullGroup || m.topic.filter == "" || m.tag == m.topic.filter
}

// joinWithFilter makes the client a member of the group that pulls, since the broker saves only the
// filters of members. The member leaves after its pull.
func (s *simulation) joinWithFilter(t *topic) (leave func()) {
	subscription := wire.SubscriptionData{Topic: t.name, ExpressionType: "TAG", SubString: t.filter, SubVersion: 1}
	member := wire.ConsumerData{GroupName: pullGroup, ConsumeType: wire.ConsumePassively, MessageModel: "CLUSTERING",
		SubscriptionDataSet: []wire.SubscriptionData{subscription}}
	heartbeat := wire.HeartbeatData{ClientID: clientID, ConsumerDataSet: []wire.ConsumerData{member}}
	joined := s.call(wire.RequestHeartBeat, nil, wire.EncodeBody(&heartbeat))
	return func() {
		left := s.call(wire.RequestUnregisterClient, &wire.UnregisterClientRequestHeader{ClientID: clientID, ConsumerGroup: pullGroup}, nil)
		if joined.ok() && left.ok() && !s.isTroubled() && len(t.committed) > 0 && t.filteredAt.IsZero() {
			t.filteredAt = time.Now()
		}
		s.announceProducer() // after a handover, a node repeats only the last heartbeat of a connection
	}
}

// hasSavedFilter reports whether the broker must know the filter of the group that pulls t, even
// after a restart. It looks at the filters every 10 s.
func (o *model) hasSavedFilter(t *topic) bool {
	return t.filter != "" && !t.filteredAt.IsZero() && o.saved.covers(t.filteredAt.Add(10*time.Second))
}

// forgetClaimsOf is for a group that unsubscribes from a topic.
func (o *model) forgetClaimsOf(t *topic, group string) {
	t.claims = slices.DeleteFunc(t.claims, func(c *claim) bool { return c.group == group })
	for _, m := range t.messages {
		delete(m.owedTo, group)
	}
}

// forgetClaims is for the loss of the offsets, after which the broker knows of no group.
func (o *model) forgetClaims() {
	for _, m := range o.messages {
		m.topic.claims = nil
		m.owedTo = nil
	}
}

// forgetUnsavedClaims is for a crash or a failover. That can take a group's first offset in a
// topic, and a group without an offset or a member is owed nothing.
func (o *model) forgetUnsavedClaims() {
	for _, m := range o.messages {
		m.topic.claims = slices.DeleteFunc(m.topic.claims, func(c *claim) bool { return !o.saved.covers(c.first) })
		if !o.hasSavedFilter(m.topic) {
			m.topic.filteredAt = time.Time{}
		}
	}
}

// updateOwed brings m.owedTo up to date, for a span of time during which c has held. It precedes
// age, so m.waived is still as of the start of the span. A message is owed from the instant at
// which it may have entered its queue, even if no reader has seen it there.
func (o *model) updateOwed(m *sent, c conditions) {
	isCovered := c.cfg.CleanFileForciblyEnable != "true" && m.topic.kind != compaction
	isServed := (c.tierOn() || !o.tierUsed) && m.topic.reserve == 0 && m.expired == nil
	for _, claim := range m.topic.claims {
		claim.active = min(claim.active, o.wall)
		d := m.deliveries[claim.group]
		isDone := d != nil && (d.isAcked() || d.waived)
		// In the first days of a run, the first commit alone keeps a group active.
		isSaved := o.saved.covers(claim.since) || o.saved.covers(claim.first) && !o.lowestWall.reached(o.wallMax, activeHours)
		switch {
		case claim.queue != m.queue || !m.isWantedBy(claim.group):
		case !isCovered || !isServed || claim.active.reached(o.wall, activeHours) || isDone:
			delete(m.owedTo, claim.group)
		case !m.waived && isSaved && (d == nil || o.saved.covers(d.changed)):
			if m.owedTo == nil {
				m.owedTo = map[string]bool{}
			}
			m.owedTo[claim.group] = true
		}
	}
}

// mayLosePending reports whether the disk limit may delete a pending message whose log file was
// written at a time or later.
func (o *model) mayLosePending(written wall, c conditions) bool {
	return c.mayLose() && (c.cfg.CleanFileForciblyEnable == "true" || written.reached(o.wall, c.cfg.FileReservedTime))
}

// isKeptFor reports whether retention must have kept m for a group.
func (s *simulation) isKeptFor(m *sent, group string) bool {
	if !m.owedTo[group] {
		return false
	}
	// A disk without any room may not take the list either.
	return !m.hasExpired || !(s.wasExhausted || s.listsLossOf(group))
}

// keptInQueueFor returns a group for which m must still be at its offset, or "". A group that may
// have popped m does not count, because its copy may be in a retry topic.
func (s *simulation) keptInQueueFor(m *sent) (group string) {
	for _, group := range slices.Sorted(maps.Keys(m.owedTo)) {
		d := m.deliveries[group]
		if isUnread := d == nil || group == pullGroup && !d.received; isUnread && s.isKeptFor(m, group) {
			return group
		}
	}
	return ""
}

func (s *simulation) listsLossOf(group string) bool {
	return slices.ContainsFunc(s.nodes(), func(n *node) bool {
		text, _ := sysio.ReadFile(n.disk, path.Join(root, datadir.LossesName)) // the file is usually missing
		for line := range strings.Lines(n.earlierLosses + string(text)) {
			_, groups, _ := strings.Cut(line, "[groups=")
			groups, _, _ = strings.Cut(groups, " ")
			if slices.Contains(strings.Split(groups, ","), group) {
				return true
			}
		}
		return false
	})
}

// lag lets the groups fall behind, and then puts their messages at risk: by a full disk, by a
// weekend, or by an absence after which the groups are no longer active.
func (g *generator) lag() {
	name := g.topic()
	consume := func() {
		g.add("consume topic=%s count=%d", name, 1+g.IntN(5))
		if g.features.has(pops) {
			g.add("pop topic=%s group=%s count=%d for=5s ack=%s", name, g.oneOf("pop fifo"), 1+g.IntN(5), g.maybe(1+g.IntN(2)))
		}
	}
	g.add("send topic=%s repeat=3", name)
	consume()
	g.add("send topic=%s key=filler size=1500 repeat=%d", name, 10+g.IntN(30))
	g.add("wait for=35s")
	g.add("audit")
	if away := g.oneOf("no no 65m 80h 160h 170h"); away != "no" {
		g.add("clock by=%s", away)
	}
	if !g.cluster {
		g.add("disk used=%s", g.oneOf("0 80 87 87 95"))
	}
	g.add("wait for=8s")
	g.meanwhile()
	consume()
	g.add("wait for=%s", g.oneOf("1100ms 8s"))
	if !g.cluster {
		g.add("disk used=0")
	}
	g.add("wait for=1100ms")
}

package lite

import (
	"strings"

	"peregrine/broker/pop"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/internal/nested"
	"peregrine/store/light"
	"peregrine/wire"
)

// Everything in this file requires Service.mu.

// group is a lite group that has members or deliveries.
type group struct {
	s        *Service
	ref      *groups.Group // with parent, detects deletion and re-creation
	parent   *topics.Topic
	members  map[Client]*member
	channels map[string]*channel // by queue
	wildcard *wildcard           // nil unless it gets all channels
	stampMin message.Millis      // earliest pop time that repeats no handle
}

// wildcard is the state of a group with lite.sub.wildcard.
type wildcard struct {
	ready readyList
	payer account.ID
	// missed says that a ready channel may not be in the list, so that another pass over the
	// parent's queues must begin. after is the last queue of the pass in progress, or "".
	missed  bool
	after   string
	listing bool // a search is reading the next page
}

// Client identifies a member. It includes the user, so that no user can change the set of another
// by repeating its client id.
type Client struct {
	Account account.ID
	pop.LiteClient
}

// member is a client in a group.
type member struct {
	Client
	group         *group
	ready         *readyList
	subscriptions map[string]*subscription // by queue
	working       set[*channel]            // at least those with a delivery that counts; see unacked
	displaced     func(name string)        // see Change.Displaced; nil until the first change
	isRestored    bool                     // it is from the log, and has no session yet

	seen               message.Millis // by the steady clock
	accessed, consumed message.Millis
}

// readyList has the channels in which a pop may find something, in the order of their turns.
type readyList struct {
	channels linked.List[*channel]
	waiters  pop.Waiters
}

// subscription puts a channel into a ready list. In a wildcard group it has no member, and lasts
// only while the channel has work. That of a displaced member is not among the channel's.
type subscription struct {
	member    *member
	ready     linked.Element[*channel]
	ofChannel linked.Element[*subscription]
}

// channel is the state of a group for one lite topic.
type channel struct {
	group         *group
	queue         string
	subscriptions linked.List[*subscription]
	batch         *batch // nil if all that was delivered is acknowledged
	reading       bool   // a search is reading it without the lock
	outdated      bool   // and must discard what it reads
}

var errMemory = wire.NewError(wire.ResponseSystemBusy,
	"[OVERLOAD]the consumers of lite topics have used their memory; unsubscribe, acknowledge messages or raise the memory limit")

// checkMemory returns an error unless by may take n more bytes.
func (s *Service) checkMemory(by account.ID, n int64) *wire.Error {
	if s.memory.Fits(by, n) {
		return nil
	}
	return owners.Rejection(by, budget.LiteConsumers, errMemory)
}

func invalid(remark string) *wire.Error { return wire.NewError(wire.ResponseInvalidParameter, remark) }

// resolve finds a lite group and its parent. It needs no lock.
func (s *Service) resolve(groupName, parentName string) (*groups.Group, *topics.Topic, *wire.Error) {
	ref := s.o.Groups.Find(groupName)
	parent := s.o.Topics.Find(parentName)
	switch {
	case parent == nil:
		return nil, nil, topics.NotExist(parentName)
	case !parent.IsLiteParent():
		return nil, nil, invalid("the topic [" + parentName + "] message " + wire.RemarkWrongType)
	case ref.LiteParent() != parentName:
		return nil, nil, invalid("subscription bind topic not match, " + names.Quote(groupName))
	}
	return ref, parent, nil
}

// IsWildcard reports whether a group consumes all lite topics of its parent, without subscribing.
func IsWildcard(ref *groups.Group) bool {
	_, ok := ref.Config().Attributes["lite.sub.wildcard"]
	return ok
}

func (g *group) has(attribute, value string) bool {
	return strings.EqualFold(g.ref.Config().Attributes[attribute], value)
}

// findGroup returns a group, or nil. It drops one that an administrator has deleted or redefined.
func (s *Service) findGroup(name, parent string) *group {
	g := s.parents[parent][name]
	if g == nil {
		return nil
	}
	ref, topic, _ := s.resolve(name, parent)
	if ref != g.ref || topic != g.parent || IsWildcard(ref) != (g.wildcard != nil) {
		g.drop()
		return nil
	}
	return g
}

// join returns a member, adding it and its group if necessary.
func (s *Service) join(groupName, parentName string, c Client) (*member, *wire.Error) {
	g := s.findGroup(groupName, parentName)
	if m := g.find(c); m != nil {
		m.touch()
		return m, nil
	}
	ref, parent, err := s.resolve(groupName, parentName)
	if err != nil {
		return nil, err
	}
	if len(c.ID) > clientIDBytesMax {
		return nil, invalid("the client id is longer than 1024 bytes")
	}
	size := c.bytes()
	if g == nil && IsWildcard(ref) {
		size += wildcardBytes
	}
	if err := s.checkMemory(c.Account, size); err != nil {
		return nil, err
	}
	if g == nil {
		g = s.addGroup(ref, parent, c.Account)
	}
	return g.addMember(c), nil
}

func (c Client) bytes() int64 { return memberBytes + int64(len(c.ID)) }

func (s *Service) addGroup(ref *groups.Group, parent *topics.Topic, by account.ID) *group {
	g := &group{s: s, ref: ref, parent: parent, members: map[Client]*member{}, channels: map[string]*channel{}}
	if IsWildcard(ref) {
		// No arrival will announce the messages that were stored before now, so the group begins
		// with a pass over the parent's queues (missed is true).
		g.wildcard = &wildcard{payer: by, missed: true}
		s.memory.Add(by, wildcardBytes)
	}
	nested.Set(s.parents, parent.Name(), ref.Name(), g)
	return g
}

func (g *group) addMember(c Client) *member {
	s := g.s
	c.ID = strings.Clone(c.ID)
	m := &member{Client: c, group: g, ready: new(readyList), subscriptions: map[string]*subscription{}, working: set[*channel]{}}
	if g.wildcard != nil {
		m.ready = &g.wildcard.ready
	}
	m.touch()
	m.list()
	s.memory.Add(c.Account, c.bytes())
	s.stats.Clients++
	return m
}

// list enters m into its group and its session.
func (m *member) list() {
	s := m.group.s
	m.group.members[m.Client] = m
	nested.Set(s.sessions, m.Session, m, true)
}

func (m *member) unlist() {
	s := m.group.s
	delete(m.group.members, m.Client)
	nested.Delete(s.sessions, m.Session, m)
}

func (m *member) touch() {
	m.seen = message.SteadyNow()
	m.accessed = m.group.s.o.Store.Now()
}

func (m *member) isGone() bool { return m.group.members[m.Client] != m }

// leave removes a member, and makes the messages that were renewed for it visible.
func (m *member) leave() {
	g := m.group
	s := g.s
	m.giveBack(0, pop.Abandoned)
	for queue := range m.subscriptions {
		m.unsubscribe(queue)
	}
	m.subscriptions = nil // a batch may still refer to m
	m.working = nil
	m.displaced = nil
	// The members of a wildcard group share their waiters, which drop closes.
	if g.wildcard == nil {
		m.ready.waiters.Close()
	}
	m.unlist()
	s.memory.Add(m.Account, -m.bytes())
	s.stats.Clients--
}

// drop forgets the group. Its held pops start over.
func (g *group) drop() {
	s := g.s
	for _, m := range g.members {
		m.leave()
	}
	for _, ch := range g.channels {
		ch.reset()
	}
	if g.wildcard != nil {
		g.wildcard.ready.waiters.Close()
		s.memory.Add(g.wildcard.payer, -wildcardBytes)
	}
	nested.Delete(s.parents, g.parent.Name(), g.ref.Name())
}

// channel returns the channel of a queue, adding it if necessary.
func (g *group) channel(queue string) *channel {
	if g.channels[queue] == nil {
		g.channels[queue] = &channel{group: g, queue: queue}
	}
	return g.channels[queue]
}

// attach makes sub one of a channel's subscriptions.
func (g *group) attach(queue string, sub *subscription) {
	ch := g.channel(queue)
	sub.ready.Value = ch
	sub.ofChannel.Value = sub
	ch.subscriptions.PushBack(&sub.ofChannel)
	if sub.member != nil {
		sub.member.note(queue, false)
	}
	ch.settle()
}

// detach undoes attach, if that is in effect.
func (sub *subscription) detach() {
	if !sub.ofChannel.Remove() {
		return
	}
	ch := sub.ready.Value
	if sub.member != nil {
		sub.member.note(ch.queue, true)
	}
	sub.ready.Remove()
	sub.ready.Value = nil
	ch.endRenewal(sub.member)
	ch.forgetIfUnused()
}

// arrived follows any change that may have given the group work in a queue.
func (g *group) arrived(queue string) {
	switch w := g.wildcard; {
	case g.channels[queue] != nil:
		g.channels[queue].settle()
	case w == nil:
	case w.ready.channels.Len() < pageQueues:
		g.attach(queue, new(subscription))
	default:
		// The ready list is full, since a parent can have more ready lite topics than fit into
		// memory. Ask for another pass over the parent's queues, which will find this queue.
		w.missed = true
	}
}

// position returns the first message of r that a group has not acknowledged. It needs no lock.
func (s *Service) position(ref *groups.Group, r light.Range) (offset message.QueueOffset, committed bool) {
	offset, committed = s.o.Offsets.Query(ref.NameBytes(), []byte(r.Name), 0)
	return min(max(offset, r.First), r.End), committed
}

// hasWork reports whether a pop may take messages from the channel now.
func (ch *channel) hasWork() bool {
	s := ch.group.s
	if ch.reading || s.deleting[ch.queue] || ch.batch.blocks() {
		return false
	}
	r := s.o.Light.RangeOf(ch.queue)
	offset, _ := s.position(ch.group.ref, r)
	_, hasCopies := ch.firstCopied()
	return offset < r.End || hasCopies
}

// settle follows each change of a channel. It offers the channel to its subscribers, or frees it.
func (ch *channel) settle() {
	if !ch.hasWork() {
		if !ch.reading && !ch.batch.blocks() {
			// The channel has no work and no invisible message. If it still has a batch, retention
			// has removed that batch's messages, so end it.
			ch.endBatch()
		}
		ch.forgetIfUnused()
		return
	}
	for e := ch.subscriptions.Front(); e != nil; e = e.Next() {
		if sub := e.Value; !sub.ready.InList() {
			list := ch.group.readyListOf(sub)
			list.channels.PushBack(&sub.ready)
			list.waiters.SetReady(true)
		}
	}
	ch.forgetIfUnused()
}

func (g *group) readyListOf(sub *subscription) *readyList {
	if g.wildcard != nil {
		return &g.wildcard.ready
	}
	return sub.member.ready
}

func (ch *channel) forgetIfUnused() {
	g := ch.group
	first := ch.subscriptions.Front()
	isWanted := first != nil && (g.wildcard == nil || first.Value.ready.InList())
	isUnused := !isWanted && !ch.reading && ch.batch == nil
	if isUnused && g.channels[ch.queue] == ch {
		delete(g.channels, ch.queue)
	}
}

// reset forgets the deliveries, also those of a search in progress.
func (ch *channel) reset() {
	ch.outdated = true
	ch.endBatch()
}

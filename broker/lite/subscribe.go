package lite

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"strconv"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Action is the name of a LiteSubscriptionAction.
type Action string

// The actions.
const (
	Add       Action = "PARTIAL_ADD"
	Remove    Action = "PARTIAL_REMOVE"
	Replace   Action = "COMPLETE_ADD" // an SDK sends it every 30 s
	RemoveAll Action = "COMPLETE_REMOVE"
)

// IsValid reports whether a is one of the actions.
func (a Action) IsValid() bool { return a.adds() || a == Remove || a == RemoveAll }

func (a Action) adds() bool { return a == Add || a == Replace }

// Change is a request to change a client's set of lite topics.
type Change struct {
	Client
	Action        Action
	Group, Parent string
	Names         []string
	Start         *Start // only for Add; may be nil
	// Displaced tells the client that another one has taken over an exclusive lite topic. It is
	// kept, and called with a lock held, so it must not block or call the Service.
	Displaced func(name string)
}

// ErrName rejects the name of a lite topic. Compare with ==.
var ErrName = invalid("a lite topic must have 1 to 64 of the characters A-Z a-z 0-9 _ -")

var (
	errWildcard = wire.NewError(wire.ResponseIllegalOperation, "a group with lite.sub.wildcard gets all lite topics; "+
		"do not subscribe to single lite topics")
)

// Quota returns to how many lite topics each client of a group may subscribe.
func Quota(group *wire.SubscriptionGroupConfig) int32 {
	n, err := strconv.ParseInt(group.Attributes["lite.sub.client.quota"], 10, 64)
	if err != nil {
		return quotaDefault
	}
	return int32(min(max(n, 0), math.MaxInt32))
}

func checkQuota(ref *groups.Group, n int) *wire.Error {
	if quota := int(Quota(ref.Config())); n > quota+quotaSlack {
		return wire.NewError(wire.ResponseLiteSubscriptionQuotaExceeded,
			fmt.Sprintf("a client of group %s may subscribe to %d lite topics; raise lite.sub.client.quota", ref.Name(), quota))
	}
	return nil
}

// Check validates a change without making it.
func (s *Service) Check(c *Change) *wire.Error {
	if !c.Action.IsValid() {
		return invalid("the action of a lite subscription is missing or unknown: " + names.Quote(string(c.Action)))
	}
	for _, name := range c.Names {
		if !message.IsLiteTopic(name) {
			return ErrName
		}
	}
	// A client must be able to unsubscribe even after its group was deleted or forbidden to
	// consume.
	if !c.Action.adds() {
		return nil
	}
	ref, _, err := s.resolve(c.Group, c.Parent)
	switch {
	case err != nil:
		return err
	case !ref.Config().ConsumeEnable || s.o.Groups.ReadForbidden(ref.NameBytes(), c.Parent):
		return wire.NewError(wire.ResponseIllegalOperation, "group "+c.Group+" is not allowed to consume")
	case IsWildcard(ref) && c.Action == Add:
		// Replace is accepted and ignored, because an SDK sends it without the application's
		// asking.
		return errWildcard
	}
	return cmp.Or(checkQuota(ref, len(c.Names)), c.Start.check())
}

// Apply makes a change. One that is invalid or exceeds a quota leaves the set as it was. If it
// moves offsets, it waits until a failover would keep that.
func (s *Service) Apply(c *Change) *wire.Error {
	if err := s.Check(c); err != nil {
		return err
	}
	u := update{Change: c, queues: set[string]{}}
	for _, name := range c.Names {
		u.queues[message.LiteQueue(c.Parent, name)] = true
	}
	if err := s.findStarts(&u); err != nil {
		return err
	}
	if err := s.update(&u); err != nil || !u.moved {
		return err
	}
	return s.o.Log.Flush(statelog.Offsets)
}

// update is a Change that is being made.
type update struct {
	*Change
	queues set[string]
	starts map[string]message.QueueOffset // by queue
	moved  bool
}

func (s *Service) update(u *update) *wire.Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !u.Action.adds() {
		if m := s.findGroup(u.Group, u.Parent).find(u.Client); m != nil {
			m.remove(u)
		}
		return nil
	}
	m, err := s.join(u.Group, u.Parent, u.Client)
	if err != nil || m.group.wildcard != nil {
		return err
	}
	if err := m.checkRoom(u); err != nil {
		return err
	}
	// The offsets move first, because that can fail and must then leave the set as it was.
	for queue, offset := range u.starts {
		if err := s.move(u.Account, m.group.ref, queue, offset); err != nil {
			return err
		}
		u.moved = true
	}
	m.displaced = u.Displaced
	if u.Action == Replace {
		m.remove(u)
	}
	for queue := range u.queues {
		m.subscribe(queue, u)
	}
	return nil
}

// checkRoom applies the limits to the set that would result.
func (m *member) checkRoom(u *update) *wire.Error {
	s := m.group.s
	added, attached := 0, 0
	for queue := range u.queues {
		if sub := m.subscriptions[queue]; sub == nil {
			added++
		} else if sub.ofChannel.InList() {
			attached++
		}
	}
	// Ask the quota only if the change adds a subscription. An SDK repeats its whole set
	// periodically, and that writes nothing to the log.
	if attached < len(u.queues) {
		if err := s.o.Writes.AdmitChange(m.Account); err != nil {
			return err
		}
	}
	if u.Action != Add {
		added = len(u.queues) - len(m.subscriptions)
	}
	s.subscriptions.Limit = s.o.Config.Get().MaxLiteSubscriptionCount
	if !s.subscriptions.Fits(m.Account, int64(added)) {
		remark := fmt.Sprintf("too many lite subscriptions; unsubscribe or raise maxLiteSubscriptionCount (%d)", s.subscriptions.Limit)
		if m.Account.IsTenant() {
			remark = m.Account.String() + " has used its share: " + remark
		}
		return wire.NewError(wire.ResponseLiteSubscriptionQuotaExceeded, remark)
	}
	return cmp.Or(checkQuota(m.group.ref, len(m.subscriptions)+added), s.checkMemory(m.Account, int64(added)*m.sizeOfSubscription()))
}

func (m *member) sizeOfSubscription() int64 {
	return int64(subscriptionBytes + len(m.group.parent.Name()) + message.LiteTopicBytesMax)
}

// charge counts n more subscriptions.
func (m *member) charge(n int64) {
	m.group.s.subscriptions.Add(m.Account, n)
	m.group.s.memory.Add(m.Account, n*m.sizeOfSubscription())
}

func (m *member) subscribe(queue string, u *update) {
	g := m.group
	isExclusive := g.has("lite.sub.model", "Exclusive")
	sub := m.subscriptions[queue]
	switch {
	case sub == nil:
		sub = &subscription{member: m}
		m.subscriptions[queue] = sub
		m.charge(1)
	case !sub.ofChannel.InList() && u.Action == Replace && isExclusive:
		// Another client has taken this exclusive lite topic over, and this client has missed the
		// notice. Tell it again. If its periodic full set counted as a new subscription, it would
		// take the lite topic back every 30 s.
		m.tellDisplaced(queue)
		return
	}
	if !sub.ofChannel.InList() {
		g.attach(queue, sub)
	}
	if isExclusive {
		sub.displaceOthers(u)
	}
}

func (sub *subscription) displaceOthers(u *update) {
	ch := sub.ready.Value
	g := ch.group
	for _, other := range ch.subscriptions.Values() {
		if other == sub {
			continue
		}
		other.detach()
		other.member.tellDisplaced(ch.queue)
		g.s.stats.Displaced++
		// A rewind would undo the start that the new subscriber has just asked for.
		if _, hasStart := u.starts[ch.queue]; !hasStart && g.has("lite.sub.reset.offset.exclusive", "true") {
			g.rewind(ch.queue, u)
		}
	}
}

func (m *member) tellDisplaced(queue string) {
	if m.displaced == nil {
		// A member that was restored from the log has no callback yet. It is told when its client
		// next sends its full set.
		return
	}
	_, name := message.SplitLiteQueue(queue)
	m.displaced(name)
}

// remove ends the subscriptions that u takes away.
func (m *member) remove(u *update) {
	if u.Action != Remove {
		// A new map also returns the memory of a set that was once larger.
		kept := map[string]*subscription{}
		for queue, sub := range m.subscriptions {
			if u.Action == Replace && u.queues[queue] {
				kept[queue] = sub
			} else {
				m.unsubscribe(queue)
			}
		}
		m.subscriptions = kept
		return
	}
	for queue := range u.queues {
		sub := m.subscriptions[queue]
		if sub == nil {
			continue
		}
		// Rewind only if this client still has the lite topic. A client that was displaced must not
		// move the offset of the client that has taken over.
		if sub.ofChannel.InList() && m.group.has("lite.sub.reset.offset.unsubscribe", "true") {
			m.group.rewind(queue, u)
		}
		m.unsubscribe(queue)
	}
	// Copy the map if more than half of it has been removed. A Go map does not shrink, although the
	// memory has been returned to the ledger. The copy costs less than the request that causes it.
	if len(m.subscriptions) < len(u.queues) {
		m.subscriptions = maps.Collect(maps.All(m.subscriptions))
	}
}

func (m *member) unsubscribe(queue string) {
	m.subscriptions[queue].detach()
	delete(m.subscriptions, queue)
	m.charge(-1)
}

// rewind makes the group start again at the first message.
func (g *group) rewind(queue string, u *update) {
	// A group without an offset already starts at the first message. Changing an existing offset
	// needs no room in the offset table, so no account is charged.
	if _, ok := g.s.o.Offsets.Query(g.ref.NameBytes(), []byte(queue), 0); ok && g.s.move(account.None, g.ref, queue, 0) == nil {
		u.moved = true
	}
}

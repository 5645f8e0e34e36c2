package lite

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/tables/groups"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

type queueRange = light.Range

// queuesOf yields the lite topics of a parent, without holding a lock. An error ends it.
func (s *Service) queuesOf(parent string) iter.Seq2[queueRange, error] {
	return func(yield func(queueRange, error) bool) {
		for after := ""; ; {
			page, err := s.o.Light.List(message.LiteQueue(parent, ""), after, pageQueues)
			if err != nil {
				yield(queueRange{}, err)
				return
			}
			for _, r := range page {
				if !yield(r, nil) {
					return
				}
				after = r.Name
			}
			if len(page) < pageQueues {
				return
			}
		}
	}
}

// queuesOfGroup is queuesOf for those that a group has consumed or subscribes to.
func (s *Service) queuesOfGroup(ref *groups.Group) iter.Seq2[queueRange, error] {
	parent := ref.LiteParent()
	if IsWildcard(ref) {
		return s.queuesOf(parent)
	}
	list := s.o.Offsets.TopicsOf(ref.Name())
	s.mu.Lock()
	if g := s.findGroup(ref.Name(), parent); g != nil {
		list = slices.AppendSeq(list, maps.Keys(g.channels))
	}
	s.mu.Unlock()
	slices.Sort(list)
	list = slices.Compact(list)
	prefix := message.LiteQueue(parent, "")
	return func(yield func(queueRange, error) bool) {
		for _, queue := range list {
			if strings.HasPrefix(queue, prefix) && !yield(s.o.Light.RangeOf(queue), nil) {
				return
			}
		}
	}
}

// Count returns the number of lite topics in a parent.
func (s *Service) Count(parent string) (n int, _ error) {
	for _, err := range s.queuesOf(parent) {
		if err != nil {
			return 0, err
		}
		n++
	}
	return n, nil
}

// List returns, by name, up to limit lite topics of a parent whose names begin with prefix. The
// names are without that of the parent.
func (s *Service) List(parent, prefix string, limit int) ([]light.Range, error) {
	common := message.LiteQueue(parent, "")
	list, err := s.o.Light.List(common+prefix, "", limit)
	for i := range list {
		list[i].Name = strings.TrimPrefix(list[i].Name, common)
	}
	return list, err
}

// Queue returns the present messages of a lite topic, or nil if it does not exist.
func (s *Service) Queue(parent, name string) *store.Queue {
	if r := s.o.Light.RangeOf(message.LiteQueue(parent, name)); r.End > 0 {
		return s.o.Light.Virtual(r)
	}
	return nil
}

// storeTime returns when a message was stored, or -1.
func (s *Service) storeTime(r queueRange, offset message.QueueOffset) message.Millis {
	if offset < r.First || offset >= r.End {
		return -1
	}
	stored, _ := s.o.Light.Virtual(r).StoreTimeAt(offset)
	return stored
}

// Progress is how far a group has got in one lite topic, or the sum for several.
type Progress struct {
	Name                      string
	Committed, Delivered, End message.QueueOffset
	// Waiting is the first message after Committed that has not been copied out of its log file.
	Waiting    message.QueueOffset
	Unattended bool // the lite topic has a lag, and no member that subscribes to it
}

// Lag returns the number of unacknowledged messages.
func (p Progress) Lag() int64 { return int64(p.End - p.Committed) }

// ProgressIn returns a lite group's progress in one lite topic. End is 0 if that does not exist.
func (s *Service) ProgressIn(ref *groups.Group, name string) Progress {
	return s.progress(ref, s.o.Light.RangeOf(message.LiteQueue(ref.LiteParent(), name)))
}

func (s *Service) progress(ref *groups.Group, r queueRange) Progress {
	parent, name := message.SplitLiteQueue(r.Name)
	offset, _ := s.position(ref, r)
	p := Progress{Name: name, Committed: offset, Delivered: offset, End: r.End, Waiting: offset}
	if offset == r.End {
		return p
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.parents[parent][ref.Name()]
	if g == nil {
		p.Unattended = true
		return p
	}
	ch := g.channels[r.Name]
	p.Unattended = g.wildcard == nil && (ch == nil || ch.subscriptions.Front() == nil)
	if ch != nil && ch.batch.blocks() {
		p.Delivered = min(offset+message.QueueOffset(len(ch.batch.deliveries)), r.End)
		for d := ch.batch.deliveries.find(offset); d != nil && d.copyEnd > 0; d = ch.batch.deliveries.find(p.Waiting) {
			p.Waiting++
		}
	}
	return p
}

// HasMembers reports whether a lite group has a member. Clients behind Apache's proxy send no
// heartbeats to the broker, so only this package knows them.
func (s *Service) HasMembers(group, parent string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.parents[parent][group]
	return g != nil && len(g.members) > 0
}

// OpenBatch describes the first unacknowledged message of a lite topic.
type OpenBatch struct {
	LiteTopic string
	Offset    message.QueueOffset
	Messages  int64 // in the batch
	Attempts  int32
	ClientID  string // of its last receiver, or ""

	popTime message.Millis
}

// OpenBatches returns up to limit batches of a group: the most often repeated, then the oldest.
func (s *Service) OpenBatches(ref *groups.Group, limit int) (list []OpenBatch) {
	s.mu.Lock()
	var channels map[string]*channel
	if g := s.findGroup(ref.Name(), ref.LiteParent()); g != nil {
		channels = g.channels
	}
	for queue, ch := range channels {
		if ch.batch == nil || len(ch.batch.deliveries) == 0 {
			continue
		}
		first := ch.batch.deliveries[0]
		b := OpenBatch{Offset: first.offset, Messages: int64(len(ch.batch.deliveries)), Attempts: first.repeats + 1, popTime: first.popTime}
		_, b.LiteTopic = message.SplitLiteQueue(queue)
		if ch.batch.holder != nil {
			b.ClientID = ch.batch.holder.ID
		}
		list = append(list, b)
	}
	s.mu.Unlock()
	slices.SortFunc(list, func(a, b OpenBatch) int {
		return cmp.Or(cmp.Compare(b.Attempts, a.Attempts), cmp.Compare(a.popTime, b.popTime), strings.Compare(a.LiteTopic, b.LiteTopic))
	})
	return list[:min(len(list), limit)]
}

// Total returns the sum over the lite topics that a group has consumed or subscribes to. It passes
// each to visit, unless that is nil.
func (s *Service) Total(ref *groups.Group, visit func(Progress)) (sum Progress, _ *wire.Error) {
	for r, err := range s.queuesOfGroup(ref) {
		if err != nil {
			return sum, unreadable(err)
		}
		p := s.progress(ref, r)
		sum.Committed += p.Committed
		sum.Delivered += p.Delivered
		sum.End += p.End
		if visit != nil {
			visit(p)
		}
	}
	return sum, nil
}

// StoreTime returns when a message of a lite topic was stored, in ms, or -1. It may wait for the
// disk.
func (s *Service) StoreTime(parent, name string, offset message.QueueOffset) int64 {
	return int64(s.storeTime(s.o.Light.RangeOf(message.LiteQueue(parent, name)), offset))
}

// Subscribers returns up to limit clients that get the messages of a lite topic, sorted.
func (s *Service) Subscribers(parent, name string, limit int) []wire.ClientGroup {
	wanted := &channel{queue: message.LiteQueue(parent, name)}
	list := []wire.ClientGroup{}
	s.mu.Lock()
	for _, g := range s.parents[parent] {
		for _, m := range g.members {
			if len(list) < limit && m.wants(wanted) {
				list = append(list, wire.ClientGroup{ClientID: m.ID, Group: g.ref.Name()})
			}
		}
	}
	s.mu.Unlock()
	slices.SortFunc(list, func(a, b wire.ClientGroup) int {
		return cmp.Or(cmp.Compare(a.Group, b.Group), cmp.Compare(a.ClientID, b.ClientID))
	})
	return list
}

// ClientInfo describes the members with a client id, and lists their first limit lite topics.
func (s *Service) ClientInfo(group, parent, id string, limit int) wire.LiteClientInfo {
	info := wire.LiteClientInfo{ClientID: id, Group: group, ParentTopic: parent, LastAccessTime: -1, LiteTopicCount: -1}
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.findGroup(group, parent)
	if g == nil {
		return info
	}
	list := []string{}
	for _, m := range g.members {
		if m.ID != id {
			continue
		}
		for queue, sub := range m.subscriptions {
			if _, name := message.SplitLiteQueue(queue); sub.ofChannel.InList() {
				list = append(list, name)
			}
		}
		slices.Sort(list)
		info.LiteTopicCount = len(list)
		info.LiteTopicSet = new(list[:min(len(list), limit)])
		info.LastAccessTime = int64(m.accessed)
		info.LastConsumeTime = int64(m.consumed)
	}
	return info
}

// Redispatch looks for the ready channels of a group again.
func (s *Service) Redispatch(ref *groups.Group) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.findGroup(ref.Name(), ref.LiteParent())
	if g == nil {
		return
	}
	for _, ch := range g.channels {
		ch.settle()
	}
	if g.wildcard != nil {
		g.wildcard.missed = true
		g.wildcard.ready.waiters.SetReady(true)
	}
}

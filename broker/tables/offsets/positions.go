package offsets

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"

	"peregrine/broker/filter"
	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/internal/nested"
)

// Positions holds one offset per group, topic and queue, in memory.
type Positions struct {
	file     *statefile.File // nil except in a Table
	unlogged *unlogged       // nil except in a Table

	mu          sync.RWMutex // guards the fields below, not the offsets
	groups      map[string]map[string]*pair
	topics      map[string]*linked.List[*pair] // the same pairs by topic
	memory      *budget.Pool
	lightMemory *budget.Pool // for lite topics, and with light for all pairs with a light name
	light       bool         // enableLmq; constant
}

// isLight reports whether a pair belongs to lightMemory. There can be so many of these that they
// would leave no room for the others.
func (t *Positions) isLight(group, topic string) bool {
	return message.IsLiteQueue(topic) || (t.light && (message.IsLightName(group) || message.IsLightName(topic)))
}

func (t *Positions) memoryOf(group, topic string) *budget.Pool {
	if t.isLight(group, topic) {
		return t.lightMemory
	}
	return t.memory
}

// pair is the offsets of one topic for one group.
type pair struct {
	group, topic string
	mu           sync.Mutex // before unlogged.mu
	listed       bool       // the pair is in the list of unlogged; guarded by mu
	// The pair has a change that must reach the log; see unlogged.pressed. It is guarded by mu.
	pressing bool
	// See activity.go. These are guarded by mu. activeAt is 0 until it is known.
	isUsed, lacksActivityEntry bool
	wasPresent                 bool // see away.go
	activeAt                   message.Millis
	interest                   interest     // see filters.go; changing it requires both locks
	pulled                     pulledFilter // not in a Table; guarded by mu

	rewoundAt message.Millis // see Served; guarded by mu

	ofTopic   linked.Element[*pair] // in Positions.topics; guarded by Positions.mu
	next      *pair                 // in unlogged, which guards it
	offsets   []queueOffset         // sorted by id; adding one also requires Positions.mu
	bytes     int64                 // guarded by Positions.mu
	owner     account.ID            // changing it requires both locks
	committer account.ID            // of the last change, who is charged for its record; guarded by mu
}

// queueOffset is an element of a slice and not of a map, which would take three times the memory
// for the usual four queues.
type queueOffset struct {
	id     message.QueueID
	reader uint32 // see Advance; it takes the padding after id
	offset message.QueueOffset
	start  message.QueueOffset // the first value of offset in this process
	// furthest is the highest offset that Advance has stored.
	furthest message.QueueOffset
	// emptyFrom is the offset from which consecutive pulls have returned no message; see Skipped.
	emptyFrom message.QueueOffset
	// resetClient is the key of reader's client if reader was told of an offset reset, and else 0.
	resetClient uint32
	// endsWithReset means that the last response was that of the reset.
	endsWithReset bool
	// endsWithRewind means that the last response has sent a stale consumer back.
	endsWithRewind bool
	// wasAskedAgain means that the last response has told the consumer to repeat its pull.
	wasAskedAgain bool
}

// search returns the index that a queue has in p.offsets, or would have. The caller holds p.mu.
func (p *pair) search(id message.QueueID) (i int, known bool) {
	return slices.BinarySearchFunc(p.offsets, id, func(q queueOffset, id message.QueueID) int { return cmp.Compare(q.id, id) })
}

// NewPositions returns an empty set that counts in memory. It takes no positions in lite topics.
func NewPositions(memory *budget.Pool) *Positions {
	noRoom := budget.NewLedgers(budget.Memory{}).Open(budget.LightOffsets)
	return &Positions{groups: make(map[string]map[string]*pair), topics: make(map[string]*linked.List[*pair]),
		memory: memory, lightMemory: noRoom}
}

func (t *Positions) find(group, topic []byte) *pair {
	t.mu.RLock()
	p := t.groups[string(group)][string(topic)]
	t.mu.RUnlock()
	return p
}

// Commit stores the offset of a queue for a group. ok is false when a limit was reached and nothing
// was stored.
//
// hot: 0 allocs once the queue is known; one read lock and the pair's lock.
func (t *Positions) Commit(by account.ID, group, topic []byte, id message.QueueID, offset message.QueueOffset) (ok bool) {
	return t.commitUnless(never, by, group, topic, id, offset)
}

// Pull is a pull that has been answered.
type Pull struct {
	From, Next message.QueueOffset
	IsEmpty    bool   // the response has no message
	IsRewind   bool   // the response sends a stale consumer back
	AsksAgain  bool   // the response tells the consumer to repeat its pull
	Reader     uint32 // the lower half of its connection's id
	// ResetClient identifies the client if the response tells of an offset reset, and is else 0.
	ResetClient uint32
	// Filter is that of the pull, or nil if the pull says nothing about what its group wants.
	Filter *filter.Matcher
}

// Advance is Commit for a pull. Start returns where the first pull began, and Reader the reader of
// the last. It is not for a Table.
//
// hot: 0 allocs once the queue is known; one read lock and the pair's lock.
func (t *Positions) Advance(by account.ID, group, topic []byte, id message.QueueID, pull Pull) {
	if known := t.find(group, topic).advance(id, pull); known {
		return
	}
	if ok := t.Commit(by, group, topic, id, min(pull.From, pull.Next)); ok {
		t.find(group, topic).advance(id, pull)
	}
}

// advance reports whether p, which may be nil, has the queue.
//
// hot: 0 allocs.
func (p *pair) advance(id message.QueueID, pull Pull) (known bool) {
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	i, known := p.search(id)
	if known {
		q := &p.offsets[i]
		if pull.ResetClient != 0 || q.reader != pull.Reader {
			q.resetClient = pull.ResetClient
		}
		if !pull.IsEmpty || pull.ResetClient != 0 {
			q.emptyFrom = pull.Next
		} else if pull.From != q.offset {
			q.emptyFrom = pull.From
		}
		q.endsWithReset = pull.ResetClient != 0
		q.endsWithRewind = pull.IsRewind
		if pull.IsRewind && p.rewoundAt == 0 {
			p.rewoundAt = max(message.SteadyNow(), 1)
		}
		q.wasAskedAgain = pull.AsksAgain
		q.offset = pull.Next
		q.furthest = max(q.furthest, pull.Next)
		q.reader = pull.Reader
		p.pulled.note(pull.Filter)
	}
	return known
}

// Skipped returns the offsets [from, to) in which the group's latest pulls have found no message
// that their filter selects.
func (t *Positions) Skipped(group, topic []byte, id message.QueueID) (from, to message.QueueOffset) {
	q, _ := t.entry(group, topic, id)
	return max(q.emptyFrom, q.start), q.offset
}

// Reader returns who has last pulled a queue for a group, and the resetClient of that reader, which
// is 0 unless the reader was told of an offset reset; see Advance.
func (t *Positions) Reader(group, topic []byte, id message.QueueID) (reader, resetClient uint32, ok bool) {
	q, ok := t.entry(group, topic, id)
	return q.reader, q.resetClient, ok
}

// EndsWithReset reports whether no pull of a queue has been answered since a client was told of an
// offset reset. That client may then have ignored the reset.
func (t *Positions) EndsWithReset(group, topic []byte, id message.QueueID) bool {
	q, _ := t.entry(group, topic, id)
	return q.endsWithReset
}

// WasAskedAgain reports whether the last response has told a group to repeat its pull at an offset.
func (t *Positions) WasAskedAgain(group, topic []byte, id message.QueueID, offset message.QueueOffset) bool {
	q, _ := t.entry(group, topic, id)
	return q.wasAskedAgain && q.offset == offset
}

// Served is what a group's pulls of a queue have been given.
type Served struct {
	Furthest message.QueueOffset
	// Reader is that of the last pull. It is 0 after a rewind, because that response may be lost,
	// and the consumer then repeats its stale pull.
	Reader uint32
	// RewoundAt is the steady time of the group's first rewind in the topic, or 0.
	RewoundAt message.Millis
}

// Served returns false if the group has not pulled the queue.
//
// hot: 0 allocs.
func (t *Positions) Served(group, topic []byte, id message.QueueID) (_ Served, ok bool) {
	p := t.find(group, topic)
	if p == nil {
		return Served{}, false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	i, ok := p.search(id)
	if !ok {
		return Served{}, false
	}
	served := Served{p.offsets[i].furthest, p.offsets[i].reader, p.rewoundAt}
	if p.offsets[i].endsWithRewind {
		served.Reader = 0
	}
	return served, true
}

// Start returns the first position that a group has had in a queue since the broker started.
func (t *Positions) Start(group, topic []byte, id message.QueueID) (offset message.QueueOffset, ok bool) {
	q, ok := t.entry(group, topic, id)
	return q.start, ok
}

func (t *Positions) entry(group, topic []byte, id message.QueueID) (_ queueOffset, known bool) {
	p := t.find(group, topic)
	if p == nil {
		return queueOffset{}, false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	i, known := p.search(id)
	if !known {
		return queueOffset{}, false
	}
	return p.offsets[i], true
}

func never() bool { return false }

// commitUnless is Commit, but succeeds without any effect if outdated returns true. That is called
// under mu, so neither a removal nor a reset can come between it and the commit.
//
// hot: 0 allocs once the queue is known; one read lock and the pair's lock.
func (t *Positions) commitUnless(
	outdated func() bool, by account.ID, group, topic []byte, id message.QueueID, offset message.QueueOffset,
) (ok bool) {
	t.mu.RLock()
	done := outdated() || t.update(t.groups[string(group)][string(topic)], by, id, offset)
	t.mu.RUnlock()
	if done {
		return true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return outdated() || t.addLocked(by, string(group), string(topic), id, offset, withinLimit)
}

// update changes an offset of p, which may be nil, and reports whether p has that queue.
//
// hot: 0 allocs.
func (t *Positions) update(p *pair, by account.ID, id message.QueueID, offset message.QueueOffset) (known bool) {
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isUsed = true
	i, known := p.search(id)
	if known && p.offsets[i].offset != offset {
		old := p.offsets[i].offset
		p.offsets[i].offset = offset
		p.committer = by
		t.file.Touch()
		t.unlogged.add(p, offset < old || old < 0)
	}
	return known
}

// Bytes returns the estimated memory of all pairs but the light ones.
func (t *Positions) Bytes() int64 { return t.memory.Used() }

func pairSize(group, topic string) int64 { return int64(pairBytes + 2*(len(group)+len(topic))) }

// addMode says when add stores an offset.
type addMode uint8

const (
	always      addMode = iota
	withinLimit         // unless the table is full
	logged              // like always, for an offset that is from the state log, with its owner
	ifAbsent            // like withinLimit, but an existing offset stays
)

// add is the slow path of Commit, which creates missing entries, unless one of needs is deleted.
func (t *Positions) add(by account.ID, group, topic string, id message.QueueID, offset message.QueueOffset, mode addMode, needs ...Named) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !AnyDeleted(needs...) {
		t.addLocked(by, group, topic, id, offset, mode)
	}
}

func (t *Positions) addLocked(by account.ID, group, topic string, id message.QueueID, offset message.QueueOffset, mode addMode) bool {
	if id < 0 || id > QueueIDMax {
		return false
	}
	p := t.groups[group][topic]
	memory := t.memoryOf(group, topic)
	owner, added := t.resize(by, group, topic, 1)
	if mode == logged {
		owner = by
	}
	if mode != always && mode != logged && !memory.Fits(by, added) {
		return false
	}
	if p == nil {
		p = &pair{group: group, topic: topic, bytes: pairSize(group, topic)}
		memory.Add(p.owner, p.bytes)
		nested.Set(t.groups, group, topic, p)
		if t.topics[topic] == nil {
			t.topics[topic] = new(linked.List[*pair])
		}
		p.ofTopic.Value = p
		t.topics[topic].PushBack(&p.ofTopic)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	i, known := p.search(id)
	if !known || mode == logged {
		t.setOwner(p, owner)
	}
	if !known {
		p.offsets = slices.Insert(p.offsets, i, queueOffset{id: id, start: offset})
		p.bytes += queueBytes
		memory.Add(p.owner, queueBytes)
	} else if mode == ifAbsent || p.offsets[i].offset == offset {
		return true
	}
	p.committer = by
	old := p.offsets[i].offset
	p.offsets[i].offset = offset
	t.file.Touch()
	if mode != logged {
		p.isUsed = true
		t.unlogged.add(p, !known || offset < old)
	}
	return true
}

// Query returns the committed offset of a queue. Negative offsets, which a client may commit, count
// as none.
//
// hot: 0 allocs; one read lock and the pair's lock.
func (t *Positions) Query(group, topic []byte, id message.QueueID) (offset message.QueueOffset, ok bool) {
	q, known := t.entry(group, topic, id)
	return max(q.offset, 0), known && q.offset >= 0
}

// Of returns a copy of a group's offsets for a topic.
func (t *Positions) Of(group, topic string) map[message.QueueID]message.QueueOffset {
	if p := t.find([]byte(group), []byte(topic)); p != nil {
		return p.snapshot()
	}
	return nil
}

func (p *pair) snapshot() map[message.QueueID]message.QueueOffset {
	p.mu.Lock()
	defer p.mu.Unlock()
	byID := make(map[message.QueueID]message.QueueOffset, len(p.offsets))
	for _, q := range p.offsets {
		byID[q.id] = q.offset
	}
	return byID
}

// scan calls visit for each pair under the read lock, which it releases regularly so that event
// loops do not wait. It may miss pairs that are added meanwhile.
func (t *Positions) scan(visit func(Pair)) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	n := 0
	for group, topics := range t.groups {
		for topic, p := range topics {
			visit(Pair{group, topic, p})
			if n++; n%scanStep == 0 {
				t.mu.RUnlock()
				t.mu.RLock()
			}
		}
	}
}

// RemoveTopic deletes the offsets of a topic.
func (t *Positions) RemoveTopic(topic string) {
	for _, p := range t.PairsOf(topic) {
		t.remove(p.Group, p.Topic)
	}
}

func (t *Positions) remove(group, topic string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.removeLocked(group, topic)
}

func (t *Positions) removeLocked(group, topic string) {
	topics := t.groups[group]
	if topics[topic] == nil {
		return
	}
	t.memoryOf(group, topic).Add(topics[topic].owner, -topics[topic].bytes)
	topics[topic].ofTopic.Remove()
	if t.topics[topic].Len() == 0 {
		delete(t.topics, topic)
	}
	nested.Delete(t.groups, group, topic)
	t.file.Touch()
}

// RemoveGroup deletes the offsets of a group.
func (t *Positions) RemoveGroup(group string) {
	for _, topic := range t.TopicsOf(group) {
		t.remove(group, topic)
	}
}

// Groups returns the groups that have offsets, sorted.
func (t *Positions) Groups() []string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Sorted(maps.Keys(t.groups))
}

// GroupsOf returns the sorted groups that have offsets for a topic.
func (t *Positions) GroupsOf(topic string) []string {
	var names []string
	for _, p := range t.PairsOf(topic) {
		names = append(names, p.Group)
	}
	slices.Sort(names)
	return names
}

// Furthest returns the highest offset that any group has in each queue of the topics with a prefix.
func (t *Positions) Furthest(prefix string) map[string]map[message.QueueID]message.QueueOffset {
	byTopic := map[string]map[message.QueueID]message.QueueOffset{}
	for _, p := range t.filter(func(p Pair) bool { return strings.HasPrefix(p.Topic, prefix) && p.Group != MarksGroup }) {
		p.Each(func(id message.QueueID, offset message.QueueOffset) {
			nested.Set(byTopic, p.Topic, id, max(offset, byTopic[p.Topic][id]))
		})
	}
	return byTopic
}

// PairsOf returns the pairs of a topic, in no particular order.
func (t *Positions) PairsOf(topic string) (pairs []Pair) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if list := t.topics[topic]; list != nil {
		for _, p := range list.Values() {
			pairs = append(pairs, Pair{p.group, topic, p})
		}
	}
	return pairs
}

func (t *Positions) filter(keep func(Pair) bool) (pairs []Pair) {
	t.scan(func(p Pair) {
		if keep(p) {
			pairs = append(pairs, p)
		}
	})
	return pairs
}

// Pair is a group and a topic for which it has offsets.
type Pair struct {
	Group, Topic string
	offsets      *pair
}

// Each calls yield with the committed offset of each queue that has one.
func (p Pair) Each(yield func(id message.QueueID, offset message.QueueOffset)) {
	p.offsets.mu.Lock()
	offsets := slices.Clone(p.offsets.offsets)
	p.offsets.mu.Unlock()
	for _, q := range offsets {
		if q.offset >= 0 {
			yield(q.id, q.offset)
		}
	}
}

// Sum returns the sum of all committed offsets.
func (t *Positions) Sum() (sum int64) {
	t.scan(func(p Pair) {
		p.Each(func(_ message.QueueID, offset message.QueueOffset) { sum += int64(offset) })
	})
	return sum
}

// Pairs returns the pairs, sorted by group and topic, and their number. Above limit it leaves out
// some of the largest accounts or, if that is not enough, all. It ignores lite topics.
func (t *Positions) Pairs(limit int) (pairs []Pair, total int) {
	counts := map[account.ID]int{}
	pairs = t.filter(func(p Pair) bool {
		if message.IsLiteQueue(p.Topic) {
			return false
		}
		total++
		counts[p.offsets.owner]++
		// Keep up to limit+1 pairs of each account, so that an excess can be seen below. The 1 is
		// subtracted on the left, because limit may be the largest int.
		return counts[p.offsets.owner]-1 <= limit
	})
	pairs = owners.Trim(pairs, int64(limit), func(p Pair) (account.ID, int64) { return p.Owner(), 1 })
	if len(pairs) > limit {
		return nil, total
	}
	slices.SortFunc(pairs, comparePairs)
	return pairs, total
}

// LitePairs returns the pairs whose topic is the queue of a lite topic, in no particular order.
func (t *Positions) LitePairs() []Pair {
	return t.filter(func(p Pair) bool { return message.IsLiteQueue(p.Topic) })
}

func comparePairs(a, b Pair) int {
	return cmp.Or(strings.Compare(a.Group, b.Group), strings.Compare(a.Topic, b.Topic))
}

// TopicsOf returns the sorted topics for which a group has offsets.
func (t *Positions) TopicsOf(group string) []string {
	t.mu.RLock()
	names := slices.Collect(maps.Keys(t.groups[group]))
	t.mu.RUnlock()
	slices.Sort(names)
	return names
}

// Package stats counts traffic by topic and group, and derives sums over the last minute, hour and
// day from periodic samples (BrokerStatsManager and StatsItem in Apache RocketMQ 5.5.0).
//
// All methods are safe for concurrent use, and Add may run on event loops. The table's lock is a
// leaf.
package stats

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/nested"
)

// Kind is one family of items; its key is a topic, or topic@group.
type Kind uint8

// The kinds available through VIEW_BROKER_STATS_DATA (Stats in Apache RocketMQ).
const (
	TopicPutNums   Kind = iota // messages stored, by topic
	TopicPutSize               // bytes of their records
	GroupGetNums               // messages delivered, by topic@group
	GroupGetSize               // bytes of their records
	SendBackNums               // messages that a group sent back, by topic@group
	BrokerPutNums              // messages stored, by cluster
	BrokerGetNums              // messages delivered, by cluster
	UserPutNums                // BrokerPutNums without system topics
	UserGetNums                // BrokerGetNums without system topics
	DeadLetterNums             // messages moved to the dead letter queue, by topic@group
	kinds
)

var names = [kinds]string{"TOPIC_PUT_NUMS", "TOPIC_PUT_SIZE", "GROUP_GET_NUMS", "GROUP_GET_SIZE", "SNDBCK_PUT_NUMS",
	"BROKER_PUT_NUMS", "BROKER_GET_NUMS",
	"BROKER_PUT_NUMS_WITHOUT_SYSTEM_TOPIC", "BROKER_GET_NUMS_WITHOUT_SYSTEM_TOPIC", "DLQ_PUT_NUMS"}

// String returns Apache RocketMQ's name for the kind.
func (k Kind) String() string { return names[k] }

// KindOf finds a kind by its name.
func KindOf(name string) (Kind, bool) {
	for k, n := range names {
		if n == name {
			return Kind(k), true
		}
	}
	return 0, false
}

// Item is one counter with its samples. The zero value is ready to use.
type Item struct {
	value, times atomic.Int64
	removed      atomic.Bool // from its table
	owner        account.ID

	mu                sync.Mutex // guards the samples; leaf
	minute, hour, day window
}

// Add adds value. Data.Average divides by the number of calls.
//
// hot: 0 allocs, two atomic additions.
func (i *Item) Add(value int64) {
	i.value.Add(value)
	i.times.Add(1)
}

// Value is the sum since the start.
func (i *Item) Value() int64 { return i.value.Load() }

// window holds the latest samples at one interval, oldest first.
type window struct {
	samples []sample
}

type sample struct {
	at           message.Millis
	value, times int64
}

// Sampling interval and sample count of the minute, hour and day windows.
const (
	MinuteEvery message.Millis = 10_000
	HourEvery   message.Millis = 600_000
	DayEvery    message.Millis = 3_600_000

	minuteSamples = 7
	hourSamples   = 7
	daySamples    = 25
)

func (w *window) take(s sample, every message.Millis, keep int) {
	if len(w.samples) == 0 {
		w.samples = append(w.samples, sample{at: s.at - every}) // the counter started at zero
	}
	w.samples = append(w.samples, s)
	if len(w.samples) > keep {
		w.samples = append(w.samples[:0], w.samples[1:]...)
	}
}

// Data summarizes a window.
type Data struct {
	Average float64 `json:"avgpt"` // per call of Add
	Sum     int64   `json:"sum"`
	TPS     float64 `json:"tps"` // per second
}

func (w *window) data() (d Data) {
	if len(w.samples) == 0 {
		return d
	}
	first, last := w.samples[0], w.samples[len(w.samples)-1]
	d.Sum = last.value - first.value
	if ms := last.at - first.at; ms > 0 {
		d.TPS = float64(d.Sum) * 1000 / float64(ms)
	}
	if times := last.times - first.times; times > 0 {
		d.Average = float64(d.Sum) / float64(times)
	}
	return d
}

// Minute, Hour and Day are the sums of the last windows.
func (i *Item) Minute() Data { return i.read(&i.minute) }
func (i *Item) Hour() Data   { return i.read(&i.hour) }
func (i *Item) Day() Data    { return i.read(&i.day) }

func (i *Item) read(w *window) Data {
	i.mu.Lock()
	defer i.mu.Unlock()
	return w.data()
}

func (i *Item) sample(now message.Millis, minute, hour, day bool) {
	s := sample{now, i.value.Load(), i.times.Load()}
	i.mu.Lock()
	defer i.mu.Unlock()
	if minute {
		i.minute.take(s, MinuteEvery, minuteSamples)
	}
	if hour {
		i.hour.take(s, HourEvery, hourSamples)
	}
	if day {
		i.day.take(s, DayEvery, daySamples)
	}
}

// Table holds the items of a broker.
type Table struct {
	Calls Calls

	ownerOf func(key string) account.ID // see Share

	mu       sync.RWMutex // guards the fields below, but not the items' contents
	items    [kinds]map[string]*Item
	byName   map[string]map[itemID]bool // see itemID.names
	count    int
	memory   *budget.Pool
	rejected uint64
	last     [3]message.Millis // time of the last sample of each window
}

// itemID names an item.
type itemID struct {
	kind Kind
	key  string
}

// names returns the keys of Table.byName under which an item is listed: its topic, and its group
// with the @ before it. That index lets a deletion find its items without visiting all others.
func (id itemID) names() []string {
	topic, _, hasGroup := strings.Cut(id.key, "@")
	if !hasGroup {
		return []string{topic}
	}
	return []string{topic, id.key[strings.LastIndexByte(id.key, '@'):]}
}

// New returns an empty table whose windows start at now. ledgers may be nil.
func New(now message.Millis, ledgers *budget.Ledgers) *Table {
	t := &Table{last: [3]message.Millis{now, now, now}, memory: ledgers.Open(budget.Statistics)}
	t.byName = map[string]map[itemID]bool{}
	for k := range t.items {
		t.items[k] = make(map[string]*Item)
	}
	return t
}

// Share makes each new item count for the account of its key. Call it before the table is shared.
func (t *Table) Share(ownerOf func(key string) account.ID) { t.ownerOf = ownerOf }

// Item returns the item for a key, creating it if needed. It returns nil if the table is full.
//
// hot: 0 allocs once the item is there, one read lock.
func (t *Table) Item(k Kind, key []byte) *Item {
	t.mu.RLock()
	i := t.items[k][string(key)]
	t.mu.RUnlock()
	if i == nil {
		i = t.add(k, string(key))
	}
	return i
}

func (t *Table) add(k Kind, key string) *Item {
	var owner account.ID
	if t.ownerOf != nil {
		owner = t.ownerOf(key)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.items[k][key]
	if i == nil {
		if !t.memory.Take(owner, sizeOf(key)) {
			t.rejected++
			return nil
		}
		i = &Item{owner: owner}
		t.items[k][key] = i
		t.count++
		id := itemID{k, key}
		for _, name := range id.names() {
			nested.Set(t.byName, name, id, true)
		}
	}
	return i
}

// Add counts value for a key; a key over the limit is not counted.
//
// hot: 0 allocs once the item is there.
func (t *Table) Add(k Kind, key []byte, value int64) {
	if i := t.Item(k, key); i != nil {
		i.Add(value)
	}
}

// Cached remembers the result of a lookup. The zero value is ready to use.
type Cached struct{ item atomic.Pointer[Item] }

// AddCached is Add without the lookup. c must always be used with the same kind and key.
//
// hot: 0 allocs once the item is there, no locks.
func (t *Table) AddCached(c *Cached, k Kind, key []byte, value int64) {
	i := c.item.Load()
	if i == nil || i.removed.Load() {
		if i = t.Item(k, key); i == nil {
			return
		}
		c.item.Store(i)
	}
	i.Add(value)
}

// Find returns the item for a key, or nil.
func (t *Table) Find(k Kind, key string) *Item {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.items[k][key]
}

// Bytes returns the estimated memory of all items.
func (t *Table) Bytes() int64 { return t.memory.Used() }

func sizeOf(key string) int64 { return int64(itemBytes + len(key)) }

// scan calls visit for each item under the read lock, which it releases regularly so that event
// loops do not wait.
func (t *Table) scan(visit func(k Kind, key string, i *Item)) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	n := 0
	for k, items := range t.items {
		for key, i := range items {
			visit(Kind(k), key, i)
			if n++; n%scanStep == 0 {
				t.mu.RUnlock()
				t.mu.RLock()
			}
		}
	}
}

// Each calls visit for each item. visit must not block or call the table.
func (t *Table) Each(visit func(k Kind, key string, value int64)) {
	t.scan(func(k Kind, key string, i *Item) { visit(k, key, i.Value()) })
}

// Remove deletes the matching items.
func (t *Table) Remove(matches func(k Kind, key string) bool) {
	var found []itemID
	t.scan(func(k Kind, key string, _ *Item) {
		if matches(k, key) {
			found = append(found, itemID{k, key})
		}
	})
	t.remove(found)
}

// RemoveTopic deletes the items of a topic, including those of its groups.
func (t *Table) RemoveTopic(name string) { t.remove(t.listedUnder(name)) }

// RemoveGroup deletes the items of a group.
func (t *Table) RemoveGroup(name string) { t.remove(t.listedUnder("@" + name)) }

func (t *Table) listedUnder(name string) []itemID {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Collect(maps.Keys(t.byName[name]))
}

// remove takes the lock for one item at a time, so that event loops do not wait.
func (t *Table) remove(list []itemID) {
	for _, id := range list {
		t.mu.Lock()
		if i := t.items[id.kind][id.key]; i != nil {
			i.removed.Store(true)
			delete(t.items[id.kind], id.key)
			for _, name := range id.names() {
				nested.Delete(t.byName, name, id)
			}
			t.count--
			t.memory.Add(i.owner, -sizeOf(id.key))
		}
		t.mu.Unlock()
	}
}

// Sample takes the samples that are due. Call it at least every MinuteEvery; a late call takes one
// sample, not several.
func (t *Table) Sample(now message.Millis) {
	var due [3]bool
	t.mu.Lock()
	for w, every := range [3]message.Millis{MinuteEvery, HourEvery, DayEvery} {
		due[w] = now-t.last[w] >= every
		if due[w] {
			t.last[w] = now
		}
	}
	t.mu.Unlock()
	if due[0] || due[1] || due[2] {
		t.scan(func(_ Kind, _ string, i *Item) { i.sample(now, due[0], due[1], due[2]) })
	}
}

// Counts returns the number of items and of creations rejected by a full table.
func (t *Table) Counts() (items int, rejected uint64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.count, t.rejected
}

package clients

import (
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"peregrine/internal/message"
	"peregrine/wire"
)

// fakePeers records the events sent to each connection.
type fakePeers struct {
	mu       sync.Mutex
	notified map[ConnID][]string // groups of NOTIFY_CONSUMER_IDS_CHANGED
	closed   []ConnID
}

// fakePeer is one connection of a fakePeers.
type fakePeer struct {
	*fakePeers
	conn ConnID
}

func (p fakePeer) ConsumersChanged(group string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.notified == nil {
		p.notified = make(map[ConnID][]string)
	}
	p.notified[p.conn] = append(p.notified[p.conn], group)
}

func (p fakePeer) CheckTransaction(*wire.CheckTransactionStateRequestHeader, []byte) bool {
	return false
}

func (p fakePeer) Close(string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = append(p.closed, p.conn)
}

// take returns the sorted connections notified about a group since the last call.
func (p *fakePeers) take(t *testing.T, group string) []uint32 {
	t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	var slots []uint32
	for conn, groups := range p.notified {
		for _, g := range groups {
			if g == group {
				slots = append(slots, uint32(conn))
			}
		}
		p.notified[conn] = slices.DeleteFunc(groups, func(g string) bool { return g == group })
	}
	slices.Sort(slots)
	return slots
}

func registry() *Registry {
	return NewRegistry(Options{Logger: slog.New(slog.DiscardHandler),
		Notify: func(g string) bool { return !strings.HasPrefix(g, "quiet") }, RealTime: true})
}

func (p *fakePeers) client(slot uint32, id string, seen message.Millis) Client {
	return Client{Conn: ConnID(slot), Peer: fakePeer{p, ConnID(slot)}, Remote: netip.MustParseAddrPort("10.0.0.1:1000"),
		ID: id, Version: 513, LastSeen: seen}
}

func subscription(topic, expression string, version int64) wire.SubscriptionData {
	data, err := wire.BuildSubscription(topic, expression, "")
	if err != nil {
		panic(err)
	}
	data.SubVersion = version
	return data
}

func consumer(group string, subscriptions ...wire.SubscriptionData) wire.ConsumerData {
	return wire.ConsumerData{GroupName: group, ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
		ConsumeFromWhere: wire.ConsumeFromLastOffset, SubscriptionDataSet: subscriptions}
}

func beat(c Client, consumers ...wire.ConsumerData) *Heartbeat {
	return &Heartbeat{Client: c, Consumers: consumers}
}

// The cases in which Apache RocketMQ 5.5.0 was observed to send NOTIFY_CONSUMER_IDS_CHANGED.
func TestMembersAreNotifiedOfChanges(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	check := func(what string, want ...uint32) {
		t.Helper()
		if got := p.take(t, "g"); !slices.Equal(got, want) {
			t.Errorf("%s: notified %v, want %v", what, got, want)
		}
	}
	r.Heartbeat(beat(p.client(1, "a", 1), consumer("g", subscription("T", "*", 1))))
	check("first member", 1)
	r.Heartbeat(beat(p.client(1, "a", 2), consumer("g", subscription("T", "*", 1))))
	check("the same again")
	r.Heartbeat(beat(p.client(1, "a", 3), consumer("g", subscription("T", "A", 2))))
	check("a newer expression")
	if s := r.LookupGroup([]byte("g")).Subscription([]byte("T")); s.SubString != "A" || s.Match(66) || !s.Match(65) {
		t.Errorf("the newer expression was ignored: %+v", s)
	}
	r.Heartbeat(beat(p.client(1, "a", 4), consumer("g", subscription("T", "B", 1))))
	if s := r.LookupGroup([]byte("g")).Subscription([]byte("T")); s.SubString != "B" {
		t.Errorf("the expression was ignored after the clock stepped back: %+v", s)
	}
	check("an older expression")
	r.Heartbeat(beat(p.client(2, "a", 5), consumer("g", subscription("T", "A", 2))))
	check("a second connection of the same client id", 1, 2)
	r.Heartbeat(beat(p.client(1, "a", 6), consumer("g", subscription("T", "A", 2), subscription("U", "*", 1))))
	check("a new topic", 1, 2)
	r.Heartbeat(beat(p.client(1, "a", 7), consumer("g", subscription("T", "A", 2))))
	check("a topic less", 1, 2)
	if r.LookupGroup([]byte("g")).Subscription([]byte("U")) != nil {
		t.Error("U is still subscribed")
	}
	r.Unregister(p.client(2, "a", 0).Conn, "", "g")
	check("one unregisters", 1)
	r.Heartbeat(beat(p.client(3, "b", 8), consumer("g", subscription("T", "A", 2))))
	check("another joins", 1, 3)
	r.ConnClosed(p.client(1, "a", 0).Conn)
	check("a connection ends", 3)
	r.ConnClosed(p.client(3, "b", 0).Conn)
	check("the last one goes")
	if r.LookupGroup([]byte("g")) != nil || len(r.ConsumerIDs("g")) != 0 || r.memory.Used() != 0 {
		t.Errorf("something is left: %d bytes", r.memory.Used())
	}
}

func TestSomeGroupsAreNotNotified(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	broadcast := consumer("g", subscription("T", "*", 1))
	broadcast.MessageModel = "BroadCasting" // the Go client's spelling
	r.Heartbeat(beat(p.client(1, "a", 1), broadcast, consumer("quiet", subscription("T", "*", 1))))
	if len(p.take(t, "g"))+len(p.take(t, "quiet")) != 0 {
		t.Error("the members were notified")
	}
	if !r.LookupGroup([]byte("g")).Broadcasting() || r.LookupGroup([]byte("quiet")).Broadcasting() {
		t.Error("the model is not understood")
	}
}

func TestWithoutRealTimeScanNotifies(t *testing.T) {
	p := &fakePeers{}
	r := NewRegistry(Options{Logger: slog.New(slog.DiscardHandler), Notify: func(string) bool { return true }})
	r.Heartbeat(beat(p.client(1, "a", 1), consumer("g", subscription("T", "*", 1))))
	r.Heartbeat(beat(p.client(2, "b", 1), consumer("g", subscription("T", "*", 1))))
	if got := p.take(t, "g"); len(got) != 0 {
		t.Errorf("%v were notified at once", got)
	}
	r.Scan(2)
	if got := p.take(t, "g"); !slices.Equal(got, []uint32{1, 2}) {
		t.Errorf("%v were notified by the scan", got)
	}
}

// The results match Apache RocketMQ 5.5.0 except for the last two, where it returns false and
// leaves the group without a subscription.
func TestHeartbeatV2(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	one := consumer("GV2", subscription("T", "*", 1))
	short := consumer("GV2")
	cases := []struct {
		what string
		beat Heartbeat
		want bool
	}{
		{"V1", Heartbeat{Consumers: []wire.ConsumerData{consumer("G1")}}, true},
		{"V1 ignores withoutSub", Heartbeat{Consumers: []wire.ConsumerData{consumer("G1")}, WithoutSub: true}, true},
		{"unknown group", Heartbeat{Consumers: []wire.ConsumerData{one}, Fingerprint: 77}, false},
		{"same fingerprint", Heartbeat{Consumers: []wire.ConsumerData{short}, Fingerprint: 77, WithoutSub: true}, false},
		{"other fingerprint", Heartbeat{Consumers: []wire.ConsumerData{short}, Fingerprint: 78, WithoutSub: true}, true},
		{"producers only", Heartbeat{Producers: []string{"p"}, Fingerprint: 78}, false},
		{"one of two changed", Heartbeat{Consumers: []wire.ConsumerData{one, consumer("GV9", subscription("T", "*", 1))},
			Fingerprint: 79}, true},
		{"no subscription known", Heartbeat{Consumers: []wire.ConsumerData{consumer("GV3")}, Fingerprint: 78, WithoutSub: true}, true},
		{"still none", Heartbeat{Consumers: []wire.ConsumerData{consumer("GV3")}, Fingerprint: 78, WithoutSub: true}, true},
	}
	for _, c := range cases {
		c.beat.Client = p.client(1, "a", 1)
		if got := r.Heartbeat(&c.beat); got != c.want {
			t.Errorf("%s: %v", c.what, got)
		}
	}
	if s := r.LookupGroup([]byte("GV2")).Subscription([]byte("T")); s == nil {
		t.Error("a heartbeat without subscriptions removed them")
	}
}

func TestExpiryNotifiesNoMembers(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	r.Heartbeat(&Heartbeat{Client: p.client(1, "a", 1000), Consumers: []wire.ConsumerData{consumer("g")}, Producers: []string{"p"}})
	r.Heartbeat(&Heartbeat{Client: p.client(2, "b", 50_000), Consumers: []wire.ConsumerData{consumer("g")}, Producers: []string{"p"}})
	p.take(t, "g")
	r.Scan(121_000)
	if got := r.ConsumerIDs("g"); !slices.Equal(got, []string{"a", "b"}) {
		t.Errorf("after exactly 120 s: %v", got)
	}
	r.Scan(121_001)
	if got := r.ConsumerIDs("g"); !slices.Equal(got, []string{"b"}) {
		t.Errorf("after 120 s: %v", got)
	}
	if producers, _ := r.Producers("p"); len(producers) != 1 || producers[0].ID != "b" {
		t.Errorf("producers: %v", producers)
	}
	if len(p.closed) != 1 || p.closed[0] != 1 || len(p.take(t, "g")) != 0 {
		t.Errorf("closed %v", p.closed)
	}
	r.ConnClosed(p.client(1, "a", 0).Conn) // follows from Peer.Close
	if len(p.take(t, "g")) != 0 {
		t.Error("closing an expired connection caused a notification")
	}
}

func TestLastHeartbeatWins(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	r.Heartbeat(beat(p.client(1, "a", 1), consumer("g", subscription("T", "*", 1))))
	other := consumer("g", subscription("T", "*", 1))
	other.ConsumeType, other.ConsumeFromWhere = wire.ConsumeActively, wire.ConsumeFromFirstOffset
	r.Heartbeat(beat(p.client(2, "b", 2), other))
	want := GroupSettings{ConsumeType: wire.ConsumeActively, MessageModel: wire.ModelClustering,
		ConsumeFromWhere: wire.ConsumeFromFirstOffset}
	if got := r.LookupGroup([]byte("g")).Settings(); got != want {
		t.Errorf("%+v", got)
	}
}

func TestDifferentSubscriptionsAreNoticed(t *testing.T) {
	var log strings.Builder
	p := &fakePeers{}
	r := NewRegistry(Options{Logger: slog.New(slog.NewTextHandler(&log, nil)), Notify: func(string) bool { return true }, RealTime: true})
	for i := range message.Millis(100) {
		r.Heartbeat(beat(p.client(1, "member-1", i), consumer("g", subscription("T", "tag1", 1))))
		r.Heartbeat(beat(p.client(2, "member-2", i), consumer("g", subscription("T", "tag2", 2))))
	}
	if got := r.Conflicting(); !slices.Equal(got, []Conflict{{"g", 2}}) {
		t.Errorf("conflicts: %v", got)
	}
	if n := strings.Count(log.String(), "subscribe differently"); n != 1 {
		t.Errorf("%d warnings in 100 ms", n)
	}
	for _, part := range []string{"group=g", "member-1", "member-2", "T:tag1", "T:tag2"} {
		if !strings.Contains(log.String(), part) {
			t.Errorf("the warning does not name %s: %s", part, log.String())
		}
	}
	r.Heartbeat(beat(p.client(2, "member-2", 200), consumer("g", subscription("T", "tag1", 3))))
	if got := r.Conflicting(); len(got) != 0 {
		t.Errorf("still conflicts: %v", got)
	}
}

func TestHostileHeartbeatsAreBounded(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	b := &Heartbeat{Client: p.client(1, strings.Repeat("x", 1<<20), 1)}
	for i := range 2 * GroupsPerConnectionMax {
		b.Consumers = append(b.Consumers, consumer(fmt.Sprint("c", i)))
		b.Producers = append(b.Producers, fmt.Sprint("p", i))
	}
	r.Heartbeat(b)
	if n := len(r.consumers) + len(r.producers); n != GroupsPerConnectionMax {
		t.Errorf("%d groups", n)
	}
	many := consumer("c0")
	for i := range 2 * TopicsPerGroupMax {
		many.SubscriptionDataSet = append(many.SubscriptionDataSet, subscription(fmt.Sprint("t", i), "*", 1))
	}
	r.Heartbeat(beat(p.client(1, "a", 2), many))
	if n := len(r.LookupGroup([]byte("c0")).Subscriptions()); n != TopicsPerGroupMax {
		t.Errorf("%d topics", n)
	}
	r.ConnClosed(p.client(1, "", 0).Conn)
	if r.memory.Used() != 0 || len(r.consumers)+len(r.producers)+len(r.connections) != 0 {
		t.Errorf("%d bytes are left", r.memory.Used())
	}
}

func TestLookupsAllocateNothing(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	r.Heartbeat(beat(p.client(1, "a", 1), consumer("g", subscription("T", "A||B", 1))))
	group, topic := []byte("g"), []byte("T")
	if n := testing.AllocsPerRun(1000, func() {
		g := r.LookupGroup(group)
		if g.Broadcasting() || !g.Subscription(topic).Match(66) {
			t.Fatal("wrong response")
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

// After concurrent heartbeats, disconnects, scans and lookups, the registry is empty.
func TestConcurrentUse(t *testing.T) {
	p := &fakePeers{}
	r := registry()
	var wg sync.WaitGroup
	for w := range uint32(8) {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for i := range uint32(60) {
				c := p.client(w*1000+i, fmt.Sprint(w), message.Millis(i))
				group := fmt.Sprint("g", i%5)
				r.Heartbeat(&Heartbeat{Client: c, Consumers: []wire.ConsumerData{consumer(group, subscription("T", "*", int64(i)))},
					Producers: []string{group}})
				if !slices.Contains(r.ConsumerIDs(group), c.ID) {
					t.Errorf("%s is not in its own list", c.ID)
				}
				if g := r.LookupGroup([]byte(group)); g != nil {
					g.Subscription([]byte("T"))
					g.Broadcasting()
				}
				r.Scan(message.Millis(i))
				r.GroupsOf("T")
				if i%2 == 0 {
					r.Unregister(c.Conn, group, group)
				}
				r.ConnClosed(c.Conn)
			}
		}()
	}
	wg.Wait()
	consumers, producers, connections := r.Counts()
	if consumers+producers+connections+int(r.memory.Used()) != 0 {
		t.Errorf("left: %d consumer groups, %d producer groups, %d connections, %d bytes",
			consumers, producers, connections, r.memory.Used())
	}
}

// modelGroup is the reference model of a group.
type modelGroup struct {
	members map[uint32]message.Millis // slot → last seen
	topics  map[string]int64          // topic → version
}

// Random heartbeats, disconnects and scans yield the model's members, subscriptions and
// notifications.
func TestModel(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		p := &fakePeers{}
		r := registry()
		groups := map[string]*modelGroup{}
		producers := map[string]map[uint32]message.Millis{}
		now := message.Millis(0)
		notified := map[string][]uint32{}
		notifyGroups := func(group string) {
			if g := groups[group]; g != nil {
				notified[group] = append(notified[group], slices.Collect(maps.Keys(g.members))...)
			}
		}
		remove := func(group string, slot uint32) (was bool) {
			g := groups[group]
			if g == nil {
				return false
			}
			if _, was = g.members[slot]; was {
				delete(g.members, slot)
				if len(g.members) == 0 {
					delete(groups, group)
				}
			}
			return was
		}
		slots := rapid.Uint32Range(1, 4)
		names := rapid.SampledFrom([]string{"g", "h"})
		topics := rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"T", "U", "V"}), 0, 3, rapid.ID[string])
		rt.Repeat(map[string]func(*rapid.T){
			"heartbeat": func(rt *rapid.T) {
				slot, name := slots.Draw(rt, "slot"), names.Draw(rt, "group")
				data := consumer(name)
				version := rapid.Int64Range(1, 3).Draw(rt, "version")
				for _, topic := range topics.Draw(rt, "topics") {
					data.SubscriptionDataSet = append(data.SubscriptionDataSet, subscription(topic, "*", version))
				}
				g := groups[name]
				if g == nil {
					g = &modelGroup{map[uint32]message.Millis{}, map[string]int64{}}
					groups[name] = g
				}
				_, known := g.members[slot]
				g.members[slot] = now
				fresh := map[string]int64{}
				for _, s := range data.SubscriptionDataSet {
					fresh[s.Topic] = max(version, g.topics[s.Topic])
				}
				changed := !known || !maps.EqualFunc(fresh, g.topics, func(int64, int64) bool { return true })
				g.topics = fresh
				if changed {
					notifyGroups(name)
				}
				r.Heartbeat(beat(p.client(slot, fmt.Sprint(slot), now), data))
			},
			"producer": func(rt *rapid.T) {
				slot, name := slots.Draw(rt, "slot"), names.Draw(rt, "group")
				if producers[name] == nil {
					producers[name] = map[uint32]message.Millis{}
				}
				producers[name][slot] = now
				r.Heartbeat(&Heartbeat{Client: p.client(slot, fmt.Sprint(slot), now), Producers: []string{name}})
			},
			"unregister": func(rt *rapid.T) {
				slot, name := slots.Draw(rt, "slot"), names.Draw(rt, "group")
				if remove(name, slot) {
					notifyGroups(name)
				}
				r.Unregister(p.client(slot, "", 0).Conn, "", name)
			},
			"close": func(rt *rapid.T) {
				slot := slots.Draw(rt, "slot")
				for _, name := range []string{"g", "h"} {
					if remove(name, slot) {
						notifyGroups(name)
					}
					delete(producers[name], slot)
				}
				r.ConnClosed(p.client(slot, "", 0).Conn)
			},
			"scan": func(rt *rapid.T) {
				now += message.Millis(rapid.IntRange(0, 90_000).Draw(rt, "passed"))
				for _, name := range []string{"g", "h"} {
					if g := groups[name]; g != nil {
						for slot, seen := range maps.Clone(g.members) {
							if now-seen > expiredAfter {
								remove(name, slot)
							}
						}
					}
					for slot, seen := range maps.Clone(producers[name]) {
						if now-seen > expiredAfter {
							delete(producers[name], slot)
						}
					}
				}
				r.Scan(now)
			},
			"": func(rt *rapid.T) {
				for _, name := range []string{"g", "h"} {
					slices.Sort(notified[name])
					if got := p.take(t, name); !slices.Equal(got, notified[name]) {
						rt.Fatalf("%s: notified %v, want %v", name, got, notified[name])
					}
					notified[name] = nil
					var ids []string
					want := map[string]int64{}
					if g := groups[name]; g != nil {
						for slot := range g.members {
							ids = append(ids, fmt.Sprint(slot))
						}
						want = g.topics
					}
					slices.Sort(ids)
					if got := r.ConsumerIDs(name); !slices.Equal(got, ids) {
						rt.Fatalf("%s: members %v, want %v", name, got, ids)
					}
					got := map[string]int64{}
					if g := r.LookupGroup([]byte(name)); g != nil {
						for topic, s := range g.Subscriptions() {
							got[topic] = s.SubVersion
						}
					}
					if !maps.Equal(got, want) {
						rt.Fatalf("%s: subscriptions %v, want %v", name, got, want)
					}
					if members, _ := r.Producers(name); len(members) != len(producers[name]) {
						rt.Fatalf("%s: %d producers, want %d", name, len(members), len(producers[name]))
					}
				}
			},
		})
	})
}

func TestLargestConnectionIsEvicted(t *testing.T) {
	p, r := &fakePeers{}, registry()
	r.Heartbeat(beat(p.client(1, "large", 1), consumer("g", subscription("T", strings.Repeat("x", 50_000), 1))))
	r.memory.SetCeiling(r.memory.Used())
	r.Heartbeat(beat(p.client(2, "small", 1), consumer("h", subscription("T", "*", 1))))
	if !slices.Equal(p.closed, []ConnID{1}) || r.find("g") != nil || r.find("h") == nil {
		t.Errorf("closed %v", p.closed)
	}
}

func TestChangingClientIDsLeaveNothing(t *testing.T) {
	p, r := &fakePeers{}, registry()
	for i := range 100 {
		r.Heartbeat(&Heartbeat{Client: p.client(1, fmt.Sprint(i), 1), Producers: []string{fmt.Sprint(i % 3)}})
	}
	open := len(r.producerIDs)
	if r.ConnClosed(1); open != 3 || len(r.producerIDs) != 0 || r.memory.Used() != 0 {
		t.Errorf("%d ids while open, then %d ids and %d bytes", open, len(r.producerIDs), r.memory.Used())
	}
}

func TestOlderVersionOfAnotherMemberWaitsForTheFirstToLeave(t *testing.T) {
	p, r := &fakePeers{}, registry()
	r.Heartbeat(beat(p.client(1, "a", 1), consumer("g", subscription("T", "A", 2000))))
	for _, want := range []string{"A", "B"} {
		r.Heartbeat(beat(p.client(2, "b", 1), consumer("g", subscription("T", "B", 1000))))
		if got := r.find("g").Subscriptions()["T"].SubString; got != want {
			t.Errorf("expression %s, want %s", got, want)
		}
		r.ConnClosed(1)
	}
}

func TestDuplicateIDsAndMixedConsumersAreLogged(t *testing.T) {
	var log strings.Builder
	p, r := &fakePeers{}, registry()
	r.logger = slog.New(slog.NewTextHandler(&log, nil))
	second := p.client(2, "id", 1)
	second.Remote = netip.MustParseAddrPort("10.0.0.2:1000")
	for range 3 {
		r.Heartbeat(beat(p.client(1, "id", 1), consumer("g", subscription("T", "*", 1), subscription("%RETRY%g", "*", 1))))
		r.Heartbeat(beat(second, consumer("g", subscription("T", "*", 1))))
	}
	for part, want := range map[string]int{
		"group=g client=id remote=10.0.0.2:1000 otherRemote=10.0.0.1:1000": 1, "are mixed": 1, "subscribe differently": 0,
	} {
		if strings.Count(log.String(), part) != want {
			t.Errorf("want %d of %q in %s", want, part, &log)
		}
	}
}

func TestAClientWithSeveralConnectionsIsListedOnce(t *testing.T) {
	p, r := &fakePeers{}, registry()
	old, renewed, forwarded := p.client(1, "id", 1), p.client(2, "id", 3), p.client(3, "id", 2)
	forwarded.Forwarded = true
	for _, c := range []Client{old, forwarded, renewed, p.client(4, "other", 1)} {
		r.Heartbeat(beat(c, consumer("g", subscription("T", "*", 1))))
	}
	for _, ended := range []ConnID{old.Conn, forwarded.Conn, renewed.Conn} {
		found, _ := r.FindConsumer("g", "id")
		if ids := r.ConsumerIDs("g"); !slices.Equal(ids, []string{"id", "other"}) || found.Conn != renewed.Conn {
			t.Errorf("before the end of %v: the ids are %v, and %v gets the client's requests", ended, ids, found.Conn)
		}
		r.ConnClosed(ended)
	}
}

package simulation

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"peregrine/wire"
)

// livePrefix begins the names of all topics, groups and clients of the applications.
const livePrefix = "live-"

// appSteps start work of the applications. They return at once, so the script's later steps,
// including its crashes, fall anywhere into that work.
var appSteps = map[string]func(*history, step){
	"topic": (*history).openTopic, "group": (*history).openGroup, "produce": (*history).produce, "join": (*history).join,
	"leave": (*history).leave, "break": (*history).breakStep, "rewind": (*history).rewind, "recreate": (*history).recreate,
	"resize": (*history).resize, "configure": (*history).configure, "commit": (*history).commit, "contend": (*history).contend,
	"lockmany": (*history).lockMany, "convert": (*history).convert, "redeliver": (*history).redeliver,
	"skipretries": (*history).skipRetries,
}

func (h *history) administrator() *app { return h.client("admin") }

// client returns an application that runs until the end.
func (h *history) client(name string) *app {
	id := livePrefix + name
	if h.apps[id] == nil {
		h.newApp(id)
	}
	return h.apps[id]
}

// openTopic creates a topic. It takes name, queues, idempotent and lite.
func (h *history) openTopic(st step) {
	t := &liveTopic{name: livePrefix + st.text("name"), queues: max(st.number("queues"), 1), lite: st.has("lite"),
		idempotent: st.has("idempotent") && !st.has("lite"), changing: true, busy: true}
	if h.topics[t.name] != nil {
		return
	}
	if t.idempotent {
		t.attributes = windowAttribute()
	}
	if t.lite {
		t.attributes = "+message.type=LITE,+lite.topic.expiration=60" // only a step of the clock gets that far
		t.queues = 1
	}
	h.topics[t.name] = t
	t.beginLife()
	a := h.administrator()
	a.task(func() {
		a.createTopic(t)
		t.changing = false
		t.busy = false
	})
}

func (t *liveTopic) beginLife() {
	t.lives = append(t.lives, &life{creation: interval{began: time.Now()}, byOffset: map[[2]int64]*liveMessage{}})
}

func (a *app) createTopic(t *liveTopic) {
	a.configureTopic(t, t.queues)
	t.lastLife().creation.ended = time.Now()
	a.printf("%s is created", t.name)
}

func (a *app) configureTopic(t *liveTopic, writeQueues int) {
	h := &wire.CreateTopicRequestHeader{Topic: t.name, DefaultTopic: "TBW102", Perm: 6, ReadQueueNums: int32(t.queues),
		WriteQueueNums: int32(writeQueues), TopicFilterType: "SINGLE_TAG", Attributes: &t.attributes}
	a.insist("the creation of "+t.name, func() reply { return a.call(wire.RequestUpdateAndCreateTopic, h, nil) })
}

func (a *app) deleteTopic(name string) interval {
	return a.insist("the deletion of "+name, func() reply {
		return a.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: name}, nil)
	})
}

// changeTopic runs work on the topic of a step, unless other work on that is in progress.
func (h *history) changeTopic(st step, work func(*app, *liveTopic)) {
	t := h.topics[livePrefix+st.text("topic")]
	if t == nil || t.busy {
		return
	}
	t.changing = true
	t.busy = true
	a := h.administrator()
	a.task(func() {
		for range max(st.number("repeat"), 1) {
			a.awaitSends(st.duration("gap"))
			work(a, t)
		}
		t.busy = false
	})
}

// recreate deletes a topic and creates it again, repeat times with pauses of up to gap, and reads
// each new one after keep. Only groups that pop over Remoting can follow that: the others keep an
// offset, or start at the end.
func (h *history) recreate(st step) {
	for _, g := range h.groups {
		if g.topic.name == livePrefix+st.text("topic") && (!g.pops || g.grpc || !g.converted.IsZero()) {
			return
		}
	}
	h.changeTopic(st, func(a *app, t *liveTopic) {
		a.printf("%s is being deleted", t.name)
		old := t.lastLife()
		old.deletion.began = time.Now()
		old.deletion = a.deleteTopic(t.name)
		a.sleep(a.upTo(st.duration("gap")))
		t.beginLife()
		a.createTopic(t)
		a.sleep(st.duration("keep")) // for the delayed messages and timers of the old one
		a.auditTopic(t)
		a.counts["deletions beside sends"]++
	})
}

// resize lets a topic take sends in fewer or more of its queues, like recreate.
func (h *history) resize(st step) {
	h.changeTopic(st, func(a *app, t *liveTopic) {
		t.resized = true
		a.configureTopic(t, 1+a.random.IntN(t.queues))
	})
}

// openGroup creates a group for a topic. It takes name, topic, kind, filter, invisible and retries.
func (h *history) openGroup(st step) {
	g := &liveGroup{history: h, groupKind: groupKinds[st.text("kind")], name: livePrefix + st.text("name"), filter: st.text("filter"),
		topic: h.topics[livePrefix+st.text("topic")], invisible: cmp.Or(st.duration("invisible"), time.Minute),
		retries: cmp.Or(st.number("retries"), poison), consumed: map[*liveMessage]*consumption{}, locks: map[int]trustedLock{},
		pulled: map[topicQueue]*pulledQueue{}}
	if g.topic == nil || len(g.topic.lives) > 1 || g.lite && !g.topic.lite || h.groups[g.name] != nil {
		return
	}
	if g.grpc {
		g.invisible = max(g.invisible, grpcInvisibleMin)
	} else if g.pops || g.ordered {
		g.retries = poison // their clients make the dead letters
	}
	if g.lite {
		g.filter = ""
	}
	h.groups[g.name] = g
	a := h.administrator()
	a.task(func() {
		for g.topic.lastLife().creation.ended.IsZero() && a.sleep(time.Millisecond) {
		}
		a.createGroup(g)
		g.created = time.Now()
	})
}

func (a *app) createGroup(g *liveGroup) {
	a.configureGroup(g)
	if g.grpc && !g.lite { // it would start at the end
		g.beganWithReset = true
		a.insist("the reset of "+g.name, func() reply { return a.resetGroup(g) })
	}
}

func (a *app) configureGroup(g *liveGroup) {
	config := wire.NewSubscriptionGroupConfig(g.name)
	config.ConsumeMessageOrderly = g.ordered
	config.RetryMaxTimes = int32(g.retries)
	if g.lite {
		config.Attributes = map[string]string{"+lite.bind.topic": g.topic.name}
	}
	a.insist("the creation of "+g.name, func() reply {
		return a.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(&config))
	})
}

func (a *app) resetGroup(g *liveGroup) reply {
	h := &wire.ResetOffsetRequestHeader{Topic: g.topic.name, Group: g.name, IsForce: true}
	return a.call(wire.RequestInvokeBrokerToResetOffset, h, nil)
}

func (a *app) deleteGroup(g *liveGroup) reply {
	h := &wire.DeleteSubscriptionGroupRequestHeader{GroupName: g.name, CleanOffset: true}
	return a.call(wire.RequestDeleteSubscriptionGroup, h, nil)
}

// rewind resets a group to the start of its topic while its members consume, after up to gap. With
// delete, it deletes a group that pops over Remoting instead, whose next pop creates it again.
func (h *history) rewind(st step) {
	g := h.groups[livePrefix+st.text("group")]
	if g == nil || g.created.IsZero() || g.lite || g.topic.changing {
		return
	}
	a := h.administrator()
	request := a.resetGroup
	deletes := st.has("delete") && g.pops && !g.grpc && g.converted.IsZero() && g.skips == 0
	if deletes {
		request = a.deleteGroup
		g.wasDeleted = true
	}
	a.task(func() {
		a.awaitSends(st.duration("gap"))
		r := &reset{interval: interval{began: time.Now()}}
		g.resets = append(g.resets, r)
		a.printf("%s is being reset", g.name)
		result := request(g)
		a.printf("%s is reset: code %d %s", g.name, result.code, failure(result))
		// After a deletion the model insists only on the messages that the group has not processed.
		r.binding = result.ok() && !deletes
		for !result.ok() && time.Now().Before(a.calmSince()) && a.sleep(time.Second) {
		}
		r.ended = time.Now()
		a.counts["resets beside consumers"]++
	})
}

// finishApps lets the applications finish their work. Then they end, and their topics and groups
// are deleted.
func (s *simulation) finishApps() {
	h := s.history
	if len(h.topics) == 0 {
		return
	}
	s.trace.printf("(the applications finish)")
	h.mu.Lock()
	for _, name := range slices.Sorted(maps.Keys(h.groups)) {
		h.join(step{"join", "group=" + name[len(livePrefix):], "client=last-" + name[len(livePrefix):]})
	}
	a := h.administrator()
	done := make(chan struct{})
	a.spawn(func() {
		a.drain()
		a.auditChanges()
		a.closeAll()
		close(done)
	})
	h.mu.Unlock()
	for {
		select {
		case <-done:
			h.running.Wait()
			return
		default:
			s.run(step{"wait", "for=1s"})
		}
	}
}

// drain returns when each topic has, and each group has processed, all that the model insists on.
func (a *app) drain() {
	// The longest that nothing may happen: a message gets lost just before the drain, or a member
	// has vanished with its queues or its locks.
	const stallMax = patience
	a.progress = time.Now()
	for pause := 100 * time.Millisecond; ; pause = min(2*pause, 5*time.Second) {
		kind, complaint := a.findOwed()
		if complaint == "" {
			break
		}
		if time.Since(a.progress) > stallMax {
			a.failf(kind, "%s", complaint)
		}
		a.sleep(pause)
	}
	for _, m := range a.messages {
		if m.acked {
			a.counts[acknowledgedCount]++
		}
		if a.insists(m) {
			a.counts[insistedCount]++
		}
	}
}

func (a *app) findOwed() (kind, complaint string) {
	if a.tasks > 0 {
		return "stuck request", fmt.Sprintf("%d producers or administrators do not finish", a.tasks)
	}
	for _, name := range slices.Sorted(maps.Keys(a.groups)) {
		g := a.groups[name]
		if g.retries < poison || g.hadDeadLetters {
			a.readQueue("%DLQ%"+g.name, 0, func(r record, request interval) {
				g.foundDead(a.read(g.topic, r, interval{}, "the dead letter queue"), r.stored)
			})
		}
		if i := slices.IndexFunc(g.topic.messages, g.isOwed); i >= 0 {
			return "unconsumed message", fmt.Sprintf("%s does not get %v", g.name, g.topic.messages[i])
		}
	}
	for _, name := range slices.Sorted(maps.Keys(a.topics)) {
		if m := a.auditTopic(a.topics[name]); m != nil {
			return "lost message", fmt.Sprintf("%v is not in its queue", m)
		}
	}
	return "", ""
}

func (a *app) closeAll() {
	for _, id := range slices.Sorted(maps.Keys(a.apps)) {
		switch other := a.apps[id]; {
		case other == a || !other.runs():
		case other.group != nil:
			other.close()
		default:
			other.terminate()
		}
	}
	a.sleep(pollTime) // the held pop of a client that has vanished would create its group again
	for _, name := range slices.Sorted(maps.Keys(a.groups)) {
		g := a.groups[name]
		a.insist("the deletion of "+name, func() reply { return a.deleteGroup(g) })
		a.deleteTopic("%DLQ%" + name) // its retry topics have gone with it
	}
	for _, name := range slices.Sorted(maps.Keys(a.topics)) {
		a.deleteTopic(name)
	}
	a.terminate()
}

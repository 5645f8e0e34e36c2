package monitor

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/store"
	"peregrine/wire"
)

// IsMaster reports whether the broker serves as the master. Only a master should report lag and
// diagnoses. A slave has the same offsets, so its lag would be counted twice, and it lacks the
// deliveries that a diagnosis needs.
func (m *Monitor) IsMaster() bool { return m.o.IsMaster() }

// Hides reports whether a user must not be told how a group consumes a topic, or about the group at
// all if topic is empty.
type Hides func(group, topic string) bool

// Diagnose returns why a group does not keep up on this broker, which must be the master. hides may
// be nil.
func (m *Monitor) Diagnose(group string, hides Hides) (_ diagnosis.Report, exists bool) {
	list := m.observe(func(name, topic string) bool { return name != group || (hides != nil && hides(name, topic)) })
	if len(list) == 0 {
		return diagnosis.Report{}, false
	}
	return m.examine(list[0], true), true
}

// DiagnoseAll is Diagnose for the groups that are not hidden, sorted by name. It does not read the
// ids of the messages that the findings name.
func (m *Monitor) DiagnoseAll(hides Hides) []diagnosis.Report {
	list := m.observe(hides)
	reports := make([]diagnosis.Report, len(list))
	for i, g := range list {
		reports[i] = m.examine(g, false)
	}
	return reports
}

// PendingDeadLetters returns the number of a group's dead letters that are neither redriven nor
// skipped.
func (m *Monitor) PendingDeadLetters(group string) (n int64) {
	topic := m.o.Topics.Find(wire.DLQPrefix + group)
	if topic == nil {
		return 0
	}
	for _, q := range m.o.Store.QueuesOf(topic.Name()) {
		handled, _ := m.o.Offsets.Query([]byte(wire.RedriveGroup), topic.NameBytes(), q.ID())
		first := max(handled, q.First())
		pending := int64(q.Max() - first)
		if q.ID() == 0 {
			pending -= int64(len(m.o.Offsets.Marked(topic.Name(), first)))
		}
		n += max(pending, 0)
	}
	return n
}

// observed is the present state of a group.
type observed struct {
	*groups.Group
	online   *clients.ConsumerGroup // nil only without members
	members  []clients.Member       // one for each client id
	ids      map[clients.ConnID]string
	progress []Progress

	hides     Hides // may be nil
	hasHidden bool  // a topic has been left out
}

func (g *observed) hidesTopic(topic string) bool {
	isHidden := g.hides != nil && g.hides(g.Name(), topic)
	g.hasHidden = g.hasHidden || isHidden
	return isHidden
}

// observe returns the groups that are not hidden, sorted by name. hides may be nil.
func (m *Monitor) observe(hides Hides) (list []*observed) {
	all, _, _ := m.o.Groups.Snapshot()
	byName := map[string]*observed{}
	for _, ref := range all {
		if hides != nil && hides(ref.Name(), "") {
			continue
		}
		g := &observed{Group: ref, online: m.o.Clients.LookupGroup(ref.NameBytes()), hides: hides}
		if g.online != nil {
			g.members, g.ids = m.o.Clients.Members(ref.Name())
		}
		list = append(list, g)

		// Compute no progress for a broadcasting group, whose members keep their offsets
		// themselves. Nor for the system groups and the redrive group: their offsets record the
		// broker's own work and the progress of redrives, and not a consumer's.
		if !g.isBroadcasting() && !m.IsSystem("", ref.Name()) && ref.Name() != wire.RedriveGroup {
			byName[ref.Name()] = g
		}
	}
	if len(byName) == 0 {
		return list
	}
	progress, _ := m.Progress(func(s Subscription) bool { return byName[s.Group] != nil && !byName[s.Group].hidesTopic(s.Topic) })
	for _, p := range progress {
		g := byName[p.Group]
		g.progress = append(g.progress, p)
	}
	return list
}

func (g *observed) isBroadcasting() bool { return g.online != nil && g.online.Broadcasting() }

// memberOn returns the client id of the member whose connection matches, or "". If the group has
// only one member, it returns that member's id in any case.
func (g *observed) memberOn(matches func(clients.ConnID) bool) string {
	if len(g.members) == 1 {
		return g.members[0].ID
	}
	for conn, id := range g.ids {
		if matches(conn) {
			return id
		}
	}
	return ""
}

// examination is the diagnosis of one group. Most findings need both the history of samples and the
// present state. So such a finding appears only after its cause has lasted for the diagnosis window
// (peregrine.diagnosisWindowMs), but disappears as soon as the cause is repaired.
type examination struct {
	*Monitor
	*observed
	history   *history
	past      *groupHistory
	broker    string
	readsIDs  bool
	mayRepeat bool // far more messages of a topic were delivered than arrived
	report    diagnosis.Report
}

func (m *Monitor) examine(g *observed, readsIDs bool) diagnosis.Report {
	d := &examination{Monitor: m, observed: g, history: m.history.Load(), broker: m.Config().BrokerName, readsIDs: readsIDs}
	if d.history == nil {
		d.history = &history{window: m.window()}
	}
	d.past = cmp.Or(d.history.groups[g.Name()], &groupHistory{changedAt: longAgo, consumedAt: longAgo})
	d.report = diagnosis.Report{Group: g.Name(), Members: len(g.members), DeadLetters: m.PendingDeadLetters(g.Name()),
		Findings: []diagnosis.Finding{}, WindowSeconds: int64(d.history.window+999) / 1000, Settling: !d.history.lasted(d.history.began)}
	d.report.Unsampled = d.history.isFull && d.history.groups[g.Name()] == nil
	for i := range g.progress {
		d.report.Lag += g.progress[i].Lag()
	}

	d.report.Traffic = []diagnosis.Traffic{}
	d.checkTraffic()
	d.checkRegistrations()
	d.checkUndeliverable()
	d.checkPause()
	d.checkHold()

	// A paused group, a group without members, and members that subscribe differently each explain
	// any lag. The checks for stalls and slow consumers would then only add wrong advice, so they
	// are skipped.
	isPaused := d.checkPaused()
	isEmpty := d.checkMembers()
	isDivided := d.checkSubscriptions()
	hasSettled := d.past.attended && d.history.lasted(d.past.changedAt)
	isAtWork := !isPaused && !isEmpty && !isDivided && len(g.members) > 0 && hasSettled
	for i := range g.progress {
		d.checkTopic(&g.progress[i], isAtWork)
	}
	if isAtWork && !d.hasHidden { // these checks add up all topics
		d.checkRetries()
		d.checkSurplus()
	}
	switch {
	case d.hasHidden:
		d.doubt("the group also has topics that this user may not see")
	case d.isBroadcasting():
		d.doubt("the members broadcast, so only they know what they have finished")
	case len(g.members) > 0 && !d.report.Unsampled && !hasSettled:
		d.doubt("the members have only just connected")
	case d.Uncounted() > 0:
		d.doubt("%s has lacked the memory to count all traffic", d.broker)
	}
	d.report.Sort()
	return d.report
}

func (d *examination) checkTopic(p *Progress, isAtWork bool) {
	if p.Lag() == 0 {
		return
	}
	isClosed := d.checkReadable(p)
	t := d.past.topics[p.Subscription]
	d.doubtProgress(p, t)
	if t == nil {
		return
	}
	d.checkExpiry(p, t)
	if !isAtWork || isClosed || d.checkSubscribed(p, t) || d.checkStalls(p, t) {
		return
	}
	if !p.Retry {
		d.checkRates(p, t)
	}
}

// add adds a finding to the report, but at most findingsPerCauseMax with the same cause, since a
// group can have thousands of topics.
func (d *examination) add(f diagnosis.Finding) {
	same := 0
	for _, other := range d.report.Findings {
		if other.Cause == f.Cause {
			same++
		}
	}
	if same < findingsPerCauseMax && !d.hidesTopic(f.Topic) {
		f.Broker = d.broker
		d.report.Findings = append(d.report.Findings, f)
	}
}

func (d *examination) checkPaused() bool {
	config := d.Group.Config()
	var text string
	switch {
	case !config.ConsumeEnable:
		text = fmt.Sprintf(`The group is disabled: it is paused (consumeEnable=false), so it gets no messages; `+
			`resume it with "peregrine group update %s --paused=false".`, shell.Word(d.Name()))
	case !config.ConsumeBroadcastEnable && d.isBroadcasting():
		text = "The group is disabled for broadcasting: its members broadcast, but it has consumeBroadcastEnable=false; " +
			"change that setting, or let them consume in clustering mode."
	case d.report.Lag > 0 && int32(d.Monitor.Config().BrokerPermission)&wire.PermRead == 0:
		text = fmt.Sprintf(`Reading is disabled on %s: its brokerPermission lacks the read bit; `+
			`allow it with "peregrine config set brokerPermission=6 --broker %s".`, d.broker, shell.Word(d.broker))
	default:
		return false
	}
	d.add(diagnosis.Finding{Cause: diagnosis.Disabled, Text: text})
	return true
}

// checkReadable adds a finding, and returns true, if the group is not allowed to read a topic.
func (d *examination) checkReadable(p *Progress) bool {
	var text string
	switch topic := d.o.Topics.Find(p.Topic); {
	case topic != nil && topic.Config().Perm&wire.PermRead == 0:
		text = fmt.Sprintf(`Reading is disabled for topic %s: its permission lacks r; allow it with "peregrine topic update %s --perm rw".`,
			p.Topic, shell.Word(p.Topic))
	case d.o.Groups.ReadForbidden(d.NameBytes(), p.Topic):
		text = fmt.Sprintf("The group is disabled for topic %s: an administrator has forbidden it to read that topic; "+
			"undo this with updateAndGetGroupReadForbidden of Apache RocketMQ's admin API.", p.Topic)
	default:
		return false
	}
	// A POP retry topic is reported under the name of its base topic, so the same topic can come
	// here twice. Add the finding only once.
	if !slices.ContainsFunc(d.report.Findings, func(f diagnosis.Finding) bool { return f.Text == text }) {
		d.add(diagnosis.Finding{Cause: diagnosis.Disabled, Topic: p.Topic, Text: text})
	}
	return true
}

// isUntouched reports whether the group has neither received nor consumed a message of a topic for
// a whole diagnosis window. Some consumers send no heartbeats and so are not members. Their
// activity is the only sign that they exist.
func (d *examination) isUntouched(p *Progress) bool {
	t := d.past.topics[p.Subscription]
	return t == nil || (d.history.lasted(t.movedAt) && d.consumed(p) == t.trend.last().consumed)
}

// checkMembers reports whether messages wait for a group that has no members.
func (d *examination) checkMembers() bool {
	// Wait for a window before saying that the group is empty. After a failover, clients take up to
	// a heartbeat's interval to register with the new master.
	hasBeenEmpty := !d.report.Settling && !d.past.attended && d.history.lasted(d.past.changedAt)
	if len(d.members) > 0 || d.report.Lag == 0 || !hasBeenEmpty {
		return false
	}
	for i := range d.progress {
		if !d.isUntouched(&d.progress[i]) {
			return false
		}
	}
	f := diagnosis.Finding{Cause: diagnosis.NoMembers}
	var since string
	if d.past.changedAt != longAgo {
		f.Seconds = d.secondsSince(d.past.changedAt)
		since = " since the last one left " + seconds(f.Seconds) + " ago"
	}
	f.Text = fmt.Sprintf(`The group has no members: no consumer is connected to %s%s, and its lag there is %d; `+
		`start a consumer that can reach that broker, or remove an unused group with "peregrine group delete %s"; %s.`,
		d.broker, since, d.report.Lag, shell.Word(d.Name()), diagnosis.RefusedHint)
	d.add(f)
	return true
}

// checkSubscribed reports whether the group has a lag in a topic to which no member subscribes any
// more. It adds a finding once it has watched the topic for a window.
func (d *examination) checkSubscribed(p *Progress, t *topicHistory) bool {
	// Count the topic as dropped only if the members have declared their subscriptions. After a
	// restart of the broker, gRPC clients are members for minutes before they declare them again.
	subscribes, hasDeclared := d.o.Clients.Subscribes(p.Group, p.Topic)
	isDropped := (hasDeclared && !subscribes) || (p.isLite && p.unattended == p.Lag())
	if !isDropped || !d.isUntouched(p) {
		return false
	}
	if _, _, span := t.trend.counts(); span < d.history.window {
		return true
	}
	what := "topic " + p.Topic
	if p.isLite {
		what = "the lite topics with unread messages in " + p.Topic
	}
	d.add(diagnosis.Finding{Cause: diagnosis.NoMembers, Topic: p.Topic, Text: fmt.Sprintf(
		`No member subscribes to %s: the group's lag there is %d on %s; subscribe again, or give those messages up with `+
			`"peregrine group seek %s %s --to end".`, what, p.Lag(), d.broker, shell.Word(d.Name()), shell.Word(p.Topic))})
	return true
}

// checkSubscriptions adds a finding, and returns true, if the members subscribe differently. It
// does not wait for a window: the messages that only the other members select are delayed from the
// first moment, even if the difference is only due to a rolling update.
func (d *examination) checkSubscriptions() bool {
	var examples, all []diagnosis.Subscription
	// The empty string stands for a member that has not declared its subscriptions yet, which is no
	// difference.
	seen := map[string]bool{"": true}
	for _, member := range d.members {
		member.Declared = WithoutTopics(member.Declared, d.hidesTopic)
		s := diagnosis.Subscription{Member: member.ID, Subscription: member.Declared}
		if !seen[member.Declared] {
			seen[member.Declared] = true
			examples = append(examples, s)
		} else if member.Declared != "" {
			all = append(all, s)
		}
	}
	if len(examples) < 2 {
		return false
	}
	all = slices.Concat(examples, all)
	all = all[:min(len(all), subscriptionsMax)]
	slices.SortFunc(all, func(a, b diagnosis.Subscription) int { return strings.Compare(a.Member, b.Member) })
	var others string
	if len(examples) > 2 {
		others = " (of " + plural.Count(len(examples), "different subscription") + ")"
	}
	d.add(diagnosis.Finding{Cause: diagnosis.DifferentSubscriptions, Subscriptions: all, Text: fmt.Sprintf(
		"The members subscribe differently: %s to [%s] and %s to [%s]%s, so a message that only the other members "+
			"select is delayed, and a queue of a topic that only the other members have is not read; "+
			"give all members the same topics and filters, or give each subscription a group of its own.",
		examples[0].Member, examples[0].Subscription, examples[1].Member, examples[1].Subscription, others)})
	return true
}

// checkRegistrations looks for members that cannot share the queues as they should.
func (d *examination) checkRegistrations() {
	for _, m := range d.members {
		// One client id with two addresses usually means two processes. But a single client can
		// reach several nodes from different addresses. So if a connection was forwarded by another
		// node, report the duplicate only if messages are being repeated too.
		isForwarded := slices.ContainsFunc(m.Duplicates, func(c clients.Client) bool { return c.Forwarded })
		if m.Duplicates != nil && !m.Broadcasts && (d.mayRepeat || !isForwarded) {
			addresses := []string{m.Duplicates[0].Remote.String(), m.Duplicates[1].Remote.String()}
			d.add(diagnosis.Finding{Cause: diagnosis.DifferentSubscriptions, Heading: "Two members have one client id", Text: fmt.Sprintf(
				"Two members have the same client id: %s sends heartbeats from both %s and %s, so both take the same queues, "+
					"and what they pull is consumed twice; give each process its own instanceName.",
				m.ID, slices.Min(addresses), slices.Max(addresses))})
		}
		first := d.members[0]
		if m.Broadcasts != first.Broadcasts {
			d.add(diagnosis.Finding{Cause: diagnosis.DifferentSubscriptions, Text: fmt.Sprintf(
				"The members subscribe differently: only one of %s and %s broadcasts, so the members in clustering mode "+
					"leave some queues unread; give all members the same message model.", first.ID, m.ID)})
			return
		}
		if m.Declared != "" && m.ReadsRetries != first.ReadsRetries {
			d.doubt("push and pull consumers are mixed in the group, so retries may not be delivered")
		}
	}
}

// checkUndeliverable adds a finding for a message that was sent to a member which probably cannot
// take it. An application can raise the limit of its SDK, so the message must also have failed, or
// have stayed without an acknowledgement for a window.
func (d *examination) checkUndeliverable() {
	u := d.Undeliverable.Load()
	if u == nil {
		return
	}
	isOld := message.SteadyNow()-u.SentAt >= d.history.window
	isPending := (u.MayBeLast && d.report.DeadLetters > 0) || d.isUnfinished(&u.Message)
	if isOld && !isPending {
		d.Undeliverable.CompareAndSwap(u, nil) // so that an unrelated dead letter does not bring the finding back
	} else if isOld || u.HasFailed {
		text := fmt.Sprintf(
			`A member cannot take a message: %s did not acknowledge %s, probably because %s. After its last attempt the message is `+
				`a dead letter; once a member can take it, run "peregrine dlq redrive %s", or else "peregrine dlq skip %[4]s".`,
			u.Member, d.nameOf(&u.Message), u.Reason, shell.Word(d.Name()))
		d.add(diagnosis.Finding{Cause: diagnosis.Undeliverable, Topic: u.Message.Topic, Message: &u.Message, Member: u.Member, Text: text})
	}
}

// isUnfinished reports whether m is at or after the group's committed offset in its queue.
func (d *examination) isUnfinished(m *diagnosis.Message) bool {
	for i := range d.progress {
		for _, q := range d.progress[i].Queues {
			if q.Queue != nil && q.Queue.Topic() == m.Topic && int32(q.ID) == m.Queue {
				return int64(q.Committed) <= m.Offset
			}
		}
	}
	return false
}

// checkPause adds a finding if a member has recently paused on its way to a message at another
// broker name.
func (d *examination) checkPause() {
	p := d.Pause.Load()
	isRecent := p != nil && message.SteadyNow()-p.Until <= pauseWindows*d.history.window
	if isRecent && slices.ContainsFunc(d.members, func(m clients.Member) bool { return m.ID == p.Member }) {
		d.add(diagnosis.Finding{Cause: diagnosis.PausingMember, Topic: p.Topic, Member: p.Member, Text: fmt.Sprintf(
			"A member pauses between receives: %s waited %s after an empty receive from %s, while another broker had a message of "+
				"topic %s. A simple consumer asks for one queue after the other, so a message can be late by one such pause for each "+
				"queue; call receive again at once, without sleeping.",
			p.Member, diagnosis.Duration((p.Until - p.From).Duration()), d.broker, p.Topic)})
	}
}

// checkRates adds a finding if the group has a backlog in a topic that is older than the diagnosis
// window, and a quota throttles the group or it is too slow to catch up soon.
func (d *examination) checkRates(p *Progress, t *topicHistory) {
	added, consumed, span := t.trend.counts()
	backlog := min(t.trend.last().backlog, p.Lag())
	isOld := span >= d.history.window && backlog > added
	// If every message has been delivered and none was finished, the members are not slow but
	// stalled, which checkStalls reports.
	isIdle := p.Ready == 0 && consumed == 0
	if !isOld || isIdle {
		return
	}

	// Take the rates from the second half of the window. The first half may contain the end of a
	// burst, which says nothing about the future.
	added, consumed, span = t.trend[(len(t.trend)-1)/2:].counts()
	f := diagnosis.Finding{Cause: diagnosis.SlowConsumers, Topic: p.Topic, CatchUpSeconds: diagnosis.Never}
	outlook := "will never be caught up at these rates"
	catchUp := math.Inf(1)
	if consumed > added {
		catchUp = float64(backlog) * float64(span) / float64(consumed-added)
		f.CatchUpSeconds = int64(min(math.Ceil(catchUp/1000), catchUpSecondsMax))
		outlook = "will take " + seconds(f.CatchUpSeconds) + " to catch up"
	}
	evidence := fmt.Sprintf("the group consumes %s messages a second of topic %s on %s while %s arrive, so its lag of %d %s",
		rate(consumed, span), p.Topic, d.broker, rate(added, span), p.Lag(), outlook)

	isThrottled := p.Ready > 0 && d.history.at-t.limitedAt <= d.history.window/2
	switch {
	case isThrottled && t.limit.Subject != "":
		f.Cause = diagnosis.Throttled
		flag := strings.ReplaceAll(t.limit.Rate, "_", "-")
		f.Text = fmt.Sprintf(`A quota throttles the group: %s has %s=%d, and %s; raise it with "peregrine quota set %s --%s RATE".`,
			t.limit.Subject, t.limit.Rate, t.limit.PerSecond, evidence, shell.Word(t.limit.Subject), flag)
	case catchUp <= float64(catchUpWindows*d.history.window):
		return
	case consumed == 0:
		f.Heading = "The members finish nothing"
		f.Text = fmt.Sprintf(`%s: %s; list the members with "peregrine group members %s", and look for the reason in their logs.`,
			f.Heading, evidence, shell.Word(d.Name()))
	default:
		f.Text = "The consumers are too slow: " + evidence + "; " + d.speedAdvice(p) + "."
	}
	d.add(f)
}

func (d *examination) speedAdvice(p *Progress) string {
	if d.past.surplus.topic != "" {
		return fmt.Sprintf(`make the listener faster, or add queues for the idle members with "peregrine topic update %s --queues N"`,
			shell.Word(p.Topic))
	}
	return "add members or threads, or make the listener faster"
}

// checkRetries adds a finding if many messages have been waiting for a retry for a whole window,
// and their number is not shrinking. A busy group always has some failures, so the number must also
// be at least 1/retriesDivisor of the messages consumed in the window.
func (d *examination) checkRetries() {
	retries := d.past.retries
	_, consumed, span := retries.counts()
	first, pending := retries[0].backlog, retries.last().backlog
	if pending > consumed/retriesDivisor {
		d.doubt("%s on %s must be retried", plural.Count(pending, "message"), d.broker)
	}
	wasLow := slices.ContainsFunc(retries, func(p point) bool { return p.backlog < retriesMin })
	isShrinking := pending < first-first/4
	if span < d.history.window || wasLow || isShrinking || pending < consumed/retriesDivisor {
		return
	}
	d.add(diagnosis.Finding{Cause: diagnosis.PilingRetries, Seconds: int64(span / 1000), Text: fmt.Sprintf(
		`Retries pile up: %d messages failed, or were not acknowledged in time, and wait for another attempt on %s, `+
			`against %d of them %s ago; look for errors in the consumers' logs and for work that outlasts the invisible time, `+
			`then bring back any dead letters with "peregrine dlq redrive %s".`,
		pending, d.broker, first, diagnosis.Duration(span.Duration()), shell.Word(d.Name()))})
}

func (d *examination) checkSurplus() {
	s := d.past.surplus
	if s.topic == "" || !d.history.lasted(s.since) || len(d.members) <= s.queues {
		return
	}
	d.add(diagnosis.Finding{Cause: diagnosis.IdleMembers, Topic: s.topic, Seconds: d.secondsSince(s.since), Text: fmt.Sprintf(
		`The group has more members than queues: %d members share the %s of topic %s, which leaves %d idle; `+
			`run fewer members, or add queues with "peregrine topic update %s --queues N".`,
		len(d.members), plural.Count(s.queues, "queue"), s.topic, len(d.members)-s.queues, shell.Word(s.topic))})
}

// describe returns the description of a message for a finding. It reads the message's ids from the
// store only if d.readsIDs is set.
func (d *examination) describe(at place, offset message.QueueOffset) *diagnosis.Message {
	m := &diagnosis.Message{Topic: at.topic, LiteTopic: at.lite, Queue: int32(at.id), Offset: int64(offset)}
	if !d.readsIDs {
		return m
	}
	q := d.o.Store.LookupQueue([]byte(at.topic), at.id)
	if at.lite != "" {
		q = d.o.Lite.Queue(at.topic, at.lite)
	}
	if q == nil {
		return m
	}
	var v message.View
	u, err := q.UnitAt(offset)
	if err == nil {
		_, err = new(store.MessageReader).Read(q, nil, offset, u, &v)
	}
	if err != nil {
		// The message has expired or is only in the tier. Its queue and offset still identify it.
		return m
	}
	id, _ := message.GetProperty(v.Properties, message.PropertyUniqKey)
	m.OffsetID = string(message.AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset))
	m.ID = cmp.Or(string(id[:min(len(id), idBytesMax)]), m.OffsetID)
	return m
}

func (d *examination) nameOf(m *diagnosis.Message) string {
	queue := fmt.Sprint("queue ", m.Queue)
	if m.LiteTopic != "" {
		queue = "lite topic " + m.LiteTopic
	}
	name := "the message"
	if m.ID != "" {
		name = "message " + m.ID
	}
	return fmt.Sprintf("%s (topic %s on %s, %s, offset %d)", name, m.Topic, d.broker, queue, m.Offset)
}

func (d *examination) secondsSince(at message.Millis) int64 { return int64(d.history.at-at+999) / 1000 }

func seconds(n int64) string { return diagnosis.Duration(time.Duration(n) * time.Second) }

// rate formats messages per second, with decimals only where they matter.
func rate(n int64, span message.Millis) string {
	perSecond := float64(n) * 1000 / float64(max(span, 1))
	if perSecond >= 10 {
		return strconv.FormatFloat(perSecond, 'f', 0, 64)
	}
	return strconv.FormatFloat(perSecond, 'g', 2, 64)
}

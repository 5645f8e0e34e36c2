package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// The topics of a seed with a small disk differ in who is owed their messages.
const (
	// All groups consume busyTopic.
	busyTopic = "A"
	// Only the group that pulls consumes these two. It has a filter for the first, and unsubscribes
	// from the second.
	filteredTopic, droppedTopic = "F", "D"
	// No group consumes unreadTopic.
	unreadTopic = "N"

	rareTag = "rare"
)

// smallDiskWorkload is what clients do between the floods. What stays owed during a catch-up, such
// as dead letters, rare tags and open transactions, must remain a small part of the disk.
var smallDiskWorkload = []choice{
	{4, 0, func(g *generator) { g.send("") }},
	{1, 0, func(g *generator) { g.send("count=%d", 2+g.IntN(4)) }},
	{4, 0, func(g *generator) { g.send("level=%d", 1+g.IntN(len(delayLevels))) }},
	{2, 0, func(g *generator) {
		g.add("flood topics=%s level=%d size=3500 percent=%d", busyTopic, 2+g.IntN(2), 1+g.IntN(10))
	}},
	{3, timers, func(g *generator) { g.send("timer=%s", g.oneOf("2s 17s 40s 5m 3h")) }},
	{4, 0, func(g *generator) { g.send("half=yes") }},
	{3, 0, func(g *generator) { g.add("end pick=%d verdict=%s silent=%s", g.pick(), g.verdict(), g.maybe(2)) }},
	{3, 0, func(g *generator) { g.add("send topic=%s tag=%s size=%s", filteredTopic, rareTag, g.oneOf("20 1200")) }},
	{4, 0, func(g *generator) { g.add("consume topic=%s count=32", busyTopic) }},
	{4, 0, (*generator).failRetries},
	{3, 0, func(g *generator) {
		g.add("consume topic=%s count=%d fail=yes dead=yes", g.oneOf(busyTopic+" "+retryTopic), 1+g.IntN(3))
	}},
	{5, 0, (*generator).pop},
	{2, 0, func(g *generator) { g.add("ack pick=%d count=%d", g.pick(), 1+g.IntN(20)) }},
	{2, lightQueues, func(g *generator) {
		g.add("consumelight name=%s group=%s count=%d ack=%s", g.oneOf(lightNames), g.oneOf("pull pop"), 1+g.IntN(20), g.maybe(2))
	}},
	{4, 0, func(g *generator) { g.add("wait for=%s", g.oneOf("5ms 1100ms 2s 6s")) }},
}

var smallDiskFaults = []choice{
	{1, 0, func(g *generator) { g.restart("stop") }},
	{2, 0, func(g *generator) { g.restart("kill") }},
	{3, 0, func(g *generator) { g.restart("powercut") }},
	{2, 0, func(g *generator) { g.addAll("backup", "audit") }},
}

var smallDiskClusterFaults = []choice{
	{2, 0, func(g *generator) { g.outage("kill node=%s", "start") }},
	{1, 0, func(g *generator) { g.outage("powercut node=%s", "start") }},
	{1, 0, func(g *generator) { g.outage("isolate node=%s", "heal") }},
	{2, 0, func(g *generator) { g.outage("wipe node=%s", "start") }},
	{2, 0, func(g *generator) { g.addAll("elect node="+g.oneOf("slave other"), "audit") }},
	{1, 0, (*generator).blackout},
}

// generateSmallDisk writes the script of a seed in which the broker fills its own disk.
func generateSmallDisk(seed uint64) script {
	// A cluster costs several times as much, so only every fourth seed has one.
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 7)), cluster: seed%4 == 3, topics: []string{busyTopic}}
	g.setUpSmallDisk(seed)
	g.subscribeAll()
	g.workload = g.weighted(smallDiskWorkload, 8)
	g.faults = g.weighted(smallDiskFaults, 4)
	if g.cluster {
		g.faults = g.weighted(smallDiskClusterFaults, 4)
	}
	for range 2 {
		if g.IntN(4) == 0 {
			g.fillWithPending()
		} else {
			g.fillWithBacklogs()
		}
	}
	g.insertUndos()
	return g.steps
}

func (g *generator) setUpSmallDisk(seed uint64) {
	g.features = delays | transactions | pops
	for _, f := range []feature{timers, batchQueues, lightQueues, pebble, tier, grpcCalls, idempotence} {
		if g.IntN(4) == 0 {
			g.features |= f
		}
	}
	names := slices.DeleteFunc(slices.Clone(featureNames), func(name string) bool { return !g.features.has(featureNamed(name)) })

	// Nothing expires, so the model can insist on every owed message. The log gets its space in
	// whole files here, and each share of the space behind the limit for sends must hold a file.
	// The other files fill their pages, or else the queues would take more space than the log.
	fixed := strings.Fields("cleanFileForciblyEnable=auto fileReservedTime=72 peregrine.tierReservedTime=720 transactionCheckMax=1000 " +
		"mappedFileSizeConsumeQueue=4080 mapperFileSizeBatchConsumeQueue=4094 mappedFileSizeConsumeQueueExt=4096 maxIndexNum=180 " +
		"mappedFileSizeCommitLog=" + g.oneOf("12288 16384"))
	settings := slices.DeleteFunc(g.settings(), func(setting string) bool {
		key, _, _ := strings.Cut(setting, "=")
		return slices.ContainsFunc(fixed, func(other string) bool { return strings.HasPrefix(other, key+"=") })
	})
	kind := "broker"
	if g.cluster {
		kind = "cluster"
	}
	g.add("%s seed=%d capacity=%s features=%s %s %s", kind, seed, g.oneOf("1536 2048"), strings.Join(names, ","), g.timing(seed),
		strings.Join(slices.Concat(fixed, settings), " "))
}

// subscribeAll gives the groups an offset in each of their queues, and lets the broker save that.
func (g *generator) subscribeAll() {
	kind, idempotent := "plain", ""
	if g.features.has(batchQueues) {
		kind = "batch"
	}
	if g.features.has(idempotence) {
		idempotent = "yes"
	}
	g.add("create topic=%s kind=%s queues=%d idempotent=%s", busyTopic, kind, 1+g.IntN(2), idempotent)
	g.add("create topic=%s filter=%s", filteredTopic, rareTag)
	g.addAll("create topic="+droppedTopic, "create topic="+unreadTopic)
	g.addAll("send topic="+busyTopic, "send queue=1 topic="+busyTopic, "send topic="+filteredTopic, "send topic="+droppedTopic)
	g.addAll("consume count=2 fail=yes level=1 topic="+busyTopic, "wait for=2s")
	for _, topic := range []string{filteredTopic, droppedTopic, retryTopic} {
		g.add("consume topic=%s count=2", topic)
	}
	for _, group := range []string{popGroup, fifoGroup} {
		g.add("pop topic=%s group=%s count=2 for=5s ack=yes", busyTopic, group)
	}
	g.add("wait for=45s")
}

// fillWithPending writes a round in which the oldest files hold delayed messages, and the only
// consumer fails all others. Then no consumer can free a file until the broker has delivered some.
func (g *generator) fillWithPending() {
	g.add("consume topic=%s count=1", droppedTopic) // the last round may have ended its subscription
	g.add("flood topics=%s level=3 size=5000 percent=%d", droppedTopic, 40+g.IntN(40))
	g.add("flood topics=%s size=5000 percent=100", droppedTopic)
	g.mayCrashIn(movePlace + " " + sweepPlace)
	for range 4 + g.IntN(6) {
		g.add("consume topic=%s count=32 fail=yes level=3", droppedTopic)
		g.add("wait for=%s", g.oneOf("5ms 1100ms"))
	}
	g.mayFail(3)
	g.catchUp()
}

func (g *generator) catchUp() {
	g.add("catchup")
	if g.cluster {
		g.add("rejoin")
	}
	g.add("audit")
}

// fillWithBacklogs writes a round in which consumers fail or lag until the disk is full, and then
// work again.
func (g *generator) fillWithBacklogs() {
	g.workOnSmallDisk()
	g.add("consume topic=%s count=1", droppedTopic) // the last round may have ended its subscription

	// Among many messages that are not owed, retention moves the few that are. Then the owed
	// messages alone fill the disk.
	sparse := strings.Repeat(g.oneOf(unreadTopic+" "+filteredTopic)+",", 1+g.IntN(6)) + busyTopic
	dense := g.oneOf(fmt.Sprintf("%[1]s %[1]s %[1]s,%[2]s %[2]s", busyTopic, droppedTopic))
	for _, topics := range []string{sparse, dense} {
		g.mayCrashIn(movePlace + " " + movePlace + " " + deletionPlace)
		g.add("flood topics=%s size=%s percent=%s", topics, g.oneOf("3500 3500 5000"), g.oneOf("100 100 130"))
		g.mayFail(3)
		g.workOnSmallDisk()
	}
	if g.IntN(2) == 0 {
		for range 3 + g.IntN(6) {
			g.failRetries()
		}
	}

	g.mayCrashIn(sweepPlace)
	if g.IntN(3) > 0 {
		g.add("unsubscribe topic=%s", droppedTopic)
		g.mayFail(2)
	}
	for range g.IntN(4) {
		g.add("consume topic=%s count=32", busyTopic)
		g.add("pop topic=%s group=%s count=32 for=60s ack=yes", busyTopic, popGroup)
		g.add("pop topic=%s group=%s count=32 for=60s ack=yes", busyTopic, fifoGroup)
	}
	g.add("wait for=%s", g.oneOf("1ms 3s 12s"))
	g.catchUp()
	if g.IntN(2) == 0 {
		g.mayCrashIn(movePlace + " " + sweepPlace)
		g.add("stream topics=%s size=3500 percent=20", sparse)
	}
	g.mayFail(2)
}

func (g *generator) workOnSmallDisk() {
	for range 3 + g.IntN(10) {
		g.work()
	}
}

// failRetries lets the group that pulls fail all that it gets. Its retries need space twice: when
// they are sent back, and when they are due.
func (g *generator) failRetries() {
	g.add("consume topic=%s count=%d fail=yes level=%d", busyTopic, 1+g.IntN(32), 1+g.IntN(3))
}

// mayCrashIn mostly lets a process end within one of some places of retention.
func (g *generator) mayCrashIn(places string) {
	if g.IntN(4) == 0 {
		return
	}
	node := ""
	if g.cluster {
		node = g.node()
		g.add("start")
	}
	g.add("arm node=%s how=%s in=%s after=%d", node, g.oneOf("kill powercut powercut"), g.oneOf(places), 1+g.IntN(1+g.IntN(40)))
}

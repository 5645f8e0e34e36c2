package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// stepsPerSeed is the least number of steps in a generated script.
const stepsPerSeed = 200

// faultDepthMax is how many faults may be in progress within each other.
const faultDepthMax = 3

// generator writes the script of a seed. It does not look at the broker, so a seed always gives the
// same script.
type generator struct {
	*rand.Rand
	cluster  bool
	features feature
	topics   []string
	steps    script
	// The choices that this seed uses, each repeated by its weight.
	workload, faults []choice
	depth            int // of faults within faults
	needsStalls      bool
	cast
}

// choice is one kind of step, or a short sequence such as a crash and what the operator does next.
type choice struct {
	weight int
	needs  feature
	write  func(*generator)
}

// workload is what clients do.
var workload = []choice{
	{24, 0, func(g *generator) { g.send("") }},
	{5, 0, func(g *generator) { g.send("count=%d", 2+g.IntN(4)) }},
	{5, 0, func(g *generator) { g.add("send topic=%s key=filler size=1500 repeat=%d", g.topic(), 3+g.IntN(10)) }},
	{8, delays, func(g *generator) { g.send("level=%d", 1+g.IntN(len(delayLevels))) }},
	{5, delays, func(g *generator) {
		g.add("sendback pick=%d level=%d of=%s", g.pick(), 1+g.IntN(len(delayLevels)), g.oneOf("any timer transaction"))
	}},
	{8, timers, func(g *generator) { g.send("timer=%s", g.oneOf("300ms 2s 9s 17s 40s 5m 3h")) }},
	{2, timers, func(g *generator) { g.add("recall pick=%d", g.pick()) }},
	{5, transactions, func(g *generator) { g.send("half=yes"); g.add("end verdict=%s", g.verdict()) }},
	{4, transactions, func(g *generator) { g.send("half=yes") }},
	{3, transactions, func(g *generator) { g.add("end pick=%d verdict=%s silent=%s", g.pick(), g.verdict(), g.maybe(2)) }},
	{2, transactions, func(g *generator) { g.add("end pick=%d again=yes contrary=%s", g.pick(), g.maybe(2)) }},
	{1, transactions, func(g *generator) { g.add("producer away=%s", g.maybe(3)) }},
	{6, idempotence, (*generator).resend},
	{12, pops, (*generator).pop},
	{5, pops, func(g *generator) { g.add("ack pick=%d count=%d", g.pick(), 1+g.IntN(8)) }},
	{2, pops, func(g *generator) { g.add("hide pick=%d for=%s", g.pick(), g.oneOf("10ms 3s 50s")) }},
	{6, 0, func(g *generator) { g.add("consume topic=%s count=%d", g.topic(), 1+g.IntN(30)) }},
	{4, lightQueues, func(g *generator) {
		g.add("consumelight name=%s group=%s count=%d ack=%s", g.oneOf(lightNames), g.oneOf("pull pop"), 1+g.IntN(20), g.maybe(2))
	}},
	{6, liteTopics, func(g *generator) {
		g.add("consumelite topic=%s group=%s count=%d ack=%s", g.topic(), g.oneOf("named all"), 1+g.IntN(20), g.maybe(1+g.IntN(2)))
	}},
	{10, 0, func(g *generator) { g.add("wait for=%s", g.oneOf("5ms 300ms 1s 2s 2s 4s 12s")) }},
	{4, 0, func(g *generator) { g.add("wait for=%s", g.oneOf("30s 70s")) }},
	{3, 0, func(g *generator) { g.add("audit pick=%d", g.pick()) }},
	{2, 0, func(g *generator) { g.exercise("sql queries sends retries reply timers") }},
	{1, liteTopics, func(g *generator) { g.exercise("lite") }},
	{1, grpcCalls, func(g *generator) { g.exercise("grpc") }},
}

// changes is what administrators do, apart from the changes of the topics that have messages.
var changes = []choice{
	{12, 0, (*generator).set},
	{2, 0, func(g *generator) { g.add("reset topic=%s", g.topic()) }},
}

// faults is what operators and machines do. A seed uses about half of them, so that it meets those
// often: with all of them, few messages would be left that the model can insist on.
var faults = []choice{
	{2, 0, func(g *generator) { g.restart("stop") }},
	{3, 0, func(g *generator) { g.restart("kill") }},
	{3, 0, func(g *generator) { g.restart("powercut") }},
	{3, 0, (*generator).crashMidway},
	{4, 0, (*generator).crashAtFile},
	{4, 0, (*generator).crashDuringSyncs},
	{1, 0, func(g *generator) { g.add("failsync") }},
	{2, tier, func(g *generator) { g.restart("restore") }},
	{3, 0, (*generator).switchFeature},
	{2, 0, func(g *generator) { g.add("lose what=%s", g.oneOf(derivedNames)); g.afterStart() }},
	{1, 0, func(g *generator) {
		g.add("lose what=%s flip=%d", g.oneOf("state pop"), 1+g.IntN(1<<16))
		g.afterStart()
	}},
	{1, 0, func(g *generator) { g.add("%s", g.oneOf("stop kill powercut")); g.add("repair"); g.afterStart() }},
	{1, 0, func(g *generator) { g.add("mistake") }},
	{3, 0, (*generator).corrupt},
	{2, compaction, (*generator).compactAndCopy},
	{3, 0, (*generator).fillDisk},
	{2, 0, func(g *generator) { g.add("clock by=%s", g.oneOf("3s 10m 65m 3h")) }},
	{1, 0, func(g *generator) { g.add("clock by=-%s", g.oneOf("500ms 5s 10m 2h")) }},
	{3, tier, (*generator).failTier},
	{5, 0, (*generator).recreate},
	{3, 0, (*generator).expire},
	{4, 0, (*generator).lag},
	{2, 0, func(g *generator) { g.add("alter topic=%s grow=%s reserve=%d", g.topic(), g.maybe(2), g.reserve()) }},
	{2, 0, func(g *generator) { g.add("clean what=%s", g.oneOf("queues topics log")) }},
	{1, lightQueues, func(g *generator) { g.add("deletelight name=%s", g.oneOf(lightNames)) }},
}

// generate writes the script of a seed with a lone broker. Every other seed has applications.
func generate(seed uint64) script {
	if seed%2 == 1 {
		return generateApps(seed, false)
	}
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0))}
	names := g.chooseFeatures()
	g.add("broker seed=%d features=%s %s %s", seed, strings.Join(names, ","), g.timing(seed), strings.Join(g.settings(), " "))
	return g.fill(slices.Concat(workload, changes), faults, stepsPerSeed)
}

func (g *generator) chooseFeatures() (names []string) {
	for i, name := range featureNames {
		if g.IntN(5) < 3 {
			g.features |= 1 << i
			names = append(names, name)
		}
	}
	return names
}

// fill writes the steps after the first.
func (g *generator) fill(workload, faults []choice, length int) script {
	g.topics = []string{"A", "B", "C"}[:1+g.IntN(3)]
	for _, name := range g.topics {
		g.create(name)
	}

	g.workload = g.weighted(workload, 8)
	g.faults = g.weighted(faults, 2)
	for len(g.steps) < length {
		if g.IntN(5) == 0 {
			g.fault()
		} else {
			g.work()
		}
	}
	g.insertUndos()
	if g.IntN(2) == 0 {
		g.insertAnywhere("save") // so that the moment may lie between two runs
	}
	return g.steps
}

// insertUndos adds two restores at any moments of the finished script.
func (g *generator) insertUndos() {
	for range 2 {
		g.insertAnywhere(fmt.Sprint("undo interrupt=", g.IntN(40)))
	}
}

func (g *generator) insertAnywhere(line string) {
	g.steps = slices.Insert(g.steps, 1+g.IntN(len(g.steps)), parseScript(line)...)
}

// weighted repeats by its weight each choice that the features allow. It drops one in oneIn.
func (g *generator) weighted(all []choice, oneIn int) (list []choice) {
	for _, c := range all {
		if g.features.has(c.needs) && g.IntN(oneIn) > 0 {
			for range c.weight {
				list = append(list, c)
			}
		}
	}
	if list == nil {
		return g.weighted(all, oneIn)
	}
	return list
}

func (g *generator) work() { g.workload[g.IntN(len(g.workload))].write(g) }

// fault writes a fault. Often a crash follows before the broker has saved what came of it.
func (g *generator) fault() {
	g.depth++
	defer func() { g.depth-- }()
	g.faults[g.IntN(len(g.faults))].write(g)
	if !g.cluster && g.depth == 1 && g.IntN(3) == 0 {
		for range 1 + g.IntN(4) {
			g.work()
		}
		g.add("wait for=%s", g.oneOf("1ms 1s 3s"))
		g.restart(g.oneOf("kill kill powercut"))
	}
}

// meanwhile writes what happens while a fault lasts: some work, and perhaps other faults.
func (g *generator) meanwhile() {
	for range 1 + g.IntN(5) {
		if g.depth < faultDepthMax && g.IntN(2) == 0 {
			g.fault()
		} else {
			g.work()
		}
	}
}

// settings returns keys of broker.conf, in addition to those of baseSettings.
func (g *generator) settings() (list []string) {
	for _, s := range [][2]string{
		{"flushDiskType", "ASYNC_FLUSH SYNC_FLUSH SYNC_FLUSH"},
		{"writeWithoutMmap", "false true"},
		{"mappedFileSizeCommitLog", "12288 16384 40960"},
		{"mappedFileSizeConsumeQueue", "100 400 6000"},
		{"mapperFileSizeBatchConsumeQueue", "230 4600"},
		{"maxIndexNum", "60 2000"},
		{"enableConsumeQueueExt", "false false true"},
		{"enabledAppendPropCRC", "false false true"},
		{"storePathCommitLog", "/store/commitlog /store/commitlog /store/commitlog,/store/log-b"},
		{"flushCommitLogThoroughInterval", "100 500 2000 10000 30000"},
		{"flushConsumeQueueThoroughInterval", "1000 60000"},
		{"flushConsumerOffsetInterval", "5000 5000 30000"},
		{"flushDelayOffsetInterval", "10000 10000 60000"},
		{"fileReservedTime", "1 1 1 72"},
		{"deleteWhen", "04 " + everyHour + " " + everyHour},
		{"cleanFileForciblyEnable", "auto auto true false"},
		{"compactionScheduleInternal", "1000 1000 20000"},
		{"maxOffsetMapSize", "1024 65536"},
		{"transactionCheckInterval", "2000 30000"},
		{"transactionCheckMax", "auto 1000"},
		{"transactionOpBatchInterval", "3000 30000"},
		{"enableRetryTopicV2", "false true"},
		{"peregrine.tierReservedTime", "2 720 720"},
		{"peregrine.tierIntervalMs", "1000 5000 15000"},
		{"peregrine.tierCompression", "none none none zstd"},
		{"peregrine.reputShards", "1 3"},
		{"enablePropertyFilter", "true true false"},
		{"minLiteTTl", "30000 900000"},
		{"remotingListenPort", "0 8080 8080"},
	} {
		list = append(list, s[0]+"="+g.oneOf(s[1]))
	}
	return list
}

// add appends a step without its empty arguments.
func (g *generator) add(format string, args ...any) {
	var s step
	for word := range strings.FieldsSeq(fmt.Sprintf(format, args...)) {
		if !strings.HasSuffix(word, "=") && !strings.HasSuffix(word, "=0") {
			s = append(s, word)
		}
	}
	g.steps = append(g.steps, s)
}

func (g *generator) oneOf(words string) string {
	list := strings.Fields(words)
	return list[g.IntN(len(list))]
}

// maybe returns "yes" once in n times, and otherwise nothing.
func (g *generator) maybe(n int) string {
	if g.IntN(n) == 0 {
		return "yes"
	}
	return ""
}

// topic mostly returns the same one as before, so that successive steps affect each other.
func (g *generator) topic() string {
	if g.IntN(2) == 0 {
		g.Shuffle(len(g.topics), func(i, j int) { g.topics[i], g.topics[j] = g.topics[j], g.topics[i] })
	}
	return g.topics[0]
}

func (g *generator) verdict() string { return g.oneOf("commit commit rollback") }

// pick returns an index from the end of a list, which is often small.
func (g *generator) pick() int { return g.IntN(1 + g.IntN(30)) }

func (g *generator) reserve() int { return []int{0, 0, 0, 1, 500}[g.IntN(5)] }

func (g *generator) send(format string, args ...any) {
	light := ""
	if g.features.has(lightQueues) && g.IntN(2) == 0 {
		light = g.oneOf(lightNames + " " + strings.ReplaceAll(lightNames, " ", ","))
	}
	if g.features.has(liteTopics) && g.IntN(2) == 0 {
		format += " lite=" + g.oneOf(liteNames)
	}
	g.add("send topic=%s queue=%d key=%s size=%s light=%s grpc=%s %s", g.topic(), g.IntN(1+g.IntN(3)), g.oneOf("k1 k1 k1 k2 k3"),
		g.oneOf("20 20 200 1200"), light, g.grpc(), fmt.Sprintf(format, args...))
}

func (g *generator) resend() { g.add("resend count=%d", 1+g.IntN(20)) }

func (g *generator) pop() {
	g.add("pop topic=%s group=%s count=%d for=%s ack=%s grpc=%s", g.topic(), g.oneOf("pop pop fifo"), 1+g.IntN(20),
		g.oneOf("1s 5s 60s"), g.maybe(2), g.grpc())
}

// grpc chooses the protocol of a send or a pop. What follows from it has the same.
func (g *generator) grpc() string {
	if !g.features.has(grpcCalls) {
		return ""
	}
	return g.maybe(2)
}

func (g *generator) set() {
	kind := g.oneOf("topic topic group forbidden mode user user policy quota")
	value := g.IntN(3) * (1 + g.IntN(100))
	if kind == "forbidden" {
		value = min(value, 1)
	}
	g.add("set what=%s name=%s value=%d", kind, g.oneOf("a b"), value)
}

func (g *generator) create(name string) {
	kinds := "plain"
	if g.features.has(batchQueues) {
		kinds += " batch"
	}
	if g.features.has(compaction) {
		kinds += " compaction"
	}
	idempotent := ""
	if g.features.has(idempotence) && g.IntN(4) > 0 {
		idempotent = "yes"
	}
	lite := ""
	if g.features.has(liteTopics) && g.IntN(4) > 0 {
		lite = "yes"
	}
	g.add("create topic=%s kind=%s queues=%d reserve=%d idempotent=%s lite=%s", name, g.oneOf(kinds), 1+g.IntN(2), g.reserve(),
		idempotent, lite)
}

// recreate deletes a topic. Sometimes other steps come before it is created again.
func (g *generator) recreate() {
	name := g.topic()
	g.add("delete topic=%s", name)
	if g.IntN(2) == 0 {
		g.meanwhile()
	}
	g.create(name)
}

// expire fills some log files, and lets enough time pass for the shortest retention.
func (g *generator) expire() {
	g.add("send topic=%s key=filler size=1500 repeat=%d", g.topic(), 5+g.IntN(20))
	g.add("wait for=%s", g.oneOf("1s 12s"))
	g.add("clock by=65m")
	g.add("wait for=8s")
	if g.IntN(3) == 0 && !g.cluster {
		g.add("clean what=queues")
	}
}

// switchFeature changes a setting, often only for a while.
func (g *generator) switchFeature() {
	name := g.switchable()
	g.add("switch what=%s", name)
	g.afterStart()
	if g.IntN(3) > 0 {
		g.meanwhile()
		g.meanwhile()
		g.add("switch what=%s", name)
		g.afterStart()
	}
}

func (g *generator) switchable() string {
	names := "index ext flush"
	for _, name := range []string{"compaction", "light", "pebble", "tier"} {
		if g.features.has(featureNamed(name)) {
			names += strings.Repeat(" "+name, 3)
		}
	}
	return g.oneOf(names)
}

func (g *generator) restart(how string) {
	g.add("%s", how)
	if g.IntN(3) == 0 {
		g.add("verify")
	}
	if g.IntN(5) == 0 {
		g.add("downtime for=%s", g.oneOf("20s 10m 90m"))
	}
	g.afterStart()
}

func (g *generator) afterStart() {
	if g.features.has(idempotence) && g.IntN(2) == 0 {
		g.resend()
	}
	if g.IntN(3) > 0 {
		g.add("audit pick=%d", g.pick())
	}
}

// crashMidway lets the process end within a step: a request, background work, a stop or a start.
func (g *generator) crashMidway() {
	during := g.IntN(4)
	if during == 0 {
		g.add("%s", g.oneOf("kill powercut"))
	}
	g.add("arm how=%s after=%d", g.oneOf("kill powercut"), 1+g.IntN(1+g.IntN(120)))
	switch during {
	case 1:
		g.add("stop")
	case 2:
		g.recreate()
	}
}

// crashAtFile lets the process end within its background work on one kind of file. A power cut at
// the next change of the log finds any state that was saved ahead of it.
func (g *generator) crashAtFile() {
	g.add("wait for=%s", g.oneOf("1ms 12s"))
	for range 1 + g.IntN(4) {
		g.work()
	}
	if g.IntN(2) == 0 {
		g.add("arm how=powercut path=/store/commitlog after=%d", 1+g.IntN(2))
	} else {
		g.add("arm how=%s path=/store/%s after=%d", g.oneOf("kill powercut"),
			g.oneOf("config checkpoint consumequeue compaction index peregrine.timers peregrine.tier"), 1+g.IntN(8))
	}
	g.add("wait for=35s")
	g.afterStart()
}

// crashDuringSyncs cuts the power after the syncs of one kind of file have hung for long enough
// that all other background work has had its turn.
func (g *generator) crashDuringSyncs() {
	for range 2 + g.IntN(6) {
		g.work()
	}
	g.add("wait for=%s", g.oneOf("1ms 3s"))
	g.add("hang syncs=%s for=2m", g.syncedFiles())
	g.add("wait for=%s", g.oneOf("12s 35s 70s"))
	g.add("powercut")
	g.afterStart()
}

// fillDisk raises the disk's usage for a few steps. The broker looks at it once a second.
func (g *generator) fillDisk() {
	g.add("disk used=%s", g.oneOf("80 87 87 87 95 95 95 100 200"))
	g.add("wait for=%s", g.oneOf("1ms 1100ms 1100ms 8s"))
	g.meanwhile()
	g.add("disk used=0")
	g.add("wait for=%s", g.oneOf("1ms 1100ms 1100ms 1100ms"))
}

func (g *generator) failTier() {
	g.add("tier fault=%s", g.oneOf("down hanging corrupt lossy late late"))
	g.meanwhile()
	g.add("wait for=%s", g.oneOf("1ms 2s 16s"))
	g.add("tier fault=none")
	if g.IntN(2) == 0 {
		g.meanwhile()
	}
	g.add("complete")
}

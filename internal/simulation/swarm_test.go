package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
)

// theme is what a swarm seed concentrates on. A seed that draws from all steps seldom gets far with
// any of them. For example, a retry moves only if a group fails a message, changes its protocol
// before the retry is consumed, and then keeps that protocol for half a minute. So a swarm seed
// repeats the rounds of one theme, and mixes them with only a few other features, steps and faults.
type theme struct {
	needs feature
	// groups has, for each group of the applications, the kinds that it may begin with.
	groups []string
	// retries has the limits that those groups may have, where 0 stands for none.
	retries string
	rounds  int
	round   func(g *generator, number int)
}

const (
	pullingKinds = "pull pull orderly"
	poppingKinds = "pop popfifo simple simplefifo push pushfifo"
)

// themes are taken in turn. The catalog is the only theme without applications.
var themes = []theme{
	{grpcCalls, []string{"pull", "pop simple push"}, "0", 3, (*generator).strandRetries},
	{grpcCalls, []string{pullingKinds, poppingKinds, "pull pop"}, "0 0 2", 4, (*generator).redeliverToAll},
	{transactions, []string{"pull pop"}, "0", 4, (*generator).decideDuringChecks},
	{grpcCalls, []string{"push", "simple simplefifo pushfifo", "pull"}, "1 1 2", 4, (*generator).loseDeliveries},
	{0, []string{"pull", pullingKinds}, "0 2", 4, (*generator).replaceMembers},
	{0, nil, "", 4, (*generator).changeCatalog},
}

// generateSwarm writes the script of a seed that concentrates on one theme.
func generateSwarm(seed uint64) script {
	t := themes[seed%uint64(len(themes))]
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 6)), features: t.needs, needsStalls: t.needs.has(transactions)}
	for range 2 {
		g.features |= 1 << g.IntN(len(featureNames))
	}
	names := slices.DeleteFunc(slices.Clone(featureNames), func(name string) bool { return !g.features.has(featureNamed(name)) })
	if t.groups == nil {
		g.setUpCatalog(seed, names)
	} else {
		// A cluster costs several times as much, so only every fourth seed of a theme has one.
		g.cluster = seed/uint64(len(themes))%4 == 3
		g.setUpTheme(seed, names, t)
	}
	for number := range t.rounds {
		t.round(g, number)
		g.work()
	}
	return g.steps
}

func (g *generator) setUpTheme(seed uint64, names []string, t theme) {
	g.setUpForApps(seed, names)
	g.steps[0] = append(g.steps[0], "transactionCheckInterval=2000")
	g.chooseMessageKinds()
	g.liveTopics = []string{"X", "Z"}
	g.openTopics(false)
	for i, kinds := range t.groups {
		name := fmt.Sprint("g", i)
		g.groups = append(g.groups, name)
		g.add("group name=%s topic=X kind=%s filter=%s invisible=2s retries=%s", name, g.oneOf(kinds), g.oneOf("0 0 0 tag sql"),
			g.oneOf(t.retries))
	}
	g.add("wait for=1s")
	for range g.groups {
		g.join()
	}
	g.add("wait for=2s")

	faults := appFaults
	if g.cluster {
		faults = appClusterFaults
	}
	g.workload = g.few(appWorkload)
	g.faults = g.few(faults)
}

func (g *generator) setUpCatalog(seed uint64, names []string) {
	g.cluster = true
	g.setUpCluster(seed, names)
	g.topics = []string{"A"}
	g.create("A")
	g.workload = g.few(slices.Concat(changes, clusterWorkload))
	g.faults = g.few(clusterFaults)
}

// few draws three of the choices, by their weights.
func (g *generator) few(all []choice) (list []choice) {
	weighted := g.weighted(all, 8)
	for range 3 {
		list = append(list, weighted[g.IntN(len(weighted))])
	}
	return list
}

// mayFail writes one of the seed's faults, once in n times. That fault has no others within it.
func (g *generator) mayFail(n int) {
	if g.IntN(n) == 0 {
		g.depth = faultDepthMax
		g.faults[g.IntN(len(g.faults))].write(g)
		g.depth = 0
	}
}

// crashAt ends the master while one of its goroutines is held up at a place; see nextStall.
func (g *generator) crashAt(place string) {
	g.add("stall for=3s at=%s", place)
	if g.cluster {
		g.addAll("kill node=master", "wait for=5s", "rejoin")
	} else {
		g.add("%s", g.oneOf("kill kill powercut"))
	}
}

// produceFailing sends messages of which consumers fail one in oneIn.
func (g *generator) produceFailing(oneIn int, gap string) {
	g.add("produce client=failing topic=X count=%d depth=4 gap=%s size=20 fail=%d", 8+g.IntN(16), gap, oneIn)
}

// strandRetries lets the two groups swap their protocols while both have retries waiting.
func (g *generator) strandRetries(number int) {
	g.produceFailing(1, "1ms")
	g.add("wait for=%s", g.oneOf("300ms 800ms"))
	g.add("convert group=g%d kind=%s", number%2, g.oneOf("pop simple push "+poppingKinds))
	// A member that pulls at once starts at the first message without an ack, and so needs no
	// retry. During a pause the invisible times end, and the retries become the only way to the
	// messages.
	g.add("convert group=g%d kind=%s pause=%s", 1-number%2, g.oneOf(pullingKinds), g.oneOf("0 12s 12s 12s"))

	// Retries move to the pops after about 4 s, and to the pulls after about 34 s.
	for _, seconds := range []int{3, 28} {
		g.add("wait for=%dms", 1000*seconds+g.IntN(2000))
		g.mayFail(4)
	}
	g.add("wait for=%s", g.oneOf("1s 10s 10s"))
}

// redeliverToAll asks for redeliveries, also to a group whose member has left. The broker must then
// guess how that group consumes.
func (g *generator) redeliverToAll(number int) {
	g.produceFailing(6, "10ms")
	g.add("wait for=2s")
	if number == 0 {
		g.addAll("skipretries group="+g.among(g.groups), "wait for=200ms")
		return
	}
	away := g.among(g.consumers)
	g.add("leave client=%s how=close", away)
	g.add("wait for=%s", g.oneOf("1ms 1s 1s 32s"))
	for _, group := range g.groups {
		g.add("redeliver group=%s count=%d gap=%s", group, 2+g.IntN(5), g.oneOf("1ms 200ms"))
	}
	g.add("wait for=%s", g.oneOf("5ms 300ms 2s"))
	g.mayFail(3)
	g.add("join client=%s group=%s", away, g.groupOf[away])
}

// decideDuringChecks lets verdicts, deletions of a topic and crashes fall between the steps of the
// broker's rounds of checks.
func (g *generator) decideDuringChecks(int) {
	for _, topic := range g.liveTopics {
		g.add("produce client=late%s topic=%s count=24 depth=2 gap=1s size=20 kinds=half late=yes grpc=%s", topic, topic, g.grpc())
	}
	g.add("wait for=%ds", 7+g.IntN(4))
	window := checkWindows[g.IntN(len(checkWindows))].function
	switch g.IntN(3) {
	case 0:
		g.crashAt(window)
	case 1:
		g.addAll("stall for=3s at="+window, "recreate topic=Z keep=4s")
	default:
		g.mayFail(2)
	}
	g.add("wait for=3s")
}

// loseDeliveries breaks the connections of consumers whose messages have few attempts to spare.
func (g *generator) loseDeliveries(int) {
	g.produceFailing(2, "100ms")
	for _, client := range g.consumers {
		g.add("break client=%s ours=%s theirs=%s gap=200ms", client, g.oneOf("5ms 300ms"), g.oneOf("0 0 2s"))
	}
	g.add("wait for=%s", g.oneOf("300ms 2s"))
	g.mayFail(3)
	g.add("wait for=%s", g.oneOf("4s 12s"))
}

// replaceMembers makes the queues of pulling groups change hands, also after resets and faults.
func (g *generator) replaceMembers(number int) {
	g.produceFailing(5, "100ms")
	g.add("wait for=1s")
	if number%2 == 0 {
		g.add("rewind group=%s gap=20ms", g.among(g.groups))
	}
	g.produceFailing(5, "1s")
	g.add("wait for=%s", g.oneOf("1s 4s 12s"))
	g.mayFail(2)
	g.add("leave client=%s how=%s", g.among(g.consumers), g.oneOf("close close kill"))
	g.overlap((*generator).join)
	g.overlap((*generator).join)
}

// changeCatalog changes the catalog while the second broker name is away. The four rounds of a
// seed take it away in each of the four ways.
func (g *generator) changeCatalog(number int) {
	ways := []string{"kill", "remove", "isolate", "powercut"}
	topic := g.oneOf("a b")
	g.add("place name=%s", topic)
	for range 2 {
		g.add("setsecond %s", g.sharedChange())
	}
	g.add("second do=%s", ways[number%len(ways)])
	for range 2 + g.IntN(5) {
		g.add("set %s", g.sharedChange())
	}
	g.add("unplace name=%s", topic)
	g.mayFail(3)
	g.add("set %s", g.sharedChange())
	g.add("second do=start")
}

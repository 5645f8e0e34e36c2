package simulation

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/sysio/memnet"
	"peregrine/store"
	"peregrine/store/tiered/tiertest"
	"peregrine/wire/client"
)

// simulation runs one script, on one goroutine within a bubble.
type simulation struct {
	backupDisk *faultfs.FS // has the generations of the step save, or is nil

	model
	node    *node    // in a cluster, the one that the client has last connected to
	cluster *cluster // nil for a lone broker
	clients *memnet.Host
	conn    *client.Conn // nil unless a broker runs
	grpc    grpcClient
	trace   *trace
	outcome *outcome
	history *history
	abort   func() // reports the outcome and ends the process

	collectedAt    uint64    // see collectGarbage
	firstFootprint footprint // of a lone broker, before the applications have used it

	diskUsed     int  // percent
	mayBeFull    bool // a small disk, from a flood until the next catch-up
	tierFails    bool
	throttled    bool      // quotas may be set
	syncFails    bool      // the running process may exit for that reason
	rejecting    time.Time // when the disk was last too full for sends
	seenSynced   time.Time // see history.syncedBefore
	hung         time.Time // when the disk was last seen to hang
	started      time.Time // the last start
	damaged      bool      // files were removed since the last start
	mayListLoss  bool      // see checkLosses
	lostState    bool      // peregrine.state was removed or corrupted at some time
	tierFailed   time.Time // when a fault of the tier has last ended
	lostManifest time.Time // when the manifest of the tier was last removed
	producerAway bool
	handles      []*handle

	producerGroups   []string
	receivesOverGRPC map[string]bool // by group: whether its last pop has
}

// outcome is what a run reports.
type outcome struct {
	// Kind classifies the failure, and is empty without one. Shrinking keeps the kind.
	Kind, Failure string
	Steps         int
	Failovers     int // changes of the master from one node to another
	Changes       int // of settings, that were acknowledged
	Meetings      meetings
	Allowed       map[string]int // messages that were missing or repeated, by allowance
	Forwarded     map[string]int // what has gone through another node than the master
	Counts        map[string]int // what else the model has seen
}

// The keys of Counts that tell how much of its work a run has checked to the end.
const (
	acknowledgedCount = "acknowledged messages"
	keptCount         = "messages that a group got although their log file was allowed to go"
	insistedCount     = "of them still insisted on at the end"
)

// violation is the value of the panic that ends a run.
type violation struct{ kind, text string }

func (s *simulation) fail(kind, format string, args ...any) {
	panic(violation{kind, fmt.Sprintf(format, args...)})
}

// reportViolation is deferred by each goroutine that may call fail. The broker is still running
// then, so the bubble could not end.
func (s *simulation) reportViolation() {
	switch v := recover().(type) {
	case nil:
	case violation:
		s.outcome.Kind = v.kind
		s.outcome.Failure = v.text
		if s.hasSmallDisk() {
			s.traceDisks()
		}
		s.abort()
	default:
		panic(v)
	}
}

// steps are the operations that a script can have.
var steps = map[string]func(*simulation, step){
	"send": (*simulation).send, "sendback": (*simulation).sendBack, "recall": (*simulation).recall,
	"end": (*simulation).end, "producer": (*simulation).producer, "resend": (*simulation).resend,
	"exercise": (*simulation).exercise,

	"consume": (*simulation).consume, "pop": (*simulation).pop, "ack": (*simulation).ack, "hide": (*simulation).hide,
	"reveal":       (*simulation).reveal,
	"consumelight": (*simulation).consumeLight, "consumelite": (*simulation).consumeLite, "audit": (*simulation).audit,

	"create": (*simulation).create, "alter": (*simulation).alter, "delete": (*simulation).delete,
	"deletelight": (*simulation).deleteLight, "clean": (*simulation).clean, "set": (*simulation).set, "reset": (*simulation).reset,
	"unsubscribe": (*simulation).unsubscribe, "flood": (*simulation).flood, "stream": (*simulation).stream,
	"catchup": (*simulation).catchUp,

	"wait": (*simulation).waitStep, "downtime": (*simulation).downtime, "clock": (*simulation).stepClock,
	"disk": (*simulation).fillDisk, "failsync": (*simulation).failSync, "failio": (*simulation).failIO,
	"stall": (*simulation).waitForStall, "saved": (*simulation).waitForSave,
	"lie": (*simulation).lie, "hang": (*simulation).hang, "throttle": (*simulation).throttle,
	"tier": (*simulation).failTier, "complete": (*simulation).completeLate,

	"stop": (*simulation).endProcess, "kill": (*simulation).endProcess, "powercut": (*simulation).endProcess,
	"arm": (*simulation).arm, "switch": (*simulation).switchFeature, "lose": (*simulation).lose,
	"verify": (*simulation).verify, "repair": (*simulation).repair, "restore": (*simulation).restore, "backup": (*simulation).restoreBackup,
	"save":    func(s *simulation, _ step) { s.saveBackup() },
	"undo":    (*simulation).undo,
	"mistake": (*simulation).mistake, "corrupt": (*simulation).corrupt, "migrate": (*simulation).migrate,
}

// clusterSteps are added to steps in a cluster, or replace them. It has none of the others that
// act on the machine.
var clusterSteps = map[string]func(*simulation, step){
	"stop": (*simulation).endNode, "kill": (*simulation).endNode, "powercut": (*simulation).endNode, "wipe": (*simulation).wipe,
	"arm": (*simulation).armNode, "start": (*simulation).startNodes, "disk": (*simulation).fillNodeDisk,
	"cut": (*simulation).cut, "isolate": (*simulation).isolate, "freeze": (*simulation).freeze, "heal": (*simulation).heal,
	"elect": (*simulation).elect, "drainnode": (*simulation).drainNode, "rejoin": (*simulation).rejoin, "wait": (*simulation).waitInCluster,
	"misdirect": (*simulation).misdirect, "lock": (*simulation).lock, "stay": (*simulation).stay,
	"hang": (*simulation).hangNode, "blackout": (*simulation).blackout, "lookup": (*simulation).lookUp,
	"slow": (*simulation).slowDown, "block": (*simulation).blockHAPort, "steady": (*simulation).sendSteadily,
	"second": (*simulation).second, "setsecond": (*simulation).setAtSecond, "place": (*simulation).placeTopic,
	"unplace": (*simulation).unplaceTopic,
}

// simulate runs a script and fills in o. It must be called within a bubble. After a failure it
// calls abort, which must not return.
func simulate(steps script, w io.Writer, o *outcome, abort func()) {
	// A bubble begins in the year 2000. Code that measures from the real start of the process
	// expects to be after that.
	time.Sleep(time.Until(time.Date(2100, time.January, 1, 3, 0, 0, 0, time.UTC)))

	s := newSimulation(steps[0], w, o)
	s.abort = abort
	defer s.reportViolation()
	s.tick()
	s.rejoin(nil)
	for _, step := range steps[1:] {
		o.Steps++
		s.run(step)
	}
	s.finish()
}

func newSimulation(setup step, w io.Writer, o *outcome) *simulation {
	delays := newLatency(setup)
	network := &memnet.Network{Latency: func() time.Duration { return delays.next("link") }}
	s := &simulation{clients: network.Host("10.0.0.9"), outcome: o, producerGroups: []string{producerGroup},
		receivesOverGRPC: map[string]bool{}}
	s.trace = &trace{out: w, began: time.Now(), moves: map[string]int{}}
	watch := &tierWatch{Store: newObjects(setup.text("objects"))}
	shared := &surroundings{network: network, objects: &tiertest.Store{Store: watch}, tier: watch, latency: delays,
		random: &random{Rand: rand.New(rand.NewPCG(uint64(setup.number("seed")), 1))}}
	logger := slog.New(slog.NewTextHandler(s.trace, &slog.HandlerOptions{ReplaceAttr: withoutTime}))
	if setup.name() == "cluster" {
		s.cluster = &cluster{troubled: true}
		for i, ip := range replicaIPs {
			name := fmt.Sprint("n", i)
			s.node = &node{surroundings: shared, name: name, ip: ip, logger: logger.With("node", name)}
			s.node.clockOffset = time.Duration((i+setup.number("seed"))%len(replicaIPs)-1) * setup.duration("skew")
			s.node.setUp(replicaSettings(i), setup)
			s.cluster.nodes = append(s.cluster.nodes, s.node)
		}
	} else {
		s.node = &node{surroundings: shared, name: "the broker", ip: brokerIP, logger: logger}
		s.node.setUp(baseSettings, setup)
	}

	s.model = model{names: map[string]*topicName{}, levelDue: map[int]wall{}, lights: map[string]*lightQueue{},
		byID: map[string]*sent{}, settings: map[string]*setting{}, locks: map[int]queueLock{}, now: time.Now()}
	s.name(retryTopic).current = &topic{topicName: s.name(retryTopic), queues: 1, byID: map[string]*sent{}}
	if s.hasSmallDisk() {
		s.addDeadLetters()
	}
	s.history = s.newHistory()
	return s
}

func (s *simulation) newHistory() *history {
	h := &history{surroundings: s.node.surroundings, s: s, signer: signer{s.credentials()}, topics: map[string]*liveTopic{},
		groups: map[string]*liveGroup{}, apps: map[string]*app{}, messages: map[string]*liveMessage{}, counts: map[string]int{},
		allowed: map[string]int{}}
	for _, n := range s.nodes() {
		h.addrs = append(h.addrs, n.ip)
		h.ahead = max(h.ahead, n.clockOffset)
		h.behind = max(h.behind, -n.clockOffset)
	}
	return h
}

// setupArguments are those of a script's first step that are not keys of broker.conf.
var setupArguments = []string{"seed", "features", "latency", "yield", "shrink", "skew", "dropall", "objects", "capacity"}

// setUp gives a node an empty disk, and the configuration of a script's first step.
func (n *node) setUp(base []string, setup step) {
	n.dropsAll = setup.has("dropall")
	n.capacity = cmp.Or(int64(setup.number("capacity"))<<10, diskBytes)
	n.replaceDisk()
	settings := append(base, "messageIndexEnable=true", "messageDelayLevel=1s 5s 30s 10m 2h")
	for _, name := range setup.list("features") {
		settings = append(settings, strings.Fields(switches[name][1])...)
	}
	for _, setting := range setup[1:] {
		if key, _, _ := strings.Cut(setting, "="); !slices.Contains(setupArguments, key) {
			settings = append(settings, setting)
		}
	}
	n.configure(settings...)
}

func (s *simulation) nodes() []*node {
	if s.cluster != nil {
		return s.cluster.nodes
	}
	return []*node{s.node}
}

func (s *simulation) run(step step) {
	s.trace.printf("%s", step)
	s.node.latency.refocus()
	do := steps[step.name()]
	if s.cluster != nil && clusterSteps[step.name()] != nil {
		do = clusterSteps[step.name()]
	}
	if start := appSteps[step.name()]; start != nil {
		do = s.forApps(start)
	}
	if do == nil {
		panic("unknown step " + step.name())
	}
	do(s, step)

	// The model orders events by their moments, so no two steps may share one.
	time.Sleep(time.Millisecond)
	s.tick()
	s.noticeCrash()
	s.collectGarbage()
	s.checkLosses(step)
	if s.cluster != nil {
		s.checkRoles()
	}
	if line := s.trace.loggedBug(); line != "" {
		s.fail("bug in the log", "%s", line)
	}
}

// forApps turns one of appSteps into a step.
func (s *simulation) forApps(start func(*history, step)) func(*simulation, step) {
	return func(_ *simulation, st step) {
		if s.cluster == nil {
			s.up()
		}
		if s.cluster == nil && s.firstFootprint == nil {
			s.settle()
			s.firstFootprint = s.footprint()
		}
		s.history.mu.Lock()
		start(s.history, st)
		s.history.mu.Unlock()
	}
}

// finish ends all faults, and then everything that is still owed must arrive.
func (s *simulation) finish() {
	s.node.countdown.Store(0)
	s.node.releaseDisk()
	s.rejoin(nil)
	for _, step := range parseScript("disk used=0\ntier fault=none\ncomplete\nproducer") {
		s.run(step)
	}
	if s.syncFails {
		s.run(step{"kill"})
	}
	if s.throttled {
		s.run(step{"throttle"})
	}
	s.finishApps()
	if s.hasSmallDisk() {
		// The deliveries of the next hours may fill the disk again, so consumers must be at work.
		s.run(step{"clock", "by=3h"})
		s.run(step{"catchup"})
		s.rejoin(nil)
	}
	s.run(step{"clock", "by=" + millis(int64(s.wallMax-s.wall)).String()})
	s.run(step{"audit"})
	s.drain()
	s.countInsisted()

	// Whatever a feature has kept while it was off must be there again, and so must what is due in
	// the next hours.
	for _, name := range []string{"tier", "compaction"} {
		if s.wasOn(name) && !s.node.isOn(name) {
			s.run(step{"switch", "what=" + name})
		}
	}
	s.checkPasswords() // before retention takes the log
	s.run(step{"clock", "by=3h"})
	s.run(step{"audit"})
	if s.cluster != nil {
		s.compareWithCatalog()
		s.compareReplicas()
	} else {
		s.checkLeftovers()
		s.run(step{"stop"})
		s.run(step{"verify"})
	}
	s.checkPasswords()
	if name := s.node.objects.Rewritten(); name != "" {
		s.fail("rewritten object", "the tier's object %s was put with two contents", name)
	}
	s.countMeetings()
	s.clients.Close()
	time.Sleep(time.Hour) // for the timers that are still pending
}

func (s *simulation) wasOn(name string) bool {
	return strings.Contains(strings.Join(s.node.settings, " "), switches[name][1])
}

func (s *simulation) countInsisted() {
	maps.Copy(s.outcome.Counts, s.history.counts)
	maps.Copy(s.outcome.Counts, s.trace.movedRetries())
	s.countCrashesInRetention()
	s.outcome.Counts[coldPops] = int(s.node.latency.coldPops.Load())
	for name, n := range s.history.allowed {
		s.outcome.Allowed[name] += n
	}
	for _, m := range s.messages {
		if m.result == nil {
			continue
		}
		s.outcome.Counts[acknowledgedCount]++
		if m.never == "" && m.doubt == nil && !m.waived && s.isUsable(m.topic) {
			s.outcome.Counts[insistedCount]++
		}
	}
}

func (s *simulation) countMeetings() {
	for _, m := range s.messages {
		for pair := range m.features.pairs() {
			s.outcome.Meetings[pair]++
		}
	}
}

func (s *simulation) allowed(a *allowance) { s.outcome.Allowed[a.name]++ }

func (s *simulation) conditions() conditions {
	const noticeTime = 15 * time.Second
	c := conditions{cfg: s.node.cfg, running: s.node.process != nil, diskUsed: s.diskUsed, tierFails: s.tierFails,
		mayReject: s.diskUsed > 85 || s.now.Sub(s.rejecting) < noticeTime, tierMayFail: s.tierFails || s.now.Sub(s.tierFailed) < noticeTime}
	if s.node.hangs() || s.now.Sub(s.hung) < time.Second {
		c.cutShort = true
		c.mayReject = true
	}
	if s.hasSmallDisk() {
		c.diskUsed = max(c.diskUsed, smallDiskUsed)
		c.mayReject = c.mayReject || s.mayBeFull
	}
	if s.cluster != nil {
		// Some node may always be at work, but only in a whole cluster is that work sure to last.
		c.running = true
		c.cutShort = s.cluster.troubled
		c.mayReject = s.isTroubled()
		for _, n := range s.cluster.nodes {
			c.fullestNode = max(c.fullestNode, n.diskUsed, c.diskUsed)
		}
	}
	return c
}

// clock reads the master's clock, so a failover may step it.
func (s *simulation) clock() wall {
	if s.cluster != nil && s.cluster.elected != nil {
		return wall(s.cluster.elected.millis())
	}
	return wall(s.node.millis())
}

// tick brings the model up to date. Call it before and after each change of the conditions.
func (s *simulation) tick() {
	s.elapse(s.conditions(), s.clock())
	if s.node.hangs() {
		s.hung = s.now
	}
	if s.cluster != nil {
		s.observe()
	}
	if s.isDisturbed() {
		s.history.disturb(fault{})
	} else {
		s.history.endFault()
	}
}

// isDisturbed reports whether applications may see failures or delays now, or at any instant.
func (s *simulation) isDisturbed() bool {
	c := s.conditions()
	if c.tierMayFail || s.throttled {
		return true
	}
	if s.cluster != nil {
		return s.cluster.troubled
	}
	mayCrash := s.syncFails || s.node.countdown.Load() > 0
	return !s.node.runs() || s.conn == nil || mayCrash || c.mayReject
}

// up starts a broker unless one runs. When it returns, s.conn is connected.
func (s *simulation) up() {
	if s.cluster != nil {
		s.findMaster()
		return
	}
	for s.noticeCrash(); s.node.process == nil; s.noticeCrash() {
		s.tick()
		s.trace.printf("(start)")
		err := s.start()
		s.tickStarting()
		switch {
		case s.node.process.dead.Load():
		case err == nil:
			s.started = time.Now()
			s.damaged = false
			s.connect()
			s.settleTopics()
		case errors.As(err, new(*store.RefusedError)) && s.tierUsed && !s.node.isOn("tier"):
			// The store may need what only the tier has.
			s.trace.printf("(the start is refused: %v)", err)
			s.down(killed)
			s.node.set("tier", true)
		case s.diskUsed >= 100 || s.tierFails && s.node.isOn("tier"):
			// A start may need to write, or to read the tier. It must be possible to repeat it.
			s.trace.printf("(the start failed: %v)", err)
			s.down(killed)
			s.setDiskUsed(0)
			s.failTier(step{"tier", "fault=none"})
		default:
			s.fail("no start", "the broker does not start: %v", err)
		}
	}
}

// start waits for the node to start. That may need disk space, which it gets after a while.
func (s *simulation) start() error {
	done := make(chan error, 1)
	p := s.node.newProcess()
	go func() { done <- s.node.start(p) }()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(time.Minute):
		}
		s.tickStarting()
		switch {
		case s.diskUsed > 85:
			s.setDiskUsed(0)
		case s.tierFails:
			s.failTier(step{"tier", "fault=none"})
		default:
			s.fail("stuck start", "the broker has not started after a minute")
		}
	}
}

func (s *simulation) tickStarting() {
	starting := s.conditions()
	starting.cutShort = true
	s.elapse(starting, s.clock())
}

// down ends the process, if one runs.
func (s *simulation) down(how ending) {
	p := s.node.process
	if p == nil {
		return
	}
	s.tick()
	s.history.disturb(fault{})
	midway := p.dead.Load()
	if how == powerCut && !midway && !s.syncFails {
		s.seenSynced = s.history.syncedBefore(s.node)
	}
	if how != stopped {
		s.node.crash(p, how)
	}
	s.disconnect()
	crashed := p.dead.Load()
	s.node.releaseDisk()
	running := s.conditions()
	how = s.node.stop()
	s.trace.printf("(ended by %s)", how)
	if !crashed {
		// The broker has worked during its shutdown, but no task is certain to have finished.
		running.cutShort = true
		s.elapse(running, s.clock())
	}
	time.Sleep(time.Millisecond)
	s.tick()
	if how == powerCut && p.store != nil {
		s.noteDeletions(int64(p.store.MinPhy()))
	}
	ending := s.faultOf(how)
	ending.newMasters = 1
	s.history.disturb(ending)
	s.ended(how, s.conditions())

	if err := p.fatal.Load(); err != nil && !s.syncFails {
		s.fail("fatal error", "the broker has exited: %v", *err)
	}
	if files, _ := p.disk.Open(); files > 0 {
		s.fail("open files", "the broker has left %d files open", files)
	}
	s.node.fillDisk(s.diskUsed) // it may have changed since the crash
	s.syncFails = false
	if err := s.node.disk.CheckSpace(); err != nil {
		s.fail("unallocated write", "%v", err)
	}
	if midway || !crashed && how != stopped {
		s.verify(nil) // a script cannot know when an armed crash comes
	}
}

// faultOf returns what the end of all processes may have done to the applications.
func (s *simulation) faultOf(how ending) fault {
	f := fault{crash: how != stopped, failsIO: s.syncFails}
	if how != powerCut {
		return f
	}
	f.undoesAfter = latest(s.synced.before, s.seenSynced, always)
	if !s.node.cfg.SyncFlushed() {
		f.losesAfter = f.undoesAfter
	}
	return f
}

// noticeCrash cleans up after a process that has ended within a step.
func (s *simulation) noticeCrash() {
	if s.cluster != nil {
		s.reapDead()
	} else if p := s.node.process; p != nil && p.dead.Load() {
		s.down(killed)
	}
}

// trace is the record of a run: the steps, and the broker's log.
type trace struct {
	began       time.Time
	handingOver atomic.Bool // a master has logged that; see keepSending

	mu      sync.Mutex // guards the rest
	out     io.Writer
	bug     string
	corrupt bool // a recovery has skipped a part of the log
	// diskFull means that a broker has reported a full disk; see takeDiskFull.
	diskFull bool
	// slowSlave is the IP address of the last slave that a master has found slow, and setSize the
	// size of the last SyncStateSet that a master has proposed with success.
	slowSlave string
	setSize   int
	moves     map[string]int // see countMoves
}

func (t *trace) printf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	fmt.Fprintf(t.out, "%11.6f %s\n", time.Since(t.began).Seconds(), fmt.Sprintf(format, args...))
}

// bugWord does not match within the random name of a history.
var bugWord = regexp.MustCompile(`\bBUG\b`)

var (
	slowSlaveLine  = regexp.MustCompile(`msg="removing a slow slave .* remote=([\d.]+):`)
	changedSetLine = regexp.MustCompile(`msg="changed a SyncStateSet" .* broker=` + brokerName + ` set="?\[([\d ]+)\]`)
)

// Write takes a line of the broker's log.
func (t *trace) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	t.printf("    %s", text)
	t.mu.Lock()
	defer t.mu.Unlock()
	if bugWord.MatchString(text) {
		t.bug = text
	}
	if strings.Contains(text, `msg="handing over to a successor"`) {
		t.handingOver.Store(true)
	}
	t.corrupt = t.corrupt || strings.Contains(text, "skipping corrupt log range") || strings.Contains(text, "plan fill")
	t.diskFull = t.diskFull || strings.Contains(text, diskFullText)
	if match := slowSlaveLine.FindStringSubmatch(text); match != nil {
		t.slowSlave = match[1]
	}
	if match := changedSetLine.FindStringSubmatch(text); match != nil {
		t.setSize = len(strings.Fields(match[1]))
	}
	t.countMoves(text)
	return len(line), nil
}

// isRemovedAsSlow reports whether the controllers have agreed to go on without n, one of so many
// replicas. A series of random disk latencies can cause that without any fault.
func (t *trace) isRemovedAsSlow(n *node, replicas int) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.slowSlave == n.ip && t.setSize == replicas-1
}

func (t *trace) loggedBug() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.bug
}

// takeDiskFull reports whether a broker has found its disk full since the last call.
func (t *trace) takeDiskFull() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	wasFull := t.diskFull
	t.diskFull = false
	return wasFull
}

func (t *trace) sawDiskFull() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.diskFull
}

func (t *trace) sawCorruption() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.corrupt
}

func withoutTime(_ []string, a slog.Attr) slog.Attr {
	if a.Key == slog.TimeKey {
		return slog.Attr{}
	}
	return a
}

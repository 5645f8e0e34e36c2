package simulation

import (
	"math/rand/v2"
	"path"
	"slices"
	"sync/atomic"
	"time"

	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// undo restores all nodes to a moment from a backup that is taken after that moment. For the
// model it is a kill of all nodes, since nothing that happens after that kill may be left. With
// interrupt, a first run of the backup meets a crash; see interruptBackup.
func (s *simulation) undo(st step) {
	if !s.killsForUndo() {
		return
	}
	time.Sleep(2 * time.Second) // a backup counts whole seconds
	moment := time.UnixMilli(int64(s.node.millis())).Add(s.history.ahead - s.node.clockOffset)
	time.Sleep(time.Second + s.history.ahead + s.history.behind)

	// The model insists on the messages that were owed at the moment, so retention must now rest.
	settings := map[*node][]string{}
	for _, n := range s.nodes() {
		settings[n] = slices.Clone(n.settings)
		n.configure("cleanResourceInterval=3600000")
		n.disk.SetCapacity(diskBytes, 0)
	}
	s.makeMistakes(s.topics()[:len(s.topics())/2])
	s.killUnnoticed(s.startUnnoticed())
	s.makeMistakes(s.topics()[len(s.topics())/2:])
	s.interruptBackup(st.number("interrupt"))
	if err := s.save(s.startUnnoticed(), func(*node) {}); err != nil {
		s.fail("failed backup", "%v", err)
	}

	for _, n := range s.nodes() {
		s.killUnnoticed(n)
		n.settings = settings[n]
		n.configure()
		s.restoreOn(n, s.backupDisk.Kill(), moment)
	}
	s.backupDisk = nil
	s.mayRestartLights()
	if s.trace.sawCorruption() { // the base snapshot may be older than the hole, whatever was saved since
		s.mayRepeatPops(popLogGap)
	}
	s.outcome.Counts[undoneMistakes]++
	if s.cluster != nil {
		s.cluster.epoch = 0 // the controllers are new too
		s.rejoin(nil)
	}
	s.audit(st)
}

// killsForUndo kills all nodes unless the step does not apply, and reports whether each has a
// base snapshot. A node has none while its disk is full, or just after retention has deleted the
// last.
func (s *simulation) killsForUndo() bool {
	// A restored broker needs a copy of its tier, and a second broker name a backup of its own.
	if s.tierUsed || s.diskUsed > 0 || (s.cluster != nil && s.cluster.second != nil) {
		return false
	}
	s.rejoin(nil)
	s.node.countdown.Store(0)
	s.up()
	s.tick()
	// A time names no single moment while the clock is set back.
	isSetBack := s.wall < s.wallMax-wall((s.history.ahead+s.history.behind).Milliseconds()) || s.node.skew.Load() < 0
	if isSetBack || s.syncFails {
		return false
	}
	if s.cluster == nil {
		s.down(killed)
		return s.node.hasBase()
	}
	for _, name := range []string{"slave", "other", "master"} {
		s.endNode(step{"kill", "node=" + name})
	}
	s.disconnect()
	return !slices.ContainsFunc(s.nodes(), func(n *node) bool { return !n.hasBase() })
}

// hasBase compares names, which begin with log offsets of the same length.
func (n *node) hasBase() bool {
	entries, _ := n.disk.ReadDir(path.Join(root, "peregrine.bases"))
	for _, e := range entries {
		for start := range n.logFiles() {
			if e.Name[0] == '0' && e.Name >= start {
				return true
			}
		}
	}
	return false
}

// startUnnoticed starts the nodes that are down without telling the model, and returns the master.
func (s *simulation) startUnnoticed() *node {
	if s.cluster == nil {
		if s.node.process == nil {
			if err := s.node.start(s.node.newProcess()); err != nil {
				s.fail("no start", "the broker does not start: %v", err)
			}
		}
		return s.node
	}
	for began := time.Now(); time.Since(began) < rejoinMax; time.Sleep(100 * time.Millisecond) {
		for _, n := range s.nodes() {
			if n.process == nil {
				n.serve()
			}
		}
		if s.cluster.isWhole() {
			return s.cluster.master()
		}
	}
	s.fail("no recovery", "the cluster does not become whole; %v", s.cluster)
	return nil
}

// killUnnoticed kills a node. In a cluster, it waits for the successor of a master.
func (s *simulation) killUnnoticed(n *node) {
	n.crash(n.process, killed)
	if s.cluster == nil {
		n.stop()
		return
	}
	s.reapDead()
	others := slices.DeleteFunc(slices.Clone(s.nodes()), func(other *node) bool { return other == n })
	for began := time.Now(); others[0].runs() && others[1].runs() && s.cluster.master() == nil; time.Sleep(100 * time.Millisecond) {
		if time.Since(began) > failoverMax {
			s.fail("no failover", "%s has no successor; %v", n.name, s.cluster)
		}
	}
}

// makeMistakes adds messages to some topics, lets their groups skip and pop, and deletes the
// topics. Meanwhile the broker delivers what is due. A request may be refused, as a send without a
// key is.
func (s *simulation) makeMistakes(list []*topic) {
	addr := s.startUnnoticed().addr()
	for _, t := range list {
		s.ask(addr, wire.RequestSendMessage, &wire.SendMessageHeader{ProducerGroup: []byte(producerGroup), Topic: []byte(t.name),
			DefaultTopic: []byte("TBW102"), Properties: encodeProperties("KEYS", "k0", "UNIQ_KEY", "mistake")}, []byte("mistake"))
		s.ask(addr, wire.RequestUpdateConsumerOffset,
			&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: pullGroup, Topic: t.name, CommitOffset: int64(len(t.messages))}, nil)
		s.ask(addr, wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: popGroup, Topic: t.name, QueueID: -1,
			MaxMsgNums: 32, InvisibleTime: (1000 * time.Hour).Milliseconds()}, nil)
	}
	time.Sleep(3 * time.Second)
	for _, t := range list {
		if r := s.ask(addr, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: t.name}, nil); r.ok() {
			s.outcome.Counts[undoneDeletions]++
		}
	}
}

// interruptBackup runs a backup that meets a crash. An even number kills its source at a request,
// and an odd number cuts the power of the backup's machine at a change of its disk.
func (s *simulation) interruptBackup(number int) {
	var left atomic.Int64
	left.Store(int64(number / 2))
	var image *faultfs.FS
	master := s.startUnnoticed()
	disk := s.openBackupDisk()
	disk.Observe(func(e faultfs.Event) {
		if number%2 == 1 && e.Done && e.Op&(faultfs.OpRename|faultfs.OpSyncDir) != 0 && left.Add(-1) == 0 {
			image = disk.PowerCut(rand.New(rand.NewPCG(uint64(number), 0)))
		}
	})
	s.traceError(s.save(master, func(source *node) {
		if number%2 == 0 && left.Add(-1) == 0 {
			source.crash(source.process, killed)
		}
	}))
	disk.Observe(nil)
	if image != nil {
		s.backupDisk = image
	}
	for _, n := range s.nodes() {
		if !n.runs() {
			s.killUnnoticed(n)
		}
	}
}

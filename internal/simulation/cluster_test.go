package simulation

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/broker"
	"peregrine/internal/sysio"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// clientTimeout is how long a client of a cluster with faults waits for a response. It exceeds
	// slaveTimeout.
	clientTimeout = 6 * time.Second
	// routeInterval is how often clients refresh their routes, as the Java client does.
	routeInterval = 30 * time.Second
	// outageMax is how long the client goes without a master before the operator ends all faults.
	outageMax = 12 * time.Second
	// rejoinMax is how long a cluster without faults may take to have all its replicas in sync.
	rejoinMax = 2 * time.Minute
)

// cluster is the part of a simulation with three nodes. It looks into them only for what an
// operator sees too: roles, epochs, log ends and readiness.
type cluster struct {
	nodes  []*node
	second *secondBroker // nil until a step needs it
	reaped []*process

	epoch   int32          // the highest so far
	elected *node          // the last that was seen to serve as master
	serving *broker.Broker // its broker at that time

	// troubled is set from the start of a fault or a handover until the cluster is whole again and
	// the client has found its master. Only then may requests fail, unless it is seamless.
	troubled bool
	planned  bool // the trouble is only a handover
	seamless bool // and no process ends for it
	damage
	diskFault time.Time // when a disk was last seen to be full or to hang
	repowered time.Time // when it was last whole again after a machine had lost power

	// connected was the master when the client last looked for one. It need not be on s.node.
	connected  *broker.Broker
	process    *process  // of s.node, when the client connected
	namesrv    int       // the index of the one that it asks first
	routeUntil time.Time // when it asks again
	heartbeat  time.Time // when it has last sent one
	home       *node     // where it stays, or nil
}

// master returns the node that serves as the master of the latest epoch, or nil.
func (c *cluster) master() *node {
	for _, n := range c.nodes {
		if b := n.broker(); b != nil && b.Replication().Master != nil && b.RoleErr() == nil {
			if epoch, _, _ := b.Position(); epoch >= c.epoch {
				return n
			}
		}
	}
	return nil
}

// isWhole reports whether there is no fault, and all replicas are in sync and have the whole log.
func (c *cluster) isWhole() bool {
	master := c.master()
	if c.hasFault() || master == nil {
		return false
	}
	_, end, confirmed := master.broker().Position()
	status := master.broker().Replication().Master
	if status == nil { // it has just been replaced
		return false
	}
	complete := 1
	for _, slave := range status.Slaves {
		if slave.InSync && slave.LagBytes == 0 {
			complete++
		}
	}
	return confirmed == end && min(complete, status.InSync) == len(c.nodes) &&
		!slices.ContainsFunc(c.nodes, func(n *node) bool { return !n.isReady() })
}

func (c *cluster) String() string {
	var states []string
	for _, n := range c.nodes {
		state := "down"
		if b := n.broker(); b != nil {
			epoch, end, confirmed := b.Position()
			state = fmt.Sprintf("epoch %d, end %d, confirmed %d, %+v", epoch, end, confirmed, n.process.instance.Readiness())
		}
		states = append(states, n.name+": "+state)
	}
	return strings.Join(states, "; ")
}

// nodeNamed takes a number, or master, slave or other, which is the second slave. Without a master,
// the last one counts.
func (c *cluster) nodeNamed(name string) *node {
	if i, err := strconv.Atoi(name); err == nil {
		return c.nodes[i]
	}
	distance := map[string]int{"master": 0, "slave": 1, "other": 2}[name]
	return c.nodes[(slices.Index(c.nodes, c.elected)+distance)%len(c.nodes)]
}

// isTroubled reports whether requests may fail.
func (s *simulation) isTroubled() bool {
	return s.cluster != nil && s.cluster.troubled && !s.cluster.seamless
}

// onMaster reports whether the client's requests go to the broker that has the present state, and
// have done so since the last call of up.
func (s *simulation) onMaster() bool {
	c := s.cluster
	if s.conn == nil || c == nil {
		return s.conn != nil
	}
	master := c.master()
	return master != nil && master.broker() == c.connected && s.node.runs() && s.node.process == c.process && c.hasMasterInReach(s.node)
}

// observe enters the elections since its last call.
func (s *simulation) observe() {
	c := s.cluster
	for _, n := range c.nodes {
		if n.diskUsed > 0 || n.hangs() {
			c.diskFault = time.Now()
		}
		if n.broker() == nil {
			continue
		}
		if epoch, _, _ := n.broker().Position(); epoch > c.epoch {
			// On a small disk, a burst of acknowledgements can fill the master, which then hands
			// over.
			if !c.troubled && n.capacity < diskBytes && s.trace.sawDiskFull() {
				c.planned = false
				c.seamless = false
				c.troubled = true
			}
			if !c.troubled {
				s.fail("needless election", "a cluster without faults has gone to epoch %d", epoch)
			}
			c.epoch = epoch
			s.failedOver(c.planned)
		}
	}
	master := c.master()
	if master != nil && master.broker() != c.serving {
		// What the client has told a deposed master since the election is lost as well.
		s.failedOver(c.planned)
		c.serving = master.broker()
	}
	if master != nil && master != c.elected {
		if c.elected != nil {
			s.outcome.Failovers++
		}
		s.trace.printf("(%s is the master in epoch %d)", master.name, c.epoch)
		c.elected = master
	}
}

// isEpochFinal reports whether a leading controller confirms the master's epoch. Until one leads,
// the Raft log may hold an election that was proposed during the fault, and is committed after it.
func (s *simulation) isEpochFinal() bool {
	request := &wire.GetReplicaInfoRequestHeader{BrokerName: brokerName}
	for _, at := range s.cluster.nodes {
		if r := s.ask(at.ip+controllerPort, wire.RequestControllerGetReplicaInfo, request, nil); r.ok() {
			h := header[wire.MasterHeader](s, r.Command)
			return h.MasterEpoch != nil && *h.MasterEpoch == s.cluster.epoch && !h.HandOver
		}
	}
	return false
}

// noticeRecovery ends the trouble if it is over.
func (s *simulation) noticeRecovery() {
	c := s.cluster
	// A master notices only after a while that its disk works, and may be replaced meanwhile.
	if !c.troubled || s.mayBeFull || !s.onMaster() || !c.isWhole() || time.Since(c.diskFault) < recoveryTime {
		return
	}
	if c.seamless {
		s.tick()
		s.checkRegistered()
	} else if slices.ContainsFunc(c.nodes, func(n *node) bool { return !s.findsMaster(n) }) || !s.isEpochFinal() {
		return
	}
	s.dropEndedGRPC()
	s.tick()
	s.trace.printf("(the cluster is whole)")
	c.seamless = false
	c.troubled = false
	if c.wiped != nil || c.unpowered != nil {
		c.repowered = time.Now()
	}
	c.damage = damage{}
	s.started = time.Now() // no request from before can still take effect
}

// reapDead cleans up after the processes that have ended.
func (s *simulation) reapDead() {
	for _, n := range s.cluster.nodes {
		if n.process == nil || n.runs() {
			continue
		}
		p := n.reap()
		s.cluster.reaped = append(s.cluster.reaped, p)
		s.trace.printf("(%s has ended by %s)", n.name, p.ending)
		// A start may need to write, or to read the tier.
		if err := p.fatal.Load(); err != nil && !p.metFaultyDisk && !s.conditions().tierMayFail {
			s.fail("fatal error", "%s has exited: %v", n.name, *err)
		}
		n.fillDisk(n.diskUsed)
	}
}

// findMaster is up for a cluster. The client may end up at a node that has no master in reach.
func (s *simulation) findMaster() {
	c := s.cluster
	for began := time.Now(); ; s.pause(250 * time.Millisecond) {
		if c.troubled {
			s.pause(time.Millisecond) // the client notices if its connection has been closed
		}
		if s.conn == nil || !time.Now().Before(c.routeUntil) {
			s.followRoute()
		}
		if s.conn != nil && time.Since(c.heartbeat) >= heartbeatInterval {
			c.heartbeat = time.Now()
			s.announceProducer()
		}
		if s.conn != nil && c.connected != c.serving {
			c.connected = c.serving
			s.settleTopics()
		}
		if s.conn != nil {
			s.noticeRecovery()
			return
		}
		if time.Since(began) > outageMax && c.hasFault() {
			s.endFaults()
		}
		if time.Since(began) > rejoinMax {
			s.fail("no master", "the client finds no master; %v", c)
		}
	}
}

// pause lets time pass, whether or not the client has a connection.
func (s *simulation) pause(d time.Duration) {
	end := time.Now().Add(d)
	s.sleep(d)
	time.Sleep(time.Until(end))
	s.tick()
	s.reapDead()
}

// followRoute connects to the node where the client stays, or to the master that a name server
// names.
func (s *simulation) followRoute() {
	c := s.cluster
	if c.home != nil && c.home.runs() {
		s.turnTo(c.home)
		if s.conn != nil {
			return
		}
	}
	var routed *node
	for i := 0; i < len(c.nodes) && routed == nil; i++ {
		if routed = s.routeAt(c.nodes[c.namesrv]); routed == nil {
			c.namesrv = (c.namesrv + 1) % len(c.nodes)
		}
	}
	if routed != nil {
		s.turnTo(routed)
	} else if !c.seamless {
		s.disconnect()
	}
}

// turnTo connects to n, unless the client is there.
func (s *simulation) turnTo(n *node) {
	c := s.cluster
	c.routeUntil = time.Now().Add(routeInterval)
	if n == s.node && s.conn != nil && n.process == c.process {
		return
	}
	s.sleep(time.Millisecond) // for the checks that have arrived
	s.disconnect()
	s.tick()
	s.trace.printf("(the client turns to %s)", n.name)
	s.node = n
	c.process = n.process
	c.connected = nil
	c.heartbeat = time.Now()
	s.connect()
}

// refreshRoute makes the client ask another name server before its next step.
func (c *cluster) refreshRoute() {
	if !c.routeUntil.IsZero() {
		c.routeUntil = time.Time{}
		c.namesrv = (c.namesrv + 1) % len(c.nodes)
	}
}

// routeAt returns the master according to the name server of n, or nil.
func (s *simulation) routeAt(n *node) *node {
	var route wire.TopicRouteData
	r := s.ask(n.ip+namesrvPort, wire.RequestGetRouteInfoByTopic, &wire.GetRouteInfoRequestHeader{Topic: brokerName}, nil)
	if !r.ok() || wire.DecodeBody(r.Body, &route) != nil || len(route.BrokerDatas) == 0 {
		return nil
	}
	for _, master := range s.cluster.nodes {
		if master.addr() == route.BrokerDatas[0].BrokerAddrs[0] {
			return master
		}
	}
	return nil
}

func (s *simulation) dial(addr string) (*client.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	return client.Security{Network: s.clients, Credentials: s.credentials()}.Dial(ctx, addr, wire.EncodingBinary)
}

// ask makes one request on a connection of its own.
func (s *simulation) ask(addr string, code wire.RequestCode, header any, body []byte) response {
	conn, err := s.dial(addr)
	if err != nil {
		return response{code: noResponse}
	}
	defer conn.Close()
	return callOn(conn, 3*time.Second)(code, header, body)
}

// callOn returns a caller for a connection that the model does not follow.
func callOn(conn *client.Conn, timeout time.Duration) caller {
	return func(code wire.RequestCode, header any, body []byte) response {
		cmd, err := conn.Do(client.Request{Code: code, Header: header, Body: body}, timeout)
		if err != nil {
			return response{code: noResponse}
		}
		return response{Command: cmd, code: wire.ResponseCode(cmd.Code)}
	}
}

// rejoin ends all faults, and waits until the cluster is whole. Full disks need consumers for that.
func (s *simulation) rejoin(step) {
	c := s.cluster
	if c == nil {
		return
	}
	s.endFaults()
	if s.mayBeFull {
		s.catchUp(nil)
	}
	began := time.Now()
	for pause := 10 * time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		if !s.onMaster() {
			c.refreshRoute()
		}
		s.up()
		if !c.troubled {
			return
		}
		if time.Since(began) > rejoinMax {
			s.fail("no recovery", "the cluster does not become whole; %v", c)
		}
		s.pause(pause)
		s.startNodes(nil) // one may have exited for a fault that has just ended
		s.undoDrains()    // or have been reopening its store
	}
}

// compareReplicas ends a run. Each replica must have the same log, and serve the same state.
func (s *simulation) compareReplicas() {
	c := s.cluster
	for range c.nodes {
		for _, step := range parseScript("rejoin\nelect node=slave\nrejoin\naudit") {
			s.run(step)
		}
	}
	s.drain() // no group may have lost its position
	s.compareLogs()
	for _, name := range []string{"slave", "other", "master"} {
		s.run(step{"stop", "node=" + name})
	}
	s.disconnect()
	for _, p := range c.reaped {
		<-p.exited
		// A shutdown that a hanging disk has outlasted leaves the rest to the end of the process.
		gaveUp := p.fatal.Load() != nil && strings.Contains((*p.fatal.Load()).Error(), "the shutdown did not finish")
		if files, _ := p.disk.Open(); files > 0 && !gaveUp {
			s.fail("open files", "the process that ended by %s at %.6f has left %d files open", p.ending,
				p.endedAt.Sub(s.trace.began).Seconds(), files)
		}
	}
	for _, s.node = range c.nodes {
		s.verify(nil)
	}
	s.compareOwners()
}

// compareOwners fails if an entry counts for different accounts on two stopped replicas. No request
// shows that, so it reads their files.
func (s *simulation) compareOwners() {
	seen := map[string]string{}
	for _, n := range s.cluster.nodes {
		for entry, owner := range n.entryOwners() {
			if other, known := seen[entry]; known && other != owner {
				s.fail("different owners", "%s counts for %q on %s, and for %q on another node", entry, owner, n.ip, other)
			}
			seen[entry] = owner
		}
	}
}

func (n *node) entryOwners() map[string]string {
	var files struct {
		TopicConfigTable, SubscriptionGroupTable, OffsetTable map[string]struct{ PeregrineOwner string }
		PeregrineOwners                                       map[string][]string
	}
	for _, name := range []string{"topics.json", "subscriptionGroup.json", "consumerOffset.json", "lmqConsumerOffset.json"} {
		data, _ := sysio.ReadFile(n.disk, path.Join(n.cfg.StorePathRootDir, "config", name))
		_ = json.Unmarshal(data, &files) // one of the last two is missing
	}
	all := map[string]string{}
	for name, topic := range files.TopicConfigTable {
		all["topic "+name] = topic.PeregrineOwner
	}
	for name, group := range files.SubscriptionGroupTable {
		all["group "+name] = group.PeregrineOwner
	}
	for pair := range files.OffsetTable {
		all[pair] = ""
	}
	for owner, pairs := range files.PeregrineOwners {
		for _, pair := range pairs {
			all[pair] = owner
		}
	}
	return all
}

// compareLogs compares the files that two replicas both have, up to the shorter log's end.
func (s *simulation) compareLogs() {
	s.settle()
	first := s.cluster.nodes[0]
	for i, n := range s.cluster.nodes {
		other := s.cluster.nodes[(i+1)%len(s.cluster.nodes)]
		_, end, _ := n.broker().Position()
		_, otherEnd, _ := other.broker().Position()
		theirs := other.logFiles()
		for name, ours := range n.logFiles() {
			start, _ := strconv.ParseInt(name, 10, 64)
			size := min(int64(min(end, otherEnd))-start, first.cfg.MappedFileSizeCommitLog)
			if theirs[name] != nil && size > 0 && !bytes.Equal(ours[:size], theirs[name][:size]) {
				s.fail("different logs", "%s and %s differ in the log file %s", n.name, other.name, name)
			}
		}
	}
}

// logFiles returns the contents of the log's files, by name.
func (n *node) logFiles() map[string][]byte {
	files := map[string][]byte{}
	for _, dir := range n.cfg.LogDirs() {
		entries, _ := n.disk.ReadDir(dir)
		for _, e := range entries {
			data, _ := sysio.ReadFile(n.disk, path.Join(dir, e.Name)) // retention may have deleted it
			files[e.Name] = data
		}
	}
	return files
}

// elect hands over to a node, as "peregrine controller elect" does, and waits for the election. If
// the node is not in the SyncStateSet, it keeps trying for a few seconds. See also sendDuring.
func (s *simulation) elect(st step) {
	c := s.cluster
	n := c.nodeNamed(cmp.Or(st.text("node"), "slave"))
	s.beginHandover()
	epoch := c.epoch
	s.sendDuring(st, func() {
		for end := time.Now().Add(5 * time.Second); time.Now().Before(end) && c.epoch == epoch && n != c.master(); {
			s.requestElection(n)
			s.pause(50 * time.Millisecond)
		}
	})
	if c.planned && c.epoch == epoch && n != c.master() {
		s.fail("no handover", "%s cannot be elected; %v", n.name, c)
	}
}

func (s *simulation) requestElection(n *node) {
	b := n.broker()
	if b == nil || b.Replication().BrokerID < 1 {
		return // it does not know its id yet
	}
	request := &wire.ElectMasterRequestHeader{ClusterName: n.cfg.BrokerClusterName, BrokerName: brokerName,
		BrokerID: b.Replication().BrokerID, DesignateElect: true}
	s.askControllers(wire.RequestControllerElectMaster, request)
}

// askControllers asks one controller after another, and reports whether the leader has agreed.
func (s *simulation) askControllers(code wire.RequestCode, header any) bool {
	return slices.ContainsFunc(s.cluster.nodes, func(at *node) bool { return s.ask(at.ip+controllerPort, code, header, nil).ok() })
}

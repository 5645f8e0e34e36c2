package controller

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// How the members change
//
// A controller is a nonvoter on its way in and on its way out: it gets the Raft log, but does not
// count towards a majority. Each request takes one step, which it derives from Raft's configuration
// alone, and the tool repeats the request until nothing is pending. So any leader can continue a
// change after any crash.
//
// A new controller gets its vote only when it has the log and receives the heartbeats of all
// running brokers. If it became the leader earlier, it would take those brokers for dead. All other
// members must also have stored the entry with its address by then, because they accept no
// connection from a controller that they do not know.
//
// A controller that leaves loses its vote first, and is removed in a second step. The reason is
// survey, in which a controller with an empty directory must hear from every possible voter. The
// configuration that it finds may be uncommitted, and be undone later. With two steps, even such a
// configuration lists every controller that may be voting.
//
// Example: adding n4 to n1, n2 and n3
//
// n1 leads. The operator starts n4 with an empty directory and with all four in its
// controllerDLegerPeers. n4 waits, because its peers do not know it. The operator then runs
// "peregrine controller add-member", which repeats ADD_CONTROLLER:
//
//	request  n1 finds                             n1 commits      voters  majority
//	1        n4 is no member, and has no log      AddNonvoter n4  3       2
//	2        n4 lacks the end of the log          nothing         3       2
//	3        n4 hears 2 of the 3 running brokers  nothing         3       2
//	4        all have the log, n4 hears all 3     AddVoter n4     4       3
//
// After request 1, n4 joins and copies the log, and the brokers learn its address from the
// controllers and begin to send it heartbeats. If n1 restarts after request 2 and n2 becomes the
// leader, n2 finds n4 as a nonvoter and goes on from there. While any member is down, the requests
// fail and change nothing.
//
// Example: n3 returns with an empty directory
//
// The members are n1, n2 and n3. In term 7, the leader n1 has committed entry 100 with the
// acknowledgement of n3, while n2 has only the entries up to 99. Then n3 loses its disk. With plain
// Raft, the empty n3 could vote for n2, and the two would elect a leader that lacks entry 100. The
// members do not change here, and n3 remains a voter. Its floor (see position) protects the entry:
//
//  1. n3 asks both n1 and n2 for their positions (survey), and waits while either is down. An
//     answer from n2 alone would not reveal entry 100.
//  2. n3 stores the highest position, term 7 and entry 100, as its floor, and starts Raft.
//  3. n1 fails before n3 has copied the log, and n2 campaigns in term 8. n3 refuses its vote,
//     because the log of n2 ends before entry 100. n3 asks for no votes itself, since its own log
//     is below the floor. So there is no leader for now.
//  4. n1 returns and campaigns with entry 100, in a term after 7. n3 votes for n1, and copies the
//     log from it. n3 would refuse any vote in term 7 or earlier, where it may have voted already.

// fitness is what the leader must know of a controller before it changes the members.
type fitness struct {
	Stored    position                `json:"stored"` // of its actual log, even if its floor is higher
	DiskFault bool                    `json:"diskFault"`
	Listed    []config.ControllerPeer `json:"listed"` // its controllerDLegerPeers
	Heard     brokerSet               `json:"heard"`
}

// brokerSet identifies a set of replicas by their number and a hash, so that two controllers can
// compare their sets. The full list of names would not fit into a welcome.
type brokerSet struct {
	Count  int    `json:"count"`
	Digest string `json:"digest"`
}

func (c *Controller) fitness() *fitness {
	f := &fitness{Listed: c.peers, Heard: c.brokers(func(v view) []int64 { return v.alive })}
	if r := c.raft.Load(); r != nil {
		f.Stored = positionOf(r)
		f.DiskFault = c.store.hangs() || c.store.failure.Load() != nil
	}
	return f
}

// brokers returns the number and a hash of the replicas that choose selects from each broker name.
func (c *Controller) brokers(choose func(view) []int64) brokerSet {
	var names []string
	for name, g := range c.state.all() {
		for _, id := range choose(c.liveness.view(name, g)) {
			names = append(names, fmt.Sprint(id, " ", name))
		}
	}
	slices.Sort(names)
	return brokerSet{len(names), fmt.Sprintf("%x", sha256.Sum256([]byte(strings.Join(names, "\n"))))}
}

// reconfiguration is one step of adding or removing a controller. Its methods return what the
// change still waits for, or "" if it is complete.
type reconfiguration struct {
	c       *Controller
	end     position // of the leader's log, at the start of the step
	members members
	answers []answer // of members, in their order
}

// changeMembers serves ADD_CONTROLLER and REMOVE_CONTROLLER.
func (c *Controller) changeMembers(code wire.RequestCode, h wire.ControllerMemberRequestHeader) wire.Reply {
	m := member{ID: h.ID, Addr: h.Addr}
	if err := m.check(); err != nil {
		return invalid(err)
	}
	if c.options.Config.Hosts != "" {
		// The list of hosts fixes the members. After a change of the members, checkMembers would
		// keep every node with that list from starting.
		return invalid(fmt.Errorf("%s decides who the controllers are; %s", config.HostsKey, useApacheKeys))
	}
	// Allow one change at a time. Two concurrent removals could each find that a living majority
	// remains, although none remains after both.
	if !c.reconfiguring.CompareAndSwap(false, true) {
		return wire.Reply{Code: wire.ResponseSystemBusy, Remark: "another change of the members is in progress; " +
			"try again when that controller has been added or removed"}
	}
	defer c.reconfiguring.Store(false)
	if err := c.barrier(); err != nil {
		// The barrier also commits any step that a former leader has left uncommitted.
		return err.Reply()
	}
	r := c.newReconfiguration()
	step := r.add
	if code == wire.RequestRemoveController {
		step = r.remove
	}
	pending, err := step(m)
	if rejection, ok := errors.AsType[*wire.Error](err); ok {
		return rejection.Reply()
	}
	if err != nil {
		return invalid(err)
	}
	var peers []string
	for _, m := range c.members() {
		peers = append(peers, m.ID+"-"+c.addrOf(m))
	}
	return wire.Reply{Header: wire.ControllerMemberResponseHeader{Pending: pending, Peers: strings.Join(peers, ";")}}
}

func (c *Controller) newReconfiguration() *reconfiguration {
	r := &reconfiguration{c: c, end: positionOf(c.raft.Load()), members: c.members()}
	r.answers = make([]answer, len(r.members))
	var probes sync.WaitGroup
	for i, m := range r.members {
		probes.Go(func() { r.answers[i] = r.inspect(m) })
	}
	probes.Wait()
	return r
}

// inspect asks a controller how far its log goes, whether its disk works and which brokers it
// hears. If the controller lacks the end of the log, inspect asks again for up to raftTimeout. An
// entry is committed as soon as a majority has it, so even a healthy member may get the last
// entries a moment later.
func (r *reconfiguration) inspect(m member) answer {
	c := r.c
	if m.ID == c.self {
		return answer{member: m, welcome: welcome{Joined: true, Fitness: c.fitness()}}
	}
	a := answer{member: m}
	for deadline := time.Now().Add(raftTimeout); ; {
		_, a.welcome, a.err = c.greetAt(c.addrOf(m), hello{To: m.ID, Probe: true, Inspect: true}, ioTimeout/2)
		switch {
		case a.err != nil:
		case a.Fitness == nil:
			a.err = errors.New("the controller has not reported the state of its log and disk")
		case a.Fitness.DiskFault:
			a.err = errors.New("the controller's disk is full or faulty")
		}
		if a.err != nil {
			a.err = fmt.Errorf("controller %s at %s: %w", m.ID, c.addrOf(m), a.err)
			return a
		}
		isCopying := a.Joined && !r.hasLog(a)
		if !isCopying || time.Now().After(deadline) || !loop.Sleep(c.tasks.Context(), retryGap) {
			return a
		}
	}
}

func (r *reconfiguration) hasLog(a answer) bool { return a.Fitness.Stored.compareLogs(r.end) >= 0 }

func (r *reconfiguration) add(m member) (pending string, err error) {
	present, isMember := r.members.find(m.ID)
	switch {
	case m.Addr == "":
		return "", fmt.Errorf("the address of controller %s is missing", m.ID)
	case isMember && m.Addr != r.c.addrOf(present):
		return "", fmt.Errorf("controller %s is a member at %s; choose another id", m.ID, r.c.addrOf(present))
	case isMember && !present.Nonvoter:
		return "", nil
	}
	for _, a := range r.answers {
		if a.err != nil {
			return "", fmt.Errorf("adding a controller needs all members to respond, so repair or remove this member: %w", a.err)
		}
	}
	if isMember {
		return r.promote(m)
	}
	if err := r.checkNew(m); err != nil {
		return "", err
	}
	return m.ID + " is copying the log", r.commit(func(leader *raft.Raft) raft.Future {
		return leader.AddNonvoter(raft.ServerID(m.ID), raft.ServerAddress(m.Addr), 0, ioTimeout)
	})
}

// checkNew fails unless m can become a member.
func (r *reconfiguration) checkNew(m member) error {
	if err := append(slices.Clone(r.members), m).check(); err != nil {
		return err
	}
	if len(r.members) == 1 && listedAddr(r.c.peers, m.ID) == "" {
		return fmt.Errorf("list %s in controllerDLegerPeers of %s first, and restart that; "+
			"a controller that lists only itself would begin a second group if it lost its directory", m.ID, r.c.self)
	}
	for _, a := range r.answers {
		if addr := listedAddr(a.Fitness.Listed, m.ID); addr != "" && addr != m.Addr {
			return fmt.Errorf("controllerDLegerPeers of %s has %s at %.300s; correct that, or choose another id", a.ID, m.ID, addr)
		}
	}
	added := r.inspect(m)
	if added.err != nil {
		return fmt.Errorf("the new controller must be running, and list all members in controllerDLegerPeers: %w", added.err)
	}
	// The new controller must be empty. If it had the log of another Raft group, Raft would take
	// those entries for this group's wherever their terms and indexes match.
	if added.Joined {
		return fmt.Errorf("controller %s already has a log; start it with an empty directory", m.ID)
	}
	for _, id := range r.members.ids() {
		if listedAddr(added.Fitness.Listed, id) == "" {
			return fmt.Errorf("controllerDLegerPeers of %s lacks %s; list all members there", m.ID, id)
		}
	}
	return nil
}

func (r *reconfiguration) promote(m member) (pending string, err error) {
	running := r.c.brokers(func(v view) []int64 { return append(v.alive, v.unknown...) })
	for _, a := range r.answers {
		if !r.hasLog(a) {
			return a.ID + " is copying the log", nil
		}
		if heard := a.Fitness.Heard; a.ID == m.ID && heard != running {
			return fmt.Sprintf("%s so far has heartbeats from %d of %d brokers", m.ID, heard.Count, running.Count), nil
		}
	}
	return "", r.commit(func(leader *raft.Raft) raft.Future {
		return leader.AddVoter(raft.ServerID(m.ID), raft.ServerAddress(m.Addr), 0, ioTimeout)
	})
}

func (r *reconfiguration) remove(m member) (pending string, err error) {
	m, isMember := r.members.find(m.ID)
	if !isMember {
		return "", nil
	}
	if m.Nonvoter {
		return "", r.commit(func(leader *raft.Raft) raft.Future { return leader.RemoveServer(raft.ServerID(m.ID), 0, ioTimeout) })
	}
	if err := r.checkMajorityWithout(m.ID); err != nil {
		return "", err
	}
	if m.ID == r.c.self {
		// The leader is the controller to remove. It passes on the lead, and the next request goes
		// to its successor. If it removed itself, the others would have no leader until their
		// election timeout.
		r.c.Resign(r.c.tasks.Context())
		return m.ID + " is passing on the lead", nil
	}
	return m.ID + " no longer votes", r.commit(func(leader *raft.Raft) raft.Future {
		return leader.DemoteVoter(raft.ServerID(m.ID), 0, ioTimeout)
	})
}

// checkMajorityWithout fails unless a majority of the voters other than id is running and has the
// log. Raft uses a new configuration as soon as it is in the log, before it is committed. Without
// that majority, the removal could be neither completed nor undone.
func (r *reconfiguration) checkMajorityWithout(id string) error {
	var working, unfit []string
	for _, a := range r.answers {
		switch {
		case a.ID == id || a.Nonvoter:
		case a.err == nil && r.hasLog(a):
			working = append(working, a.ID)
		default:
			unfit = append(unfit, a.ID)
		}
	}
	if len(working)+len(unfit) == 0 {
		return fmt.Errorf("%s is the last controller; add another one first", id)
	}
	if len(working) <= len(unfit) {
		return fmt.Errorf("removing %s would leave no majority: %v are down or behind; repair or remove those first", id, unfit)
	}
	return nil
}

func (r *reconfiguration) commit(change func(*raft.Raft) raft.Future) error {
	c := r.c
	// Another leader may have changed the members during the checks.
	if c.Status().Term != r.end.Term {
		return reject(wire.ResponseControllerNotLeader, "the controllers have held an election meanwhile; repeat the command")
	}
	if err := c.commit(change); err != nil {
		return err
	}
	all := c.members()
	c.logger.Info("changed the members of the controllers", "members", all.ids(), "voters", all.voters())
	return nil
}

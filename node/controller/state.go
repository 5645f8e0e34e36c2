package controller

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/catalog"
	"peregrine/wire"
)

// group is the replicated state of the brokers that share a brokerName. It is immutable once it is
// in the state. Its JSON form is part of the snapshot format.
type group struct {
	Cluster  string            `json:"cluster"`
	Replicas map[int64]replica `json:"replicas"`
	// NextID is the next free replica id. It only grows, so a new replica never gets the id of a
	// removed replica, and with it a place in the SyncStateSet.
	NextID      int64   `json:"nextId"`
	Master      int64   `json:"master"` // 0 or a member of Set
	MasterEpoch int32   `json:"masterEpoch"`
	Set         []int64 `json:"set"` // the SyncStateSet, sorted
	SetEpoch    int32   `json:"setEpoch"`

	// Elections is the history of the last electionsMax elections, for operators. No decision
	// depends on it.
	Elections []wire.Election `json:"elections,omitempty"`
}

type replica struct {
	Addr      string        `json:"addr"`
	CheckCode string        `json:"checkCode"`
	Timeout   time.Duration `json:"timeout,omitempty"` // of heartbeats; 0 if the broker did not say
	Learner   bool          `json:"learner,omitempty"` // it is never elected
}

// Operations of a command.
const (
	opApplyID  = "applyId"
	opRegister = "register"
	opElect    = "elect"
	opAlter    = "alter"
	opClean    = "clean"
	opCatalog  = "catalog"
)

// command is an entry of the Raft log. The leader adds what it knows about liveness. Every other
// condition is checked when the entry is applied, because others may be committed before it.
type command struct {
	Op          string  `json:"op"`
	Name        string  `json:"name"`
	Cluster     string  `json:"cluster,omitempty"`
	ID          int64   `json:"id,omitempty"` // of the broker that asks; for opElect, the designated one
	Replica     replica `json:"replica,omitzero"`
	MasterEpoch int32   `json:"masterEpoch,omitempty"` // the command fails if the group has another
	SetEpoch    int32   `json:"setEpoch,omitempty"`    // the command fails if the group has another
	// IDs is the new SyncStateSet for opAlter, the replicas to remove for opClean, and the slaves
	// that should stay in the SyncStateSet for opElect.
	IDs      []int64 `json:"ids,omitempty"`
	Alive    []int64 `json:"alive,omitempty"` // for opElect, the best first
	Unclean  bool    `json:"unclean,omitempty"`
	LogEpoch int32   `json:"logEpoch,omitempty"` // the highest epoch in the logs of Alive
	SetMin   int     `json:"setMin,omitempty"`   // for opElect, the size below which the set must not shrink

	// Time and Cause go into the history of elections. The leader supplies the time, so that all
	// controllers store the same value.
	Time  int64              `json:"time,omitempty"`
	Cause wire.ElectionCause `json:"cause,omitempty"`

	Catalog *catalog.Change `json:"catalog,omitempty"` // the only argument of opCatalog
	// LeavesCatalog marks an opElect whose winner is Apache RocketMQ, without a catalog. The broker
	// name then leaves the catalog, because that master will change its tables without telling the
	// controllers. A later master must not overwrite those changes with the older changes that it
	// has missed in the catalog.
	LeavesCatalog bool `json:"leavesCatalog,omitempty"`
}

// result is the outcome of a command: the group afterwards, if it exists, and why the command was
// rejected, if it was.
type result struct {
	group *group
	err   *wire.Error
}

func reject(code wire.ResponseCode, format string, args ...any) *wire.Error {
	return wire.NewError(code, fmt.Sprintf(format, args...))
}

func notRegistered(name string) *wire.Error {
	return reject(wire.ResponseControllerBrokerNeedToBeRegistered, "broker %s is not registered", name)
}

// state is the state machine (ReplicasInfoManager).
type state struct {
	changed func() // called after each change; must not block

	mu             sync.Mutex                  // guards the rest; leaf
	groups         map[string]*group           // by brokerName
	catalogs       map[string]*catalog.Catalog // by cluster
	catalogChanged chan struct{}               // nil unless a reader waits
}

func (s *state) get(name string) *group {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.groups[name]
}

func (s *state) all() map[string]*group {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.groups)
}

// Apply implements raft.FSM and returns a result.
func (s *state) Apply(entry *raft.Log) any {
	var c command
	if err := json.Unmarshal(entry.Data, &c); err != nil {
		// All controllers skip the entry alike. A panic would recur at every start.
		return result{err: reject(wire.ResponseSystemError, "corrupt entry %d in the Raft log: %v", entry.Index, err)}
	}
	return s.apply(&c)
}

func (s *state) apply(c *command) result {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.Op == opCatalog {
		return result{err: s.applyToCatalog(c.Catalog)}
	}
	old := s.groups[c.Name]
	// The command changes a copy. Readers keep the old group without a lock, and a rejection
	// halfway leaves no trace.
	g := &group{Cluster: c.Cluster, Replicas: map[int64]replica{}, NextID: 1}
	if old != nil {
		*g = *old
		g.Replicas = maps.Clone(old.Replicas)
	}
	var err *wire.Error
	switch {
	case c.Cluster != "" && c.Cluster != g.Cluster:
		// Groups are known by their name alone, so the brokers of two clusters would become
		// replicas of each other.
		err = reject(wire.ResponseControllerInvalidRequest, "the broker name %s is in use in cluster %s; choose another or, "+
			`if that cluster was a mistake, run "peregrine controller remove %[1]s ID" for each of its replicas`, c.Name, g.Cluster)
	case c.Op == opApplyID:
		if err = g.applyID(c); err == nil {
			err = s.checkRoom(old, g)
		}
	case c.Op == opRegister:
		err = g.register(c)
	case c.Op == opElect:
		err = g.elect(c)
	case c.Op == opAlter:
		err = g.alter(c)
	case c.Op == opClean:
		err = g.clean(c)
	default:
		err = reject(wire.ResponseSystemError, "unknown operation %q in the Raft log", c.Op)
	}
	if err != nil {
		return result{old, err}
	}
	s.groups[c.Name] = g
	if len(g.Replicas) == 0 {
		delete(s.groups, c.Name)
	}
	if len(g.Replicas) == 0 || c.LeavesCatalog {
		s.leaveCatalog(g.Cluster, c.Name, c.LeavesCatalog)
	}
	s.changed()
	return result{group: s.groups[c.Name]}
}

// checkRoom rejects replacing a broker name's state old, which may be nil, by g if there would then
// be too many broker names or replicas.
func (s *state) checkRoom(old, g *group) *wire.Error {
	groups, replicas := 1, len(g.Replicas)
	for _, other := range s.groups {
		if other != old {
			groups++
			replicas += len(other.Replicas)
		}
	}
	if groups > groupsMax || replicas > replicasMax || len(g.Replicas) > groupReplicasMax {
		return reject(wire.ResponseControllerInvalidRequest,
			"the controller holds at most %d broker names, %d replicas of each and %d in all; remove unused ones",
			groupsMax, groupReplicasMax, replicasMax)
	}
	return nil
}

func (g *group) applyID(c *command) *wire.Error {
	r, taken := g.Replicas[c.ID]
	if taken && r.CheckCode == c.Replica.CheckCode {
		return nil // the same broker asks again, after a crash or a lost response
	}
	// An id above NextID is allowed, so that brokers can bring theirs to a new group of
	// controllers. The bound keeps one request from using up the ids.
	if taken || c.ID < 1 || c.ID > g.NextID+idGapMax {
		return reject(wire.ResponseControllerBrokerIDInvalid, "the id %d of broker %s is taken or out of range", c.ID, c.Name)
	}
	r = replica{CheckCode: c.Replica.CheckCode, Learner: c.Replica.Learner}
	r.Addr, _, _ = strings.Cut(r.CheckCode, ";")
	// A broker gets a new id whenever its disk is replaced. If the broker name has no room for
	// another replica, forget an earlier id at the same address, unless it is in the SyncStateSet.
	for _, id := range g.ids() {
		if len(g.Replicas) == groupReplicasMax && g.Replicas[id].Addr == r.Addr && !g.member(id) {
			delete(g.Replicas, id)
		}
	}
	g.Replicas[c.ID] = r
	g.NextID = max(g.NextID, c.ID+1)
	return nil
}

// register records a broker's start. A master that has restarted may have lost the end of its log.
// If it went on in its old epoch, its slaves would truncate acknowledged messages, so it has to win
// an election like any other member.
func (g *group) register(c *command) *wire.Error {
	r, known := g.Replicas[c.ID]
	if !known {
		return reject(wire.ResponseControllerBrokerNeedToBeRegistered, "broker %s has no replica with the id %d", c.Name, c.ID)
	}
	r.Addr = c.Replica.Addr
	r.Timeout = c.Replica.Timeout
	r.Learner = c.Replica.Learner
	g.Replicas[c.ID] = r
	if g.Master == c.ID {
		g.depose()
	}
	return nil
}

// depose leaves the broker name without a master. It raises the epoch, so that requests of the old
// master are rejected, as are elections that were planned before.
func (g *group) depose() {
	g.Master = 0
	g.MasterEpoch++
}

func (g *group) elect(c *command) *wire.Error {
	if len(g.Replicas) == 0 {
		return notRegistered(c.Name)
	}
	// supervise and a broker's request can both plan an election for the same epoch. The second
	// command must fail, or it would depose the winner of the first.
	if c.MasterEpoch != g.MasterEpoch {
		return reject(wire.ResponseControllerElectMasterFailed, "the master of %s changed meanwhile; try again", c.Name)
	}
	winner, err := g.winner(c)
	if err != nil {
		return err
	}
	if g.MasterEpoch == 0 {
		// The logs may have epochs from earlier controllers. Go on after the highest, because a
		// broker refuses an epoch below that of its own log.
		g.MasterEpoch = min(c.LogEpoch, firstEpochMax)
	}
	g.recordElection(c, winner)
	g.Master = winner
	g.MasterEpoch++
	g.Set = g.setAfterElection(c)
	g.SetEpoch++
	return nil
}

// setAfterElection returns the SyncStateSet with which the newly elected master, g.Master, begins.
func (g *group) setAfterElection(c *command) []int64 {
	// The set starts with the winner alone if its minimum size is 1. As in Apache RocketMQ, the
	// other replicas join again once their logs agree with the winner's. The same holds after an
	// unclean election: the former members may have records that the winner lacks, and must not be
	// elected and bring those records back.
	if c.SetMin <= 1 || !g.member(g.Master) {
		return []int64{g.Master}
	}
	// Otherwise keep the healthy members. The winner confirms no record without them, so they still
	// have every acknowledged message, and can succeed the winner even if it fails at once.
	kept := slices.DeleteFunc(slices.Clone(g.Set), func(id int64) bool { return id != g.Master && !slices.Contains(c.IDs, id) })
	if len(kept) < c.SetMin {
		// Too few members are healthy. Keep the whole set, since any of the missing members may be
		// the first to return.
		return g.Set
	}
	return kept
}

// winner returns the broker that the opElect command c makes master (DefaultElectPolicy).
func (g *group) winner(c *command) (int64, *wire.Error) {
	candidates := slices.DeleteFunc(slices.Clone(c.Alive), func(id int64) bool {
		_, known := g.Replicas[id]
		return !known || (c.ID != 0 && id != c.ID)
	})
	if slices.Contains(candidates, g.Master) {
		return 0, reject(wire.ResponseControllerMasterStillExist, "replica %d is the master of %s and alive, so no election is needed",
			g.Master, c.Name)
	}
	if i := slices.IndexFunc(candidates, g.member); i >= 0 {
		return candidates[i], nil // only a member is known to have every acknowledged message
	}
	const failed = wire.ResponseControllerElectMasterFailed
	switch {
	case len(candidates) == 0:
		return 0, reject(failed, "no candidate for the master of %s is alive", c.Name)
	case c.Unclean, len(g.Set) == 0 && c.ID != 0:
		// The operator has allowed an unclean election and the loss that it may cause, or has named
		// the winner where no SyncStateSet exists.
		return candidates[0], nil
	case g.MasterEpoch == 0 && c.LogEpoch < 1:
		return candidates[0], nil // a new group, whose logs no elected master has written
	case len(g.Set) == 0:
		// The logs were written under earlier controllers, so this controller does not know which
		// replica has all messages. That replica may be offline.
		return 0, reject(failed, "the controller does not know which replica of %s has all messages; "+
			"choose one with: peregrine controller elect %[1]s ID", c.Name)
	}
	return 0, reject(failed, "only a living member of the SyncStateSet %v can become the master of %s", g.Set, c.Name)
}

// alter replaces the SyncStateSet. Unlike Apache RocketMQ, it accepts an unchanged set, and still
// raises the set's epoch. A master that never learned the result of an earlier request uses this to
// make sure that the earlier request can no longer take effect.
func (g *group) alter(c *command) *wire.Error {
	set := slices.Compact(slices.Sorted(slices.Values(c.IDs)))
	switch {
	case len(g.Replicas) == 0:
		return reject(wire.ResponseControllerAlterSyncStateSetFailed, "broker %s is not registered", c.Name)
	case c.ID != g.Master || g.Master == 0:
		return reject(wire.ResponseControllerInvalidMaster, "the master of %s is %d, not %d", c.Name, g.Master, c.ID)
	case c.MasterEpoch != g.MasterEpoch:
		return reject(wire.ResponseControllerFencedMasterEpoch, "the master epoch is %d, not %d", g.MasterEpoch, c.MasterEpoch)
	case c.SetEpoch != g.SetEpoch:
		return reject(wire.ResponseControllerFencedSyncStateSetEpoch, "the SyncStateSet epoch is %d, not %d", g.SetEpoch, c.SetEpoch)
	}
	for _, id := range set {
		if _, known := g.Replicas[id]; !known {
			return reject(wire.ResponseControllerInvalidReplicas, "broker %s has no replica with the id %d", c.Name, id)
		}
		// Only a replica that joins the set must be alive. A member that has died may stay.
		// Otherwise, with two members dead, the master could not remove the first until it has also
		// given up on the second.
		if !g.member(id) && !slices.Contains(c.Alive, id) {
			return reject(wire.ResponseControllerBrokerNotAlive, "replica %d of %s is not alive", id, c.Name)
		}
	}
	if !slices.Contains(set, g.Master) {
		return reject(wire.ResponseControllerAlterSyncStateSetFailed, "the SyncStateSet must contain the master")
	}
	g.Set = set
	g.SetEpoch++
	return nil
}

// clean forgets the replicas in c.IDs, or all of them.
func (g *group) clean(c *command) *wire.Error {
	ids := c.IDs
	if len(ids) == 0 {
		ids = g.ids()
	}
	const invalid = wire.ResponseControllerInvalidCleanBrokerMetadata
	if len(g.Replicas) == 0 {
		return reject(invalid, "broker %s is not registered", c.Name)
	}
	for _, id := range ids {
		if slices.Contains(c.Alive, id) {
			return reject(invalid, "replica %d of %s is alive; stop it first", id, c.Name)
		}
		delete(g.Replicas, id)
		if g.member(id) {
			// The set is cloned because the previous version of the group shares it.
			g.Set = slices.DeleteFunc(slices.Clone(g.Set), func(member int64) bool { return member == id })
			g.SetEpoch++
		}
		if id == g.Master && id != 0 {
			g.depose()
		}
	}
	return nil
}

func (g *group) ids() []int64         { return slices.Sorted(maps.Keys(g.Replicas)) }
func (g *group) member(id int64) bool { return slices.Contains(g.Set, id) }

func (g *group) masterHeader() wire.MasterHeader {
	return wire.MasterHeader{MasterBrokerID: g.Master, MasterAddress: g.Replicas[g.Master].Addr, MasterEpoch: &g.MasterEpoch,
		SyncStateSetEpoch: &g.SetEpoch}
}

func (g *group) setBody() []byte {
	return wire.EncodeBody(wire.SyncStateSet{SyncStateSet: g.Set, SyncStateSetEpoch: g.SetEpoch})
}

// snapshot is the state at one index of the log.
type snapshot struct {
	Groups   map[string]*group           `json:"groups"`
	Catalogs map[string]catalog.Snapshot `json:"catalogs,omitempty"`
}

// Snapshot implements raft.FSM.
func (s *state) Snapshot() (raft.FSMSnapshot, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	taken := snapshot{Groups: maps.Clone(s.groups), Catalogs: map[string]catalog.Snapshot{}}
	for cluster, c := range s.catalogs {
		taken.Catalogs[cluster] = c.Snapshot()
	}
	return taken, nil
}

func (s snapshot) Release() {}

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := json.NewEncoder(sink).Encode(s); err != nil {
		return err // Raft cancels the sink
	}
	return sink.Close()
}

func decodeSnapshot(r io.Reader) (*state, error) {
	restored := snapshot{Groups: map[string]*group{}}
	if err := json.NewDecoder(io.LimitReader(r, raftBytesMax)).Decode(&restored); err != nil {
		return nil, fmt.Errorf("corrupt snapshot: %w", err)
	}
	// A snapshot may come from a peer. It is checked as a whole before it replaces anything.
	groups := map[string]*group{}
	for name, g := range restored.Groups {
		if g == nil || len(g.Replicas) == 0 {
			return nil, fmt.Errorf("corrupt snapshot: broker %.200q has no replicas", name)
		}
		groups[name] = g
	}
	catalogs := map[string]*catalog.Catalog{}
	for cluster, saved := range restored.Catalogs {
		c, err := saved.Restore()
		if err != nil {
			return nil, fmt.Errorf("corrupt snapshot: %w", err)
		}
		catalogs[cluster] = c
	}
	return &state{groups: groups, catalogs: catalogs}, nil
}

// Restore implements raft.FSM.
func (s *state) Restore(r io.ReadCloser) error {
	restored, err := decodeSnapshot(r)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.groups = restored.groups
	s.catalogs = restored.catalogs
	s.wakeReaders()
	s.changed()
	return nil
}

package controller

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"

	"peregrine/internal/dataformat"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
)

// position is a controller's term and the last entry of its log.
//
// Raft assumes that a node remembers its votes and the entries that it acknowledged. A controller
// with an empty directory may have lost both, so it first asks all its peers for their positions
// and stores the highest as its floor. From then on it votes and accepts entries as if it were at
// least at that position. reconfigure.go has an example.
type position struct {
	Term      uint64 `json:"term"`
	LastTerm  uint64 `json:"lastTerm"`
	LastIndex uint64 `json:"lastIndex"`
}

// floorKey is the key in Raft's stable store of the floor: the highest term and log entry that the
// peers had when this controller joined with an empty directory; see position.
const floorKey = "peregrine.floor"

func (p position) compareLogs(q position) int {
	return cmp.Or(cmp.Compare(p.LastTerm, q.LastTerm), cmp.Compare(p.LastIndex, q.LastIndex))
}

func (p position) max(q position) position {
	if p.compareLogs(q) < 0 {
		p, q = q, p
	}
	p.Term = max(p.Term, q.Term) // the highest term need not belong to the longest log
	return p
}

// mayVote reports whether a controller may vote for a candidate with the given term and last entry.
// p is the controller's floor: the highest position that its peers had when it joined with an empty
// directory.
func (p position) mayVote(candidate position) bool {
	// This controller may have voted in any term up to the floor's, and may have acknowledged any
	// entry up to the floor's last one.
	return candidate.Term > p.Term && candidate.compareLogs(p) >= 0
}

func positionOf(r *raft.Raft) position {
	stats := r.Stats()
	number := func(key string) uint64 {
		n, _ := strconv.ParseUint(stats[key], 10, 64)
		return n
	}
	// After a snapshot is installed, the log can be empty or end before it.
	return position{number("term"), number("last_log_term"), number("last_log_index")}.
		max(position{0, number("last_snapshot_term"), number("last_snapshot_index")})
}

const logName = "raft.db"

func (c *Controller) logPath() string { return filepath.Join(c.dir, logName) }

// prepareDir creates and locks the directory, and reports whether it holds a Raft log.
func (c *Controller) prepareDir() (joined bool, err error) {
	if s := c.options.Storage; s != nil {
		return raft.HasExistingState(s.Log, s.Log, s.Snapshots)
	}
	root := c.options.Config.ControllerDir()
	// Refuse a directory with the state of Apache RocketMQ's controller. Starting empty beside that
	// state would silently forget which replicas have all messages.
	for kind, name := range map[string]string{"DLedger": "dledger-" + c.self, "jRaft": "raft_meta"} {
		if foreign := filepath.Join(root, name); exists(foreign) {
			return false, fmt.Errorf("%s holds the %s state of an Apache RocketMQ controller, which peregrine does not read; "+
				"set controllerStorePath to another directory, and see docs/reference/replication.md", foreign, kind)
		}
	}
	var disk sysio.OS
	if err := cmp.Or(dataformat.Check(disk, root, root, dataformat.Controller), CheckOwnID(c.options.Config)); err != nil {
		return false, err
	}
	if err := os.MkdirAll(c.dir, sysio.DirMode); err != nil {
		return false, err
	}
	// Raft syncs its file, but a power cut could still lose the new directories that lead to it.
	if err := errors.Join(disk.SyncDir(root), disk.SyncDir(filepath.Dir(root))); err != nil {
		return false, err
	}
	c.lock, err = disk.Lock(filepath.Join(c.dir, "lock"))
	if err != nil {
		return false, err
	}
	// A failure is harmless, since a directory without a version has version 1.
	_ = dataformat.Raise(disk, root, dataformat.First)
	_, err = os.Stat(c.logPath())
	return err == nil, sysio.IgnoreMissing(err)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// join creates the Raft log once all peers have responded, and starts Raft.
func (c *Controller) join(ctx context.Context) {
	quietUntil := time.Now().Add(ioTimeout) // the peers of a new group are still starting
	for {
		floor, o, err := c.survey()
		if err == nil {
			if err = c.create(floor, o); err == nil {
				err = c.open()
			}
			if err != nil {
				c.options.Fatal(fmt.Errorf("controller directory %s: %w", c.dir, err))
			}
			return
		}
		c.waiting.Store(&err)
		if time.Now().After(quietUntil) && ctx.Err() == nil {
			c.logger.Warn("the controller cannot join its group yet", "err", err)
			quietUntil = time.Now().Add(5 * ioTimeout)
		}
		if !loop.Sleep(ctx, retryGap) {
			return
		}
	}
}

func openLog(path string) (store *raftboltdb.BoltStore, err error) {
	defer func() {
		if r := recover(); r != nil {
			// bbolt reports some corrupt pages by a panic.
			err = fmt.Errorf("%v", r)
		}
	}()
	// Without a timeout, bbolt would wait for ever for the lock of a file that is in use.
	return raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: &bbolt.Options{Timeout: time.Second}})
}

// create writes the initial Raft log under a temporary name, so that it is complete or absent.
func (c *Controller) create(floor position, o origin) error {
	if s := c.options.Storage; s != nil {
		return c.bootstrap(s.Log, floor, o)
	}
	temp := c.logPath() + ".tmp"
	// An operator may have deleted only raft.db. Raft would take the old snapshots for the state of
	// the new log.
	if err := errors.Join(os.RemoveAll(temp), os.RemoveAll(filepath.Join(c.dir, "snapshots"))); err != nil {
		return err
	}
	store, err := openLog(temp)
	if err != nil {
		return err
	}
	if err := errors.Join(c.bootstrap(store, floor, o), store.Close()); err != nil {
		return err
	}
	if err := os.Rename(temp, c.logPath()); err != nil {
		return err
	}
	return sysio.OS{}.SyncDir(c.dir)
}

// bootstrap prepares an empty Raft log. It stores what the controller has learned from its peers,
// their highest position (floor) and the group's members (o), and writes the first entry.
func (c *Controller) bootstrap(log Log, floor position, o origin) error {
	encodedFloor, _ := json.Marshal(floor)
	encodedOrigin, _ := json.Marshal(o)
	if err := errors.Join(log.Set([]byte(floorKey), encodedFloor), log.Set([]byte(originKey), encodedOrigin)); err != nil {
		return err
	}
	if !o.hasInitialMembers() {
		// The members have changed since the group began, so leave the log empty until the leader
		// sends it. With only the first entry, Raft would take the initial members for the present
		// members, and refuse its vote to every controller that was added later.
		return nil
	}
	// Every controller writes the same first entry, so none has to be told to start the group.
	return raft.BootstrapCluster(c.raftConfig(), log, log, raft.NewDiscardSnapshotStore(), nil, o.firstEntry())
}

func (c *Controller) raftConfig() *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = raft.ServerID(c.self)
	conf.Logger = c.raftLogger
	conf.HeartbeatTimeout = raftTimeout
	conf.ElectionTimeout = raftTimeout
	conf.LeaderLeaseTimeout = raftTimeout
	conf.CommitTimeout = raftTimeout // followers serve no reads, so they may apply late
	// Every read adds an entry, so the log grows even in an idle cluster.
	conf.SnapshotInterval = 10 * time.Second
	conf.SnapshotThreshold = 1024
	conf.TrailingLogs = 256
	conf.MaxAppendEntries = appendEntriesMax
	return conf
}

func (c *Controller) openStorage() (*Storage, error) {
	if c.options.Storage != nil {
		return c.options.Storage, nil
	}
	bolt, err := openLog(c.logPath())
	if err != nil {
		return nil, fmt.Errorf("%w; if raft.db is corrupt, delete it, and the controller copies the state from its peers", err)
	}
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(c.dir, 2, c.raftLogger)
	if err != nil {
		return nil, errors.Join(err, bolt.Close())
	}
	return &Storage{Log: bolt, Snapshots: snapshots}, nil
}

// open starts Raft on the existing log.
func (c *Controller) open() error {
	storage, err := c.openStorage()
	if err != nil {
		return err
	}
	c.store = &logStore{Log: storage.Log, logger: c.logger, checkVote: c.checkVote}
	encoded, err := c.store.Get([]byte(floorKey))
	if err == nil {
		err = json.Unmarshal(encoded, &c.floor)
	}
	if err != nil {
		return fmt.Errorf("raft.db was not written by peregrine: %w", err)
	}
	c.transport = c.newTransport()
	r, err := raft.NewRaft(c.raftConfig(), &c.state, c.store, c.store, storage.Snapshots, c.transport)
	if err != nil {
		return errors.Join(err, c.transport.Close())
	}
	if err := c.loadOrigin(r); err != nil {
		return errors.Join(err, r.Shutdown().Error())
	}
	// Store r before the check below, so that Stop shuts Raft down if the check fails.
	c.raft.Store(r)
	if err := c.checkMembers(); err != nil {
		return err
	}

	changes := make(chan raft.Observation, 1)
	r.RegisterObserver(raft.NewObserver(changes, false, func(o *raft.Observation) bool {
		_, ok := o.Data.(raft.LeaderObservation)
		return ok
	}))
	c.tasks.Go(func(ctx context.Context) { c.followLeader(ctx, changes) })
	c.tasks.Go(c.transport.filter)
	if len(c.members().voters()) == 1 {
		// The only voter cannot have a rival, so waiting for Raft's election timeout would only
		// delay the start.
		c.campaign()
	}
	return nil
}

// loadOrigin reads c.origin, the members that the group had at its beginning and when this
// controller joined, from the stable store. If it is missing, loadOrigin derives and stores it. It
// runs before any peer can reach r.
func (c *Controller) loadOrigin(r *raft.Raft) error {
	encoded, err := c.store.Get([]byte(originKey))
	if len(encoded) > 0 {
		return json.Unmarshal(encoded, &c.origin)
	}
	if err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return err
	}
	// The log has no origin, so it is from a release that could not change the members. Its present
	// members are therefore also the initial members.
	c.origin = newOrigin(membersOf(r.GetConfiguration().Configuration()).ids())
	encoded, _ = json.Marshal(c.origin)
	return c.store.Set([]byte(originKey), encoded)
}

func (c *Controller) followLeader(ctx context.Context, changes <-chan raft.Observation) {
	logged := ""
	for loop.Wait(ctx, changes) {
		// If the old leader's process has died, a master may have died with it.
		c.woken.Notify()
		// Raft drops an observation if the channel is full, so the status is read instead.
		s := c.Status()
		if s.LeaderID == logged {
			continue
		}
		logged = s.LeaderID
		if logged == "" {
			c.logger.Warn("the controllers have no leader", "term", s.Term)
		} else {
			c.logger.Info("the controllers have a leader", "leader", logged, "term", s.Term)
		}
	}
}

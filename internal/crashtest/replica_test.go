package crashtest

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/engine"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/store/storetest"
)

const replicaSegment = 8 << 10

// replicaNode is a store with its engine.
type replicaNode struct {
	*store.Store
	engine *engine.Engine
}

func openReplica(disk *faultfs.FS, settings ...string) (*replicaNode, error) {
	cfg, _, err := config.Load(append([]string{"storePathRootDir=/data", "brokerIP1=127.0.0.1", "mappedFileSizeConsumeQueue=400",
		fmt.Sprint("mappedFileSizeCommitLog=", replicaSegment), "maxHashSlotNum=16", "maxIndexNum=64", "flushIntervalCommitLog=5",
		"flushCommitLogLeastPages=0", "flushIntervalConsumeQueue=10", "flushConsumeQueueThoroughInterval=20"}, settings...),
		func(string) string { return "" }, os.ReadFile)
	if err != nil {
		return nil, err
	}
	n := &replicaNode{}
	if n.Store, err = store.Open(store.Options{FS: disk, Config: cfg}); err != nil {
		return nil, err
	}
	if n.engine, err = engine.New(n.Store, cfg, engine.Options{}); err != nil {
		return nil, err
	}
	return n, n.engine.Start()
}

func (n *replicaNode) close() error { return n.Close(n.engine.Stop(time.Now().Add(timeout)) == nil) }

// settle waits for queues and index.
func (n *replicaNode) settle() error {
	n.engine.Gate().Appended(n.Wrote())
	n.engine.Gate().Confirm(n.Wrote())
	n.engine.WakeDispatcher()
	for deadline := time.Now().Add(timeout); n.engine.Indexed() < n.Wrote(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			return fmt.Errorf("indexed to %d of %d: %w", n.engine.Indexed(), n.Wrote(), errors.Join(n.engine.Err(), n.engine.IndexErr()))
		}
	}
	return nil
}

// put appends messages whose keys are all different, and returns the keys.
func (n *replicaNode) put(r *rand.Rand, count int, prefix string) (keys []string) {
	for i := range count {
		id, key := message.QueueID(r.IntN(3)), fmt.Sprint(prefix, i)
		record := storetest.NewRecord("T", id, string(bytes.Repeat([]byte(prefix), 1+r.IntN(2)*r.IntN(500))))
		record.Properties = message.AppendProperty(nil, message.PropertyKeys, key)
		n.Append([]store.Message{{Record: record, Queue: n.Queue("T", id).Sequence()}})
		keys = append(keys, key)
	}
	return keys
}

// bytes returns the log, with zeros in place of deleted files.
func (n *replicaNode) bytes() []byte {
	all := make([]byte, n.MinPhy())
	for message.PhyOffset(len(all)) < n.Wrote() {
		all, _ = n.CommitLog().ReadAtMost(all, message.PhyOffset(len(all)), replicaSegment)
	}
	return all
}

// replicaRun is a slave whose first master is replaced by one that shares the log up to common.
type replicaRun struct {
	r             *rand.Rand
	settings      []string
	old, next     []byte
	first, common message.PhyOffset
	master        *replicaNode // the second
	keys          []string     // of its messages

	mu    sync.Mutex
	image *faultfs.FS // the disk at the crash
	state replicaState
	saved replicaState // at the crash
}

type replicaState struct {
	requested, truncated bool // Reset has been called; it has returned
}

func (x *replicaRun) update(f func(*replicaState)) replicaState {
	x.mu.Lock()
	defer x.mu.Unlock()
	f(&x.state)
	return x.state
}

func newReplicaRun(seed uint64) (x *replicaRun, err error) {
	r := rand.New(rand.NewPCG(seed, 0))
	x = &replicaRun{r: r, settings: []string{"enableControllerMode=true", "controllerAddr=127.0.0.1:1", "allAckInSyncStateSet=true",
		"flushDiskType=" + []string{"ASYNC_FLUSH", "SYNC_FLUSH"}[r.IntN(2)], fmt.Sprint("enableConsumeQueueExt=", r.IntN(4) == 0)}}
	disk := faultfs.New()
	old, err := openReplica(disk)
	if err != nil {
		return nil, err
	}
	x.keys = old.put(r, r.IntN(3)*r.IntN(80), "s")
	x.common = old.Wrote()
	if r.IntN(4) == 0 { // the slave joins late
		x.first = message.PhyOffset(r.Int64N(int64(x.common)/replicaSegment+1)) * replicaSegment
	}
	if x.master, err = openReplica(disk.Kill()); err != nil {
		return nil, err
	}
	old.put(r, 1+r.IntN(100), "o")
	x.keys = append(x.keys, x.master.put(r, 1+r.IntN(100), "n")...)
	x.old, x.next = old.bytes(), x.master.bytes()
	return x, errors.Join(old.close(), x.master.settle())
}

// copy appends the rest of log in pieces of any size. Some of it is confirmed.
func (x *replicaRun) copy(n *replicaNode, log []byte) error {
	for sent := int(n.Wrote()); int(n.Wrote()) < len(log); time.Sleep(time.Duration(x.r.IntN(4)) * time.Millisecond) {
		sent = min(max(sent, int(n.Wrote()))+1+x.r.IntN(3000), len(log))
		if _, err := n.CommitLog().AppendRaw(log[n.Wrote():sent]); err != nil {
			return err
		}
		if n.engine.Gate().Appended(n.Wrote()); x.r.IntN(3) == 0 {
			n.engine.Gate().Confirm(n.Wrote())
		}
	}
	return nil
}

// step opens the store, and does what a slave would until it must reopen it or is done.
func (x *replicaRun) step(disk *faultfs.FS) (done bool, err error) {
	n, err := openReplica(disk, x.settings...)
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, n.close()) }()
	own, state := n.bytes()[n.MinPhy():], x.update(func(*replicaState) {})
	follows := func(log []byte) bool { return bytes.HasPrefix(log[n.MinPhy():], own) }
	switch {
	case !follows(x.next) && (state.truncated || !follows(x.old)):
		return false, fmt.Errorf("the log from %d to %d is not a master's (%+v, they part at %d)", n.MinPhy(), n.Wrote(), state, x.common)
	case len(own) == 0 && n.MinPhy() != x.first:
		return false, n.Reset(x.first)
	case !state.requested || !follows(x.next):
		if err := x.copy(n, x.old); err != nil {
			return false, err
		}
		x.update(func(s *replicaState) { s.requested = true })
		err := n.Reset(x.common)
		x.update(func(s *replicaState) { s.truncated = true })
		return false, err
	}
	return true, errors.Join(x.copy(n, x.next), n.settle(), x.compare(n))
}

func (x *replicaRun) compare(n *replicaNode) error {
	for id := range message.QueueID(3) {
		own, theirs := n.Queue("T", id), x.master.Queue("T", id)
		from, _ := theirs.Search(0, theirs.Max(), x.first)
		if from < theirs.Max() && (own.Min() != from || own.Max() != theirs.Max() || own.Next() != theirs.Max()) {
			return fmt.Errorf("queue %d has %d to %d and continues at %d, want %d to %d",
				id, own.Min(), own.Max(), own.Next(), from, theirs.Max())
		}
		if from == theirs.Max() && own.Min() != own.Max() {
			return fmt.Errorf("queue %d has %d to %d, want none", id, own.Min(), own.Max())
		}
		for at := from; at < theirs.Max(); at++ {
			got, err := own.UnitAt(at)
			if want, _ := theirs.UnitAt(at); err != nil || got != want {
				return fmt.Errorf("unit %d of queue %d is %v, want %v: %v", at, id, got, want, err)
			}
		}
	}
	for _, key := range append(x.keys, "o0") {
		query := store.IndexQuery{Topic: "T", Key: key, End: math.MaxInt64, Max: 10, BytesMax: 1 << 20}
		got, err := n.Index().Query(query)
		want, _ := x.master.Index().Query(query)
		var v message.View
		if message.ParseView(want.Body, &v) == nil && v.PhyOffset < x.first {
			want.Body = nil
		}
		if err != nil || !bytes.Equal(got.Body, want.Body) {
			return fmt.Errorf("key %s finds %d bytes, want %d: %v", key, len(got.Body), len(want.Body), err)
		}
	}
	return nil
}

func (x *replicaRun) run() error {
	defer x.master.close()
	disk := faultfs.New()
	for crashes := 0; ; {
		if crashes < 6 {
			// Early operations are those of a recovery, which may be truncating.
			left := x.r.IntN([]int{15, 60, 600}[x.r.IntN(3)])
			power, cut, target := x.r.IntN(2) == 0, rand.New(rand.NewPCG(x.r.Uint64(), 0)), disk
			disk.Observe(func(e faultfs.Event) {
				x.mu.Lock()
				defer x.mu.Unlock()
				if e.Op&changing == 0 || x.image != nil {
					return
				}
				if left--; left >= 0 {
					return
				}
				if x.saved = x.state; power {
					x.image = target.PowerCut(cut)
				} else {
					x.image = target.Kill()
				}
			})
		}
		done, err := x.step(disk)
		if disk.Observe(nil); err != nil {
			return fmt.Errorf("after %d crashes: %w", crashes, err)
		}
		if x.image != nil && x.r.IntN(3) > 0 {
			disk, x.state, crashes = x.image, x.saved, crashes+1
		} else if done {
			return nil
		}
		x.image = nil
	}
}

func TestSeedsWithReplica(t *testing.T) {
	first, last := *firstFlag, *firstFlag+*seedsFlag/2
	if *seedFlag != 0 {
		first, last = *seedFlag, *seedFlag
	}
	deadline := time.Now().Add(time.Duration(*secondsFlag * float64(time.Second) / 4))
	for seed := first; seed <= last && (seed == first || time.Now().Before(deadline)); seed++ {
		synctest.Test(t, func(t *testing.T) {
			x, err := newReplicaRun(seed)
			if err == nil {
				err = x.run()
			}
			if err != nil {
				t.Errorf("seed %d: %v\n%s", seed, err, rerun(seed))
			}
		})
	}
}

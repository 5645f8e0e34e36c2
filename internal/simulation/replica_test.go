package simulation

import (
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"peregrine/broker"
	servernode "peregrine/node"
	"peregrine/node/controller"
)

const (
	namesrvPort    = ":9876"
	controllerPort = ":9878"
	// shippedConfig is what users start a cluster from, so its timeouts are those to be tested.
	shippedConfig = "../../deploy/cluster/n0.conf"
)

var replicaIPs = []string{brokerIP, "10.0.0.2", "10.0.0.3"}

// replicaSettings returns the shipped configuration of a node, moved from loopback to a machine of
// its own.
func replicaSettings(index int) []string {
	text, err := os.ReadFile(shippedConfig)
	if err != nil {
		panic(err)
	}
	var settings, namesrvs, peers []string
	for _, line := range parseScript(string(text)) {
		settings = append(settings, line.String())
	}
	for i, ip := range replicaIPs {
		namesrvs = append(namesrvs, ip+namesrvPort)
		peers = append(peers, fmt.Sprintf("n%d-%s%s", i, ip, controllerPort))
	}
	ip := replicaIPs[index]
	return slices.Concat(settings, baseSettings, []string{"bindAddress=" + ip, "brokerIP1=" + ip,
		"namesrvAddr=" + strings.Join(namesrvs, ";"), "controllerDLegerPeers=" + strings.Join(peers, ";"),
		fmt.Sprint("controllerDLegerSelfId=n", index), "peregrine.grpcListen=off", "peregrine.haAllow=" + strings.Join(replicaIPs, ","),
		"peregrine.controllerAllow=10.0.0.0/24", "peregrine.graceMs=500"})
}

// serve starts the process of a cluster's node, which is the serve command itself. Once that is
// dead, call reap.
func (n *node) serve() {
	p := n.newProcess()
	n.watchDisk(p)
	storage := &controller.Storage{Log: raftLogOf{n.raftLog, p}, Snapshots: raftSnapshotsOf{n.raftSnapshots, p}}
	machine := servernode.Machine{FS: p.disk, Network: p.host, Now: n.millis, IntN: n.random.IntN, Objects: n.objectsFor(p),
		Controller: storage}
	cfg := *n.cfg
	p.instance = servernode.New(servernode.Options{Machine: &machine, Config: &cfg, Logger: slog.New(untilDeath{n.logger.Handler(), p})})
	p.exited = make(chan struct{})
	go func() {
		defer close(p.exited)
		defer p.instance.Release()
		if _, err := p.instance.Run(); err != nil {
			n.exit(p, err)
		}
		n.crash(p, stopped)
	}()
}

// reap frees the machine for the next process. The dead one shuts down in the background, since no
// time may pass for that.
func (n *node) reap() *process {
	p := n.process
	n.process = nil
	n.crash(p, killed) // it has crashed before, and this waits for the image
	n.disk = p.image
	p.instance.Terminate()
	p.instance.Terminate() // without a grace period
	return p
}

func (n *node) runs() bool { return n.process != nil && !n.process.dead.Load() }

// broker returns the broker of a cluster's node, or nil while it has none.
func (n *node) broker() *broker.Broker {
	if !n.runs() {
		return nil
	}
	return n.process.instance.Broker()
}

// isReady reports what /readyz would.
func (n *node) isReady() bool { return n.runs() && n.process.instance.Readiness().Ready }

func (n *node) isReadyMaster() bool {
	b := n.broker()
	return b != nil && b.Replication().Master != nil && n.isReady()
}

// raftLogOf is a process's access to its controller's log. Raft syncs each write, so all that a
// living process has written survives it.
type raftLogOf struct {
	*raft.InmemStore
	process *process
}

func (l raftLogOf) unlessDead(write func() error) error {
	if l.process.dead.Load() {
		return errDead
	}
	return write()
}

func (l raftLogOf) StoreLogs(entries []*raft.Log) error {
	return l.unlessDead(func() error { return l.InmemStore.StoreLogs(entries) })
}

func (l raftLogOf) DeleteRange(first, last uint64) error {
	return l.unlessDead(func() error { return l.InmemStore.DeleteRange(first, last) })
}

func (l raftLogOf) Set(key, value []byte) error {
	return l.unlessDead(func() error { return l.InmemStore.Set(key, value) })
}

func (l raftLogOf) SetUint64(key []byte, value uint64) error {
	return l.unlessDead(func() error { return l.InmemStore.SetUint64(key, value) })
}

func (raftLogOf) Close() error { return nil }

type raftSnapshotsOf struct {
	*raft.InmemSnapshotStore
	process *process
}

func (s raftSnapshotsOf) Create(
	version raft.SnapshotVersion, index, term uint64, members raft.Configuration, membersIndex uint64, transport raft.Transport,
) (raft.SnapshotSink, error) {
	if s.process.dead.Load() {
		return nil, errDead
	}
	return s.InmemSnapshotStore.Create(version, index, term, members, membersIndex, transport)
}

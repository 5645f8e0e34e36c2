package simulation

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/broker"
	"peregrine/broker/front/gateway"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/sysio/memnet"
	servernode "peregrine/node"
	"peregrine/store"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/tiered/objstore"
	"peregrine/store/tiered/tiertest"
)

const (
	root       = "/store"
	brokerIP   = "10.0.0.1"
	brokerPort = ":10911"
	brokerName = "simulated"
	diskBytes  = 256 << 20
	everyHour  = "0;1;2;3;4;5;6;7;8;9;10;11;12;13;14;15;16;17;18;19;20;21;22;23"
)

var delayLevels = []time.Duration{time.Second, 5 * time.Second, 30 * time.Second, 10 * time.Minute, 2 * time.Hour}

// baseSettings apply to every run, unless its script overrides them.
var baseSettings = strings.Fields(`storePathRootDir=` + root + ` brokerName=` + brokerName + ` brokerIP1=` + brokerIP + `
	mappedFileSizeCommitLog=16384 mappedFileSizeConsumeQueue=400 mapperFileSizeBatchConsumeQueue=4600
	mappedFileSizeConsumeQueueExt=2048 maxHashSlotNum=50 maxIndexNum=2000 compactionMappedFileSize=9200
	compactionCqMappedFileSize=460 diskSpaceCleanForciblyRatio=85 diskSpaceWarningLevelRatio=90 cleanResourceInterval=1000
	deleteCommitLogFilesInterval=0 deleteConsumeQueueFilesInterval=0 autoCreateTopicEnable=false recallMessageEnable=true
	serverChannelMaxIdleTimeSeconds=86400 channelExpiredTimeout=86400000 maxTransferCountOnMessageInDisk=32
	peregrine.eventLoops=1 peregrine.controlWorkers=2 peregrine.coldReaders=1 peregrine.hotUnitsMaxBytes=1048576`)

// switches are the settings that can change between two starts, as they are when off and when on.
var switches = map[string][2]string{
	"compaction": {"enableCompaction=false", "enableCompaction=true"},
	"light":      {"enableLmq=false enableMultiDispatch=false", "enableLmq=true enableMultiDispatch=true"},
	"pebble":     {"storeType=default", "storeType=defaultRocksDB"},
	"tier":       {"peregrine.tier=", "peregrine.tier=/tier"},
	"grpc":       {"peregrine.grpcListen=off", "peregrine.grpcListen=8081 enableTopicMessageTypeCheck=false"},
	"index":      {"messageIndexEnable=false", "messageIndexEnable=true"},
	"ext":        {"enableConsumeQueueExt=false", "enableConsumeQueueExt=true"},
	"acl": {"authenticationEnabled=false authorizationEnabled=false peregrine.listingsNeedUser=false",
		`authenticationEnabled=true authorizationEnabled=true peregrine.listingsNeedUser=true
		initAuthenticationUser={"username":"admin","password":"secret-admin"}
		peregrine.clusterSecret=secret-of-all-the-simulated-nodes`},
	"flush": {"flushDiskType=ASYNC_FLUSH", "flushDiskType=SYNC_FLUSH"},
}

// surroundings are what all nodes share.
type surroundings struct {
	network *memnet.Network
	objects *tiertest.Store
	tier    *tierWatch // below objects
	random  *random
	latency *latency
	skew    atomic.Int64 // how far the wall clock is ahead of virtual time, in ns
}

// tierWatch notes an object that is put with a password in clear.
type tierWatch struct {
	objstore.Store
	exposing atomic.Pointer[string]
}

func (w *tierWatch) Put(ctx context.Context, name string, data []byte) error {
	if bytes.Contains(data, []byte(passwordPrefix)) {
		w.exposing.Store(&name)
	}
	return w.Store.Put(ctx, name, data)
}

// node is a machine that runs one broker after another. Only the simulation's goroutine calls it.
type node struct {
	*surroundings
	name, ip string
	logger   *slog.Logger

	settings []string // key=value; later ones win
	cfg      *config.Config
	disk     *faultfs.FS
	capacity int64    // of disk
	process  *process // nil while no broker runs

	// earlierLosses has what the broker had told its operator before a restore replaced its store.
	earlierLosses string

	clockOffset time.Duration // from the clock of the clients
	// dropsAll lets a power cut keep nothing that was not synced. A torn log excuses some repeats.
	dropsAll bool
	// mayBeTorn is set by a power cut. Even with dropsAll, a power cut between the syncs of two
	// log files leaves a hole at the end of the earlier file.
	mayBeTorn atomic.Bool

	hang      atomic.Pointer[hang] // the last one
	diskSpeed atomic.Int64         // bytes per second, or 0; see limitDisk
	endHang   context.CancelFunc

	// Only a node of a cluster has these.
	diskUsed      int // percent
	raftLog       *raft.InmemStore
	raftSnapshots *raft.InmemSnapshotStore

	// The process crashes at the start of the disk operation that counts countdown to 0.
	countdown atomic.Int64
	armed     atomic.Pointer[trap]
	sprung    []*trap // each is added before its process counts as dead
	// awaitedSave is set while a step waits for a file to be synced.
	awaitedSave atomic.Pointer[stallWatch]
}

// trap says which disk operations count towards a crash, and how that ends the process.
type trap struct {
	path string // a part of theirs
	in   string // a part of the name of a function that has led to them
	how  ending
}

func newTrap(st step, how ending) *trap {
	return &trap{path: st.text("path"), in: st.text("in"), how: how}
}

func (t *trap) counts(e faultfs.Event) bool {
	return t != nil && !e.Done && e.Op&changesDisk != 0 && strings.Contains(e.Path, t.path) && (t.in == "" || isCalledBy(t.in))
}

// random is a seeded source that any goroutine may use.
type random struct {
	mu sync.Mutex
	*rand.Rand
}

func (r *random) IntN(n int) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.Rand.IntN(n)
}

// ending is how a process has ended. The values are the names of steps.
type ending string

const (
	stopped  ending = "stop"
	killed   ending = "kill"
	powerCut ending = "powercut"
)

// process is one run of the broker.
type process struct {
	host   *memnet.Host
	disk   *faultfs.FS
	store  *store.Store
	broker *broker.Broker

	// In a cluster, these take the place of store and broker.
	instance      *servernode.Node
	exited        chan struct{}
	metFaultyDisk bool // so it may exit

	dead  atomic.Bool
	died  chan struct{}         // closed when dead is set
	fatal atomic.Pointer[error] // what made it exit by itself

	crashOnce sync.Once // publishes the rest
	ending    ending
	endedAt   time.Time
	image     *faultfs.FS // the disk as the crash has left it
}

func (n *node) now() time.Time { return time.Now().Add(time.Duration(n.skew.Load()) + n.clockOffset) }

func (n *node) millis() message.Millis { return message.Millis(n.now().UnixMilli()) }

func (n *node) addr() string { return n.ip + brokerPort }

func (n *node) configure(settings ...string) {
	n.settings = append(n.settings, settings...)
	cfg, _, err := config.Load(n.settings, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		panic(err)
	}
	cfg.BrokerIP2 = cfg.BrokerIP1 // the default would depend on the real machine
	// Most runs keep data unsynced for longer than a healthy disk does, so that a power cut between
	// any two steps of a feature finds something to take.
	cfg.LongerLossWindow = millis(cfg.FlushCommitLogThoroughInterval)
	cfg.Resolve(config.ThisMachine())
	n.cfg = cfg
}

// isOn reports the state of one of the switches.
func (n *node) isOn(name string) bool {
	on := strings.Fields(switches[name][1])[0]
	key, _, _ := strings.Cut(on, "=")
	for _, setting := range slices.Backward(n.settings) {
		if strings.HasPrefix(setting, key+"=") {
			return setting == on
		}
	}
	return false
}

func (n *node) set(name string, on bool) {
	state := switches[name][0]
	if on {
		state = switches[name][1]
	}
	n.configure(strings.Fields(state)...)
}

func (n *node) replaceDisk() {
	n.raftLog = raft.NewInmemStore()
	n.raftSnapshots = raft.NewInmemSnapshotStore()
	n.disk = n.newDisk()
}

func (n *node) newDisk() *faultfs.FS {
	disk := faultfs.New()
	disk.AllowMoves()
	disk.SetClock(n.now)
	disk.SetCapacity(n.capacity, 0)
	return disk
}

// fillDisk lets other files take so much that percent of the disk is used. From 200 on, they also
// take whatever the broker frees.
func (n *node) fillDisk(percent int) {
	n.disk.SetCapacity(n.capacity, 0)
	ours, _ := n.disk.DiskUsage("/")
	n.disk.SetCapacity(n.capacity, min(max(n.capacity*int64(percent)/100-ours.Used, 0), n.capacity))
}

func (n *node) hasInLog(text string, synced bool) bool {
	return slices.ContainsFunc(n.cfg.LogDirs(), func(dir string) bool { return n.disk.Contains(dir, []byte(text), synced) })
}

func (n *node) newProcess() *process {
	n.process = &process{host: n.network.Host(n.ip), disk: n.disk, metFaultyDisk: n.diskUsed > 0 || n.hangs(), died: make(chan struct{})}
	return n.process
}

// watchDisk gives the disk its latency, and lets p crash when it is armed to.
func (n *node) watchDisk(p *process) {
	p.disk.Observe(func(e faultfs.Event) {
		n.delayDisk(p, e)
		t := n.armed.Load()
		if n.countdown.Load() > 0 && t.counts(e) && !p.dead.Load() && n.countdown.Add(-1) == 0 {
			n.sprung = append(n.sprung, t)
			n.crash(p, t.how)
		}
	})
}

// start does for a lone broker what the serve command does. Whatever it returns, call stop later.
func (n *node) start(p *process) (err error) {
	n.watchDisk(p)
	logger := slog.New(untilDeath{n.logger.Handler(), p})
	p.store, err = store.Open(store.Options{FS: p.disk, Config: n.cfg, Logger: logger, KV: pebbledb.Open,
		Now: n.millis, IntN: n.random.IntN})
	if err != nil {
		return err
	}
	p.broker, err = broker.New(broker.Options{Config: config.NewLive(n.cfg, nil), FS: p.disk, Store: p.store, Logger: logger,
		Addr: n.addr(), StoreHost: netip.MustParseAddrPort(n.addr()), Network: p.host, Objects: n.objectsFor(p),
		Fatal: func(err error) { n.exit(p, err) }})
	if err != nil {
		return err
	}
	if n.isOn("grpc") {
		p.broker.EnableGRPC(gateway.Endpoint{Listen: n.ip + grpcPort, Host: n.ip})
	}
	if err := p.broker.Recover(p.store.Recovery()); err != nil {
		p.broker.AbortRecovery()
		p.broker = nil
		return err
	}
	return p.broker.Start(context.Background(), n.addr(), "", "")
}

// exit ends p for a fatal error.
func (n *node) exit(p *process, err error) {
	if !p.dead.Load() {
		p.fatal.Store(&err)
	}
	n.crash(p, killed)
}

const changesDisk = faultfs.OpWrite | faultfs.OpTruncate | faultfs.OpAllocate | faultfs.OpContentSync | faultfs.OpSyncDir |
	faultfs.OpRename | faultfs.OpRemove | faultfs.OpLink | faultfs.OpMkdir

// crash ends p as far as anyone else can tell. It may be called from any goroutine.
//
// Goroutines cannot be killed, so p runs on, alone with its old disk, until it is stopped. It loses
// the network and the object store first. Otherwise a client could get an acknowledgement, or the
// tier a record, that is newer than the disk's image.
func (n *node) crash(p *process, how ending) {
	p.crashOnce.Do(func() {
		p.dead.Store(true)
		close(p.died)
		if how == powerCut && p.instance != nil {
			p.host.PowerOff() // the client of a lone broker has no timeouts, and must be told
		}
		p.host.Close()
		p.ending = how
		p.endedAt = time.Now()
		if how != powerCut {
			p.image = p.disk.Kill()
			return
		}
		var survivors *rand.Rand // chooses which unsynced writes are kept; nil keeps none
		if !n.dropsAll {
			survivors = rand.New(rand.NewPCG(uint64(n.random.IntN(1<<30)), 0))
		}
		n.mayBeTorn.Store(true)
		p.image = p.disk.PowerCut(survivors)
	})
}

// stop shuts the process down as SIGTERM does, or cleans up after its crash. It reports how it
// ended: a shutdown that was not clean counts as a kill.
func (n *node) stop() ending {
	p := n.process
	n.process = nil
	clean := false
	if p.broker != nil {
		clean = p.broker.Stop(time.Second)
	}
	if p.store != nil {
		clean = p.store.Close(clean) == nil && clean
	}
	exit := killed
	if clean {
		exit = stopped
	}
	n.crash(p, exit) // this changes nothing if it has crashed before
	n.disk = p.image
	return p.ending
}

// untilDeath drops what a process logs after its crash.
type untilDeath struct {
	slog.Handler
	process *process
}

func (h untilDeath) Enabled(ctx context.Context, level slog.Level) bool {
	return !h.process.dead.Load() && h.Handler.Enabled(ctx, level)
}

// objectsOf is a process's access to the object store. Reads by a dead process do no harm.
type objectsOf struct {
	objstore.Store
	process *process
}

func (n *node) objectsFor(p *process) objstore.Store {
	return slowObjects{objectsOf{n.objects, p}, n.latency}
}

var errDead = errors.New("the process has crashed")

func (o objectsOf) Put(ctx context.Context, name string, data []byte) error {
	if o.process.dead.Load() {
		return fmt.Errorf("put %s: %w", name, errDead)
	}
	return o.Store.Put(ctx, name, data)
}

func (o objectsOf) Delete(ctx context.Context, name string) error {
	if o.process.dead.Load() {
		return fmt.Errorf("delete %s: %w", name, errDead)
	}
	return o.Store.Delete(ctx, name)
}

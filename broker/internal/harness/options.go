package harness

import (
	"fmt"
	"slices"
	"testing"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/internal/budget"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/tiered/objstore"
)

// Option changes what Start starts. Options apply in their order, so a later setting wins.
type Option func(*setup)

type setup struct {
	disk        sysio.FS
	dir         string
	settings    []string
	options     broker.Options
	endpoint    gateway.Endpoint
	replica     bool
	closedPorts bool
	dialAdmin   func(*Broker) *Client
	afterStart  []func(*Broker)
}

// Combine makes one option of several.
func Combine(options ...Option) Option {
	return func(s *setup) {
		for _, apply := range options {
			apply(s)
		}
	}
}

// With adds broker.conf settings of the form key=value.
func With(settings ...string) Option {
	return func(s *setup) { s.settings = append(s.settings, settings...) }
}

// OnDisk puts the store into /data of a simulated disk.
func OnDisk(disk sysio.FS) Option { return OnDiskAt(disk, "/data") }

// InDir puts the store into a directory of the real file system.
func InDir(dir string) Option { return OnDiskAt(sysio.OS{}, dir) }

// OnDiskAt puts the store into a directory of any file system.
func OnDiskAt(disk sysio.FS, dir string) Option {
	return func(s *setup) {
		s.disk = disk
		s.dir = dir
	}
}

// WithOptions replaces all dependencies of the broker, including an earlier WithObjects. Start
// fills in Config, FS, Store, Addr, StoreHost and Fatal.
func WithOptions(o broker.Options) Option {
	return func(s *setup) { s.options = o }
}

// WithObjects replaces the object store that peregrine.tier names.
func WithObjects(objects objstore.Store) Option {
	return func(s *setup) { s.options.Objects = objects }
}

// WithEndpoint opens a gRPC port, unless e is empty, and connects Admin.
func WithEndpoint(e gateway.Endpoint) Option {
	return func(s *setup) {
		s.endpoint = e
		s.dialAdmin = (*Broker).Connect
	}
}

// WithGRPC serves gRPC on a free port, allows topics of mixed types, and connects Admin.
func WithGRPC() Option {
	return Combine(WithEndpoint(AnyGRPCPort), With("enableMixedMessageType=true"))
}

// WithRootAdmin makes Admin sign its requests as the user root.
func WithRootAdmin() Option {
	return func(s *setup) {
		s.dialAdmin = func(b *Broker) *Client { return b.As("root") }
	}
}

// WithACL gives the broker ACL 2.0, a gRPC port, the topics T and Other, and a Super user as Admin.
func WithACL() Option {
	// The settings of the test override these, in whichever order it gives the options.
	first := func(s *setup) { s.settings = slices.Concat(ACLSettings, s.settings) }
	return Combine(first, WithEndpoint(AnyGRPCPort), WithRootAdmin(), AfterStart(func(b *Broker) {
		b.Admin.CreateTopic("T", 1)
		b.Admin.CreateTopic("Other", 1)
	}))
}

// WithLightQueues enables light message queues, and one delay level of a second.
func WithLightQueues() Option { return With(LightSettings...) }

// AsReplica makes the test the controller of the broker, which has no role yet, and connects Admin.
func AsReplica() Option {
	return func(s *setup) {
		s.replica = true
		s.settings = append(s.settings, "enableControllerMode=true", "controllerAddr=127.0.0.1:1")
		s.dialAdmin = (*Broker).Connect
	}
}

// AsGRPCReplica is AsReplica and WithGRPC, on two event loops.
func AsGRPCReplica() Option {
	return Combine(AsReplica(), WithGRPC(), With("peregrine.eventLoops=2"))
}

// WithClosedPorts makes Start return after recovery. The test must then open the ports or stop the
// broker.
func WithClosedPorts() Option {
	return func(s *setup) { s.closedPorts = true }
}

// AfterStart calls prepare as the last step of Start, but not after a restart.
func AfterStart(prepare func(*Broker)) Option {
	return func(s *setup) { s.afterStart = append(s.afterStart, prepare) }
}

const SmallFiles = "mappedFileSizeCommitLog=1048576"

// LargeFiles is the setting for a test on a simulated disk whose messages exceed 1 MiB, or whose
// log must stay within one file.
const LargeFiles = "mappedFileSizeCommitLog=16777216"

// simulatedFiles returns the default size of a log file on a simulated disk. Such a file is on the
// heap, and zeroing two large files costs more than all the rest of a typical test.
func simulatedFiles() string { return testutil.Rounds(SmallFiles, LargeFiles) }

// SmallContainer has the budgets of a container with 128 MiB.
var SmallContainer = broker.Options{Limits: frontend.Limits{Memory: budget.Divide(128 << 20)}}

var QuickCompaction = []string{"compactionScheduleInternal=20", "compactionMappedFileSize=100000", "compactionCqMappedFileSize=4600",
	"flushIntervalCommitLog=5", "flushCommitLogLeastPages=0"}

// ExpiringCompaction also lets every full log file expire at once.
var ExpiringCompaction = slices.Concat(QuickCompaction,
	[]string{"mappedFileSizeCommitLog=262144", "fileReservedTime=0", "deleteCommitLogFilesInterval=0"})

// WithNetworkBudget returns options with this many bytes each for requests and for responses.
func WithNetworkBudget(bytes int64) (o broker.Options) {
	o.Limits.Memory = budget.Divide(256 << 20)
	o.Limits.Memory.Ceilings[budget.Inbound] = bytes
	o.Limits.Memory.Ceilings[budget.Outbound] = bytes
	return o
}

// Shapes runs a test with one and with four event loops and shards, because the defaults on a
// 2-core machine hide races.
func Shapes(t *testing.T, run func(t *testing.T, settings ...string)) {
	for _, n := range []int{1, 4} {
		t.Run(fmt.Sprintf("%d loops and shards", n), func(t *testing.T) {
			run(t, fmt.Sprintf("peregrine.eventLoops=%d", n), fmt.Sprintf("peregrine.reputShards=%d", n))
		})
	}
}

var Expiring = []string{"mappedFileSizeCommitLog=65536", "fileReservedTime=0", "deleteCommitLogFilesInterval=0",
	"deleteConsumeQueueFilesInterval=0", "flushCommitLogLeastPages=0", "flushIntervalCommitLog=10"}

// The flush modes. A test needs AsyncFlush if its sends must be acknowledged while they are not
// synced, as when it holds the syncs back or cuts the power to lose the end of the log. A test
// that fills a store with thousands of blocking sends uses it to save time.
const (
	SyncFlush  = "flushDiskType=SYNC_FLUSH"
	AsyncFlush = "flushDiskType=ASYNC_FLUSH"
)

// WriteModes runs a test with a mapped log and with pwrite.
func WriteModes(t *testing.T, run func(t *testing.T, settings ...string)) {
	for _, form := range []string{"writeWithoutMmap=false", "writeWithoutMmap=true"} {
		t.Run(form, func(t *testing.T) { run(t, SyncFlush, SmallFiles, form) })
	}
}

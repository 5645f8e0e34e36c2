package broker

import (
	"peregrine/broker/front/gateway"
	"peregrine/internal/sysio"
	"peregrine/store/tiered/objstore"
)

// Option changes what Start starts. Options apply in their order, so a later setting wins.
type Option func(*setup)

type setup struct {
	disk        sysio.FS
	dir         string
	settings    []string
	options     Options
	endpoint    gateway.Endpoint
	replica     bool
	closedPorts bool
	dialAdmin   func(*testBroker) *testClient
	afterStart  []func(*testBroker)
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
func WithOptions(o Options) Option {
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
		s.dialAdmin = (*testBroker).Connect
	}
}

// WithGRPC serves gRPC on a free port, allows topics of mixed types, and connects Admin.
func WithGRPC() Option {
	return Combine(WithEndpoint(anyGRPCPort), With("enableMixedMessageType=true"))
}

// WithRootAdmin makes Admin sign its requests as the user root.
func WithRootAdmin() Option {
	return func(s *setup) {
		s.dialAdmin = func(b *testBroker) *testClient { return b.as("root") }
	}
}

// WithACL gives the broker ACL 2.0, a gRPC port, the topics T and Other, and a Super user as Admin.
func WithACL() Option {
	return Combine(With(aclSettings...), WithEndpoint(anyGRPCPort), WithRootAdmin(), AfterStart(func(b *testBroker) {
		b.admin.createTopic("T", 1)
		b.admin.createTopic("Other", 1)
	}))
}

// WithLightQueues enables light message queues, and one delay level of a second.
func WithLightQueues() Option { return With(lightSettings...) }

// AsReplica makes the test the controller of the broker, which has no role yet, and connects Admin.
func AsReplica() Option {
	return func(s *setup) {
		s.replica = true
		s.settings = append(s.settings, "enableControllerMode=true", "controllerAddr=127.0.0.1:1", "allAckInSyncStateSet=true")
		s.dialAdmin = (*testBroker).Connect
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
func AfterStart(prepare func(*testBroker)) Option {
	return func(s *setup) { s.afterStart = append(s.afterStart, prepare) }
}

package main

import (
	"context"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"peregrine/internal/sysio"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	apacheVersion = "5.5.0"
	apacheName    = "Apache"
	earlierName   = "earlier"
	peregrineName = "peregrine"
	proxyStartMax = time.Minute
)

// apacheJVM holds the options of Apache's bin/runbroker.sh for Java 9 and later, except the heap
// size.
var apacheJVM = []string{"-XX:+UseG1GC", "-XX:G1HeapRegionSize=16m", "-XX:G1ReservePercent=25", "-XX:InitiatingHeapOccupancyPercent=30",
	"-XX:SoftRefLRUPolicyMSPerMB=0", "-XX:-OmitStackTraceInFastThrow", "-XX:+AlwaysPreTouch", "-XX:MaxDirectMemorySize=15g",
	"-XX:-UseLargePages"}

// side is one of the brokers under comparison.
type side struct {
	name   string
	binary string // empty for Apache

	isRelay         bool              // the binary runs `bench relay` instead of a broker
	isVolumeControl bool              // see row.hasControlOnVolume
	settings        map[string]string // added to the settings of the setup
	needsGRPC       bool              // Apache runs inside its proxy in every setup

	interop.Broker      // nil while stopped
	isSuspended    bool // see suspend
	setup          setup
	warmed         map[string]bool // the kinds of load that this process has had
	dir            string
	pid            int
	slave          *interop.Process // nil unless the setup is paired
	grpc, http     string           // addresses; Apache has no HTTP port
	started        time.Time
	volume         *volume  // nil if the store is on the local disk
	launcher       []string // see interop.PeregrineOptions
	cleanup                 // what stop undoes once the broker has exited
}

func (s *side) isApache() bool { return s.binary == "" }

func (s *side) logs() string {
	if s.Broker == nil {
		return ""
	}
	return s.Logs()
}

// start starts the broker with an empty store or, on a volume, with the full store.
func (s *side) start(ctx context.Context, o *options, setup setup) error {
	if err := s.createDir(o, setup); err != nil {
		return err
	}
	if setup.isReplicated() {
		return s.startReplicas(ctx, o)
	}
	if setup.isOnVolume() {
		if err := s.mountFullStore(ctx, o); err != nil {
			return err
		}
	}
	return s.startBroker(ctx, o)
}

func (s *side) createDir(o *options, setup setup) error {
	s.setup, s.dir = setup, filepath.Join(o.dir, s.name)
	s.warmed = map[string]bool{}
	s.launcher = nil
	if s.isVolumeControl {
		s.launcher = []string{"nice", "-n", liveNice}
	}
	if setup == manyLoops {
		s.launcher = []string{"env", "GOMAXPROCS=16", "JDK_JAVA_OPTIONS=-XX:ActiveProcessorCount=16"}
	}
	return os.Mkdir(s.dir, 0o755)
}

// settings returns the keys of broker.conf.
func (setup setup) settings() map[string]string {
	settings := map[string]string{}
	switch {
	case setup.isOnVolume():
		settings = volumeSettings()
	case setup.isSecured():
		settings = securedSettings()
	case setup == paired:
		settings = map[string]string{"brokerRole": "SYNC_MASTER", "inSyncReplicas": "2", "totalReplicas": "2", "brokerName": "broker-a",
			"brokerIP2": "127.0.0.1"}
	}
	settings["flushDiskType"] = setup.flushMode()
	return settings
}

// flushMode returns the flushDiskType of every broker of the setup. Each broker must be given that
// key, because Apache RocketMQ, peregrine and its older releases have different defaults.
func (setup setup) flushMode() string {
	if setup == syncFlush || setup == volumeSync {
		return "SYNC_FLUSH"
	}
	return "ASYNC_FLUSH"
}

// loopSettings choose the number of peregrine's event loops; 0 is its default. Apache ignores them.
func loopSettings(loops int) map[string]string {
	return map[string]string{"peregrine.eventLoops": fmt.Sprint(loops)}
}

func (s *side) allSettings() map[string]string {
	settings := s.setup.settings()
	maps.Copy(settings, s.settings)
	return settings
}

func (s *side) startBroker(ctx context.Context, o *options) error {
	if s.isApache() {
		return s.startApache(ctx, o.heap)
	}
	binary, err := filepath.Abs(s.binary)
	if err != nil {
		return err
	}
	settings := s.allSettings()
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: s.dir, Settings: settings, Launcher: s.launcher})
	if err != nil {
		return err
	}
	s.Broker, s.pid, s.grpc, s.http = p, p.Process.Pid(), p.GRPCAddr(), p.HTTPAddr()
	return s.startSlave(ctx, func(dir string, settings map[string]string) (*interop.Process, error) {
		slave, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir, Settings: settings})
		if err != nil {
			return nil, err
		}
		return slave.Process, nil
	})
}

// startSlave adds a slave if the setup has one, and waits until it is connected.
func (s *side) startSlave(ctx context.Context, start func(dir string, settings map[string]string) (*interop.Process, error)) (err error) {
	if s.setup != paired {
		return nil
	}
	dir := filepath.Join(s.dir, "slave")
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	s.slave, err = start(dir, map[string]string{"brokerRole": "SLAVE", "brokerId": "1", "brokerName": "broker-a",
		"namesrvAddr": s.NameServer(), "flushDiskType": s.setup.flushMode()})
	if err != nil {
		return err
	}
	return await(ctx, "the slave's start", proxyStartMax, func() (bool, error) {
		c, err := client.Dial(s.Addr(), wire.EncodingJSON, drainMax)
		if err != nil {
			return false, err
		}
		defer c.Close()
		response, err := c.Do(client.Request{Code: wire.RequestGetBrokerHAStatus}, drainMax)
		var info wire.HARuntimeInfo
		return err == nil && wire.DecodeBody(response.Body, &info) == nil && len(info.HAConnectionInfo) > 0, err
	})
}

// pids returns the processes whose CPU time counts.
func (s *side) pids() []int {
	if s.slave != nil {
		return []int{s.pid, s.slave.Pid()}
	}
	return []int{s.pid}
}

func (s *side) cpu() (sum time.Duration, err error) {
	for _, pid := range s.pids() {
		used, err := sysio.CPUOf(pid)
		if err != nil {
			return 0, err
		}
		sum += used
	}
	return sum, nil
}

// apacheOptions describes the side's broker.
func (s *side) apacheOptions(heap string) (o interop.ApacheOptions, err error) {
	root, err := filepath.Abs("interop")
	if err != nil {
		return o, err
	}
	tools := &interop.Toolchain{Root: root}
	proxy := s.needsGRPC || s.setup == withGRPC || s.setup == volumeAsync
	classPathOf := tools.ServerClassPath
	if proxy {
		classPathOf = tools.ProxyClassPath
	}
	classPath, err := classPathOf(apacheVersion)
	if err != nil {
		return o, fmt.Errorf("resolving Apache RocketMQ (run from the repository root): %w", err)
	}
	return interop.ApacheOptions{ClassPath: classPath, Dir: s.dir, Heap: heap, JVM: apacheJVM, Settings: s.allSettings(),
		Proxy: proxy, Launcher: s.launcher}, nil
}

func (s *side) startApache(ctx context.Context, heap string) error {
	o, err := s.apacheOptions(heap)
	if err != nil {
		return err
	}
	a, err := interop.StartApache(o)
	if err != nil {
		return err
	}
	if s.Broker, s.pid, s.grpc = a, a.BrokerPID(), a.GRPCAddr(); !o.Proxy {
		return s.startSlave(ctx, func(dir string, settings map[string]string) (*interop.Process, error) {
			p, _, err := interop.StartApacheReplica(interop.ApacheOptions{ClassPath: o.ClassPath, Dir: dir, Heap: heap, JVM: apacheJVM,
				Settings: settings})
			return p, err
		})
	}
	// The proxy starts after its broker.
	return await(ctx, "the proxy's start", proxyStartMax, func() (bool, error) {
		conn, err := net.Dial("tcp", s.grpc)
		return err == nil && conn.Close() == nil, nil
	})
}

// suspend stops the broker's process until resume. An idle Apache broker takes a tenth of a core,
// which would disturb the side that is measured.
func (s *side) suspend() error {
	s.isSuspended = true
	return syscall.Kill(s.pid, syscall.SIGSTOP)
}

// resume does nothing unless the broker is suspended.
func (s *side) resume() error {
	if !s.isSuspended {
		return nil
	}
	s.isSuspended = false
	if err := syscall.Kill(s.pid, syscall.SIGCONT); err != nil {
		return fmt.Errorf("resuming the broker: %w", err)
	}
	time.Sleep(resumeTime)
	return nil
}

func stopAll(sides []*side) {
	for _, s := range sides {
		s.stop()
	}
}

// stop kills the broker, if it runs, and deletes its store.
func (s *side) stop() {
	if s.slave != nil {
		_ = s.slave.Stop(syscall.SIGKILL, drainMax)
		s.slave = nil
	}
	if s.Broker != nil {
		if err := s.Stop(syscall.SIGKILL); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
	s.Broker = nil
	s.isSuspended = false
	s.undo()
	s.volume = nil
	_ = os.RemoveAll(s.dir)
}

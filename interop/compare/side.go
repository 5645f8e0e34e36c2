package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"peregrine/bench"
	"peregrine/interop"
)

const (
	apacheVersion = "5.5.0"
	apacheName    = "Apache"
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

	interop.Broker // nil while stopped
	setup          setup
	dir            string
	pid            int
	grpc, http     string // addresses; Apache has no HTTP port
}

func (s *side) isApache() bool { return s.binary == "" }

// start starts the broker with an empty store.
func (s *side) start(ctx context.Context, o *options, setup setup) error {
	s.setup, s.dir = setup, filepath.Join(o.dir, s.name)
	if err := os.Mkdir(s.dir, 0o755); err != nil {
		return err
	}
	settings := map[string]string{}
	if setup == syncFlush {
		settings["flushDiskType"] = "SYNC_FLUSH"
	}
	if setup == secured {
		settings = securedSettings()
	}
	if s.isApache() {
		return s.startApache(ctx, o.heap, settings)
	}
	binary, err := filepath.Abs(s.binary)
	if err != nil {
		return err
	}
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: s.dir, Settings: settings})
	if err == nil {
		s.Broker, s.pid, s.grpc, s.http = p, p.Process().Pid(), p.GRPCAddr(), p.HTTPAddr()
	}
	return err
}

func (s *side) startApache(ctx context.Context, heap string, settings map[string]string) error {
	root, err := filepath.Abs("interop")
	if err != nil {
		return err
	}
	tools, proxy := &interop.Toolchain{Root: root}, s.setup == withGRPC
	classPathOf := tools.ServerClassPath
	if proxy {
		classPathOf = tools.ProxyClassPath
	}
	classPath, err := classPathOf(apacheVersion)
	if err != nil {
		return fmt.Errorf("resolving Apache RocketMQ (run from the repository root): %w", err)
	}
	a, err := interop.StartApache(interop.ApacheOptions{ClassPath: classPath, Dir: s.dir, Heap: heap, JVM: apacheJVM,
		Settings: settings, Proxy: proxy})
	if err != nil {
		return err
	}
	if s.Broker, s.pid, s.grpc = a, a.BrokerPID(), a.GRPCAddr(); !proxy {
		return nil
	}
	// The proxy starts after its broker, and in local mode does not create groups.
	err = await(ctx, "the proxy's start", proxyStartMax, func() (bool, error) {
		conn, err := net.Dial("tcp", s.grpc)
		return err == nil && conn.Close() == nil, nil
	})
	if err != nil {
		return err
	}
	return interop.CreateGroup(s.Addr(), bench.DefaultGRPCOptions().Group)
}

// stop kills the broker, if it runs, and deletes its store.
func (s *side) stop() {
	if s.Broker != nil {
		if err := s.Stop(syscall.SIGKILL); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
	s.Broker = nil
	_ = os.RemoveAll(s.dir)
}

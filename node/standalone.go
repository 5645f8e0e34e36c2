package node

import (
	"context"
	"fmt"
	"sync/atomic"

	"peregrine/broker/front/gateway"
	"peregrine/broker/tables/acl"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/perf"
)

// standalone is a node without a broker: a proxy, a name server or a controller.
type standalone struct {
	*Node
	access  *acl.Table      // nil without access control
	ctx     context.Context // ends with a fatal error, which is its cause
	fail    context.CancelCauseFunc
	stopDNS func()

	stopTrusting func()

	namesrvPorts atomic.Pointer[gateway.Gateway] // nil unless a name server has started
}

func (s *standalone) usersChanged() {
	if ports := s.namesrvPorts.Load(); ports != nil {
		ports.UsersChanged()
	}
}

// startStandalone starts the access control and, if it is enabled, the controller. Unless it
// fails, the caller must call stop.
func (n *Node) startStandalone() (_ *standalone, failure Failure, err error) {
	if n.cfg.EnableControllerInNamesrv {
		usual := []string{"DledgerController", "DLedgerController", "jRaftController"}
		if err := checkStatePath("controllerStorePath", n.cfg.ControllerDir(), config.Volumes(), usual...); err != nil {
			return nil, StoreFailure, err
		}
	}
	s := &standalone{Node: n}
	s.access, err = n.startAccess(s.usersChanged)
	if err != nil {
		return nil, ConfigFailure, err
	}
	s.ctx, s.fail = context.WithCancelCause(context.Background())
	// Install the signal handler now. From here on, a signal is kept until serve reads it, instead
	// of ending the process at once.
	n.stopSignals()
	s.stopDNS = n.security.Peers.FollowDNS(n.logger)
	s.stopTrusting = n.trustNetworks()
	n.controller.users.Store(s.access)

	// Without a broker, the descriptors for its files are free for the controller.
	connections := min(max(budget.Files().MappedLog, 32), standaloneControllerConnections)
	if failure, err := n.controller.start(n.cfg, n.secured, connections, n.logger, s.fail); err != nil {
		s.stop()
		return nil, failure, err
	}
	return s, NoFailure, nil
}

func (s *standalone) stop() {
	s.controller.stop()
	s.fail(nil)
	s.access.Stop()
	s.stopDNS()
	s.stopTrusting()
}

// standaloneServer describes the running server of a standalone process.
type standaloneServer struct {
	name, addr string // for the ready line
	bootLine   string // for printBootLine
	bootLog    string // the name of Apache's log file with that line
	logAttrs   []any  // for the log line "started"
	metrics    *perf.Registry
	live       func() error
	ready      func() error
	notReady   string  // the code that /readyz reports if ready fails
	leave      func()  // if set, runs after a signal, while the HTTP port is still open
	failure    Failure // the class of a fatal error
}

func (server standaloneServer) readiness() perf.Readiness {
	if err := server.ready(); err != nil {
		return perf.Readiness{Code: server.notReady, Reason: err.Error(), Percent: -1}
	}
	return perf.Readiness{Ready: true, Percent: 100}
}

// serve opens the HTTP port, prints the ready line and waits for a signal or a fatal error.
func (s *standalone) serve(server standaloneServer) (Failure, error) {
	s.registerProcess(server.metrics)
	web, err := s.startHTTP(endpoints{metrics: server.metrics, live: server.live, ready: server.readiness, tls: s.tls,
		users: fixedUsers(s.access), networks: s.security.Networks})
	if err != nil {
		return PortFailure, err
	}
	defer closeWeb(web)

	s.logger.Info("started", append([]any{"version", s.options.Version}, server.logAttrs...)...)
	fmt.Fprintf(s.options.Stdout, "ready: %s listens on %s, %s\n", server.name, server.addr, describeListener("http", web.Addr()))
	s.printBootLine(s.options.Stdout, server.bootLog, server.bootLine)
	select {
	case <-s.ctx.Done():
		return server.failure, context.Cause(s.ctx)
	case sig := <-s.signals:
		s.logger.Info("stopping", "signal", sig.String())
		if server.leave != nil {
			server.leave()
		}
		return NoFailure, nil
	}
}

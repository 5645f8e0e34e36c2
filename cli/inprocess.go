package cli

import (
	"errors"
	"fmt"
	"io"
	"os"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/netio"
	"peregrine/perf"
	"peregrine/wire"
)

// startAttempts is how often Start picks a free port. The broker must know its port before it opens
// the store, and another socket can take it meanwhile.
const startAttempts = 5

// Server is the serve command, running on real files and ports within another program.
type Server struct {
	// These are host:port, or "" for a port that is off.
	Broker, NameServer, GRPC string
	// ConsoleURL ends in a slash. It is "" if the HTTP port is off.
	ConsoleURL string

	instance Instance
	done     chan struct{}
	err      error // set before done is closed
}

// Start runs the serve command with args, and returns once it accepts clients. It ignores the
// environment, and leaves the signals and limits of the process alone.
func Start(args []string, log io.Writer) (*Server, error) {
	for attempt := 1; ; attempt++ {
		cfg, report, err := loadArguments(args)
		if err != nil {
			return nil, err
		}
		picksPort := cfg.ListenPort == 0
		server, err := start(newProcess(log, perf.Version(""), cfg, report))
		if !picksPort || !errors.Is(err, netio.ErrPortInUse) || attempt == startAttempts {
			return server, err
		}
	}
}

func loadArguments(args []string) (*config.Config, config.Report, error) {
	cfg, report, err := cmdline.Load(args, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		return nil, report, err
	}
	if len(report.Unknown) > 0 { // go test hides the warnings of a test that passes
		return nil, report, fmt.Errorf("unknown setting %s; docs/reference lists the keys", report.Unknown[0].Key)
	}
	if err := resolveBindAddress(cfg); err != nil {
		return nil, report, err
	}
	cfg.Resolve(config.ThisMachine())
	return cfg, report, nil
}

func start(p *process) (*Server, error) {
	s := newService(p, Machine{FS: sysio.OS{}})
	signals := make(chan os.Signal, 2)
	server := &Server{instance: Instance{service: s, signals: signals}, done: make(chan struct{})}
	ready := make(chan struct{})
	go func() {
		defer close(server.done)
		defer p.log.Close()
		_, server.err = s.run(func() <-chan os.Signal { return signals }, func(web string) {
			server.noteAddresses(web)
			close(ready)
		})
		// Closing the store under a broker that is still stopping would unmap what it reads.
		if !errors.Is(server.err, errStopAbandoned) {
			server.instance.Release()
		}
	}()
	select {
	case <-ready:
		return server, nil
	case <-server.done:
		return nil, server.err
	}
}

func (server *Server) noteAddresses(web string) {
	s := server.instance.service
	s.announceGRPC()
	server.Broker = s.addr
	server.NameServer = s.broker.NamesrvAddr()
	_, server.GRPC = s.broker.GRPCAddr()
	if web != "" {
		server.ConsoleURL = s.consoleURL(web)
	}
}

// CreateTopic is broker.Broker.CreateTopic.
func (server *Server) CreateTopic(topic wire.TopicConfig) error {
	return server.instance.service.registrar.broker.Load().CreateTopic(topic)
}

// CreateGroup is broker.Broker.CreateGroup.
func (server *Server) CreateGroup(group wire.SubscriptionGroupConfig) error {
	return server.instance.service.registrar.broker.Load().CreateGroup(group)
}

// Stop does what SIGTERM does, and waits. It returns the error with which the command would have
// exited, now or earlier. It may be called again, from any goroutine.
func (server *Server) Stop() error {
	server.instance.Terminate()
	<-server.done
	return server.err
}

package node

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/broker/front/remoting"
	"peregrine/broker/state/statefile"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/node/namesrv"
	"peregrine/perf"
)

// takeKVPath removes kvConfigPath from settings and returns it or its default.
func takeKVPath(settings map[string]string) string {
	defer delete(settings, "kvConfigPath")
	return cmp.Or(settings["kvConfigPath"], filepath.Join(config.Getenv("HOME"), "namesrv", "kvConfig.json"))
}

// NamesrvConfig returns the settings that a node of kind NameServer would use, including those that
// mqadmin has saved, as properties. settings is Options.NamesrvSettings. It writes no file.
func NamesrvConfig(cfg *config.Config, settings map[string]string, logger *slog.Logger) ([]byte, error) {
	kvPath := takeKVPath(settings)
	names, err := newNamesrv(sysio.OS{}, kvPath, fmt.Sprint(cfg.ListenPort), namesrv.Options{Initial: settings, Logger: logger})
	if err != nil {
		return nil, err
	}
	return names.Config(), nil
}

// runNamesrv serves until a signal or a fatal error.
func (n *Node) runNamesrv() (Failure, error) {
	cfg := n.cfg
	settings := n.options.NamesrvSettings
	if err := n.loadSecurity(); err != nil {
		return ConfigFailure, err
	}
	kvPath := takeKVPath(settings)
	if err := checkStatePath("kvConfigPath", kvPath, config.Volumes(), "namesrv"); err != nil {
		return StoreFailure, err
	}
	// The function Close below uses server. That is safe, because server is set before any broker
	// can register.
	var server *remoting.Server
	names, err := newNamesrv(sysio.OS{}, kvPath, fmt.Sprint(cfg.ListenPort), namesrv.Options{
		Initial: settings, Logger: n.logger, Vouches: n.controller.vouches, CutOff: n.isCutOff, Ledgers: n.ledgers(),
		Close: func(conn any, reason string) { server.CloseConn(conn, reason) }, Registered: n.followBroker,
	})
	if err != nil {
		return StoreFailure, err
	}
	s, failure, err := n.startStandalone()
	if err != nil {
		return failure, err
	}
	defer s.stop()

	ports := gateway.New(gateway.Options{Config: cfg, Cluster: cluster.New(nil, n.security), TLS: n.tls, Security: n.security,
		Ledgers: n.ledgers(), Logger: n.logger, OnError: s.fail})
	if err := ports.Prepare(gateway.Ports{Namesrv: cfg.BrokerAddr()}); err != nil {
		return ConfigFailure, err
	}
	front := frontend.New(frontend.Options{Config: config.NewLive(cfg, nil), Net: ports.Net(), Logger: n.logger})
	server = remoting.NewNameserver(front, names, s.access, n.logger)
	front.Start()
	defer front.Stop()
	ports.Attach(&gateway.Broker{Front: front, Access: s.access})
	if err := ports.Start(s.ctx); err != nil {
		return PortFailure, err
	}
	defer ports.Stop(time.Duration(cfg.DrainMs) * time.Millisecond)
	defer names.Stopping()
	s.namesrvPorts.Store(ports)
	scanner := loop.NewGroup(s.ctx)
	scanner.Go(names.Run)
	defer scanner.Stop()

	metrics := perf.NewRegistry()
	registerNamesrv(metrics, names.Counts)
	registerMemoryLimits(metrics, n.ledgers().Usages)
	return s.serve(standaloneServer{
		name:     "name server",
		addr:     ports.NamesrvAddr(),
		bootLog:  "namesrv.log",
		bootLine: bootLine("Name Server") + ", address " + cfg.BrokerAddr(),
		logAttrs: []any{"kvConfigPath", kvPath},
		metrics:  metrics,
		live:     front.Stuck,
		ready:    front.Stuck,
		notReady: "stuck",
		failure:  NetworkFailure,
	})
}

// newNamesrv fills in the rest of o and opens a name server. Its KV table is in the file kvPath,
// and its saved settings are in namesrv.properties in the same directory.
func newNamesrv(fs sysio.FS, kvPath, listen string, o namesrv.Options) (*namesrv.Server, error) {
	settingsPath := filepath.Join(filepath.Dir(kvPath), "namesrv.properties")
	o.KV = newStateFile(fs, kvPath, o.Logger)
	o.Settings = newStateFile(fs, settingsPath, o.Logger)
	o.Facts = map[string]string{"kvConfigPath": kvPath, "configStorePath": settingsPath, "listenPort": listen}
	o.Now = message.SteadyNow
	return namesrv.New(o)
}

// stateFile adapts statefile.File for the name server.
type stateFile struct {
	fs   sysio.FS
	dir  string // created by the first save, so that a name server can run on a read-only disk
	file *statefile.File
}

func newStateFile(fs sysio.FS, path string, logger *slog.Logger) *stateFile {
	return &stateFile{fs: fs, dir: filepath.Dir(path), file: statefile.New(fs, path, logger)}
}

func (f *stateFile) Load(valid func([]byte) error) (used []byte, err error) {
	_, err = f.file.Load(func(data []byte) error {
		if err := valid(data); err != nil {
			return err
		}
		used = data
		return nil
	})
	return used, err
}

func (f *stateFile) Save(data []byte) error {
	if err := errors.Join(f.fs.MkdirAll(f.dir, sysio.DirMode), f.fs.SyncDir(filepath.Dir(f.dir))); err != nil {
		return err
	}
	return f.file.Replace(data)
}

package cli

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"peregrine/broker/cluster"
	"peregrine/broker/frontend"
	"peregrine/broker/gateway"
	"peregrine/cli/cmdline"
	"peregrine/internal/exit"
	"peregrine/netio"
	"peregrine/perf"
)

func proxyCommand(version string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "proxy -n NAMESRV [flags] [key=value ...]",
		Short: "Give a cluster one address, without a store",
		Long: "Give a cluster one address, without a store.\n\n" +
			"It passes each gRPC request to the master of the broker that is meant, and with remotingListenPort\n" +
			"each Remoting request too. The brokers must be peregrine; they check users and permissions.\n" +
			"It reads the keys of serve that concern ports, connections, TLS and credentials.",
		DisableFlagParsing: true, // as for serve
	}
	cmd.Flags().SortFlags = false
	cmd.Flags().AddFlagSet(cmdline.ProxyFlags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return serveProxy(cmd, args, version, withDefaults(cmdline.LoadProxy, withImageHTTP))
	}
	return cmd
}

func serveProxy(cmd *cobra.Command, args []string, version string, load loader) error {
	cfg, report, err := loadConfig(cmd, args, load)
	if cfg == nil {
		return err
	}
	p := startProcess(cmd.ErrOrStderr(), version, cfg, report)
	defer p.log.Close()
	return exit.With(p.runProxy(cmd.OutOrStdout()))
}

// proxy is a gateway without a broker.
type proxy struct {
	*standalone
	gateway *gateway.Gateway
	leaving atomic.Bool
}

// runProxy serves until a signal or a fatal error and returns the exit code.
func (p *process) runProxy(stdout io.Writer) (int, error) {
	p.isProxy = true
	if err := p.loadSecurity(); err != nil {
		return exit.Usage, err
	}
	s, code, err := p.startStandalone()
	if err != nil {
		return code, err
	}
	defer s.stop()

	g := gateway.New(gateway.Options{Config: p.cfg, Cluster: cluster.New(p.cfg.NameServers, p.security), TLS: p.tls, Security: p.security,
		Logger: p.logger, OnError: s.fail})
	endpoint := p.grpcEndpoint()
	endpoint.Optional = false
	if err := g.Prepare(gateway.Ports{GRPC: endpoint}); err != nil {
		return exit.Usage, err
	}
	if err := g.Start(s.ctx); err != nil {
		return exit.Port, err
	}
	defer g.Stop(time.Duration(p.cfg.DrainMs) * time.Millisecond)

	metrics := perf.NewRegistry()
	perf.RegisterFields(metrics, func(add func(string, *gateway.Stats)) { add("", new(g.Stats())) })
	perf.RegisterFields(metrics, func(add func(string, *netio.Stats)) { add("", new(g.Net().Stats())) })
	running := &proxy{standalone: s, gateway: g}
	return s.serve(stdout, standaloneServer{
		name:      "proxy",
		addr:      running.addrs(),
		bootLog:   "proxy.log",
		bootLine:  proxyBootLine(),
		logAttrs:  []any{"namesrvAddr", p.cfg.NamesrvAddr},
		metrics:   metrics,
		live:      running.stuck,
		ready:     running.ready,
		notReady:  "not_forwarding",
		leave:     running.leave,
		fatalCode: exit.Network,
	})
}

func (p *proxy) addrs() string {
	var addrs []string
	if bound := p.gateway.Bound(frontend.PortGRPC); bound.IsValid() {
		addrs = append(addrs, bound.String()+" (gRPC)")
	}
	if addr, _ := p.cfg.ProxyAddrs(); addr != "" {
		addrs = append(addrs, addr+" (Remoting and gRPC)")
	}
	return strings.Join(addrs, " and ")
}

func (p *proxy) stuck() error {
	if stalled := p.gateway.Net().Stalled(); stalled > frontend.StuckAfter {
		return fmt.Errorf("an event loop has been %w for %v", frontend.ErrStuck, stalled)
	}
	return nil
}

func (p *proxy) ready() error {
	if p.leaving.Load() {
		return errors.New("shutting down")
	}
	if len(p.gateway.Directory().View(cluster.ViewAgeMax).Brokers) == 0 {
		return errors.New("no name server has listed a broker; check namesrvAddr")
	}
	return p.stuck()
}

// leave keeps forwarding until the clients have moved, the grace period ends or a second signal
// arrives.
func (p *proxy) leave() {
	p.leaving.Store(true)
	p.gateway.SendClientsAway(true)
	grace := time.After(time.Duration(p.cfg.GraceMs) * time.Millisecond)
	for !p.gateway.ClientsHaveMoved() {
		select {
		case <-time.After(100 * time.Millisecond):
		case <-grace:
			return
		case <-p.signals:
			return
		}
	}
}

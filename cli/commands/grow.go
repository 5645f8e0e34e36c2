package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"syscall"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/config"
)

// growth is one run of "cluster grow".
type growth struct {
	procedure
	nodes   []plannedNode // the lone broker first
	loneEnd int64         // of its log, when this run last saw it alone
}

// plannedNode is a replica as its broker.conf describes it.
type plannedNode struct {
	admin.Server
	path     string
	config   *config.Config
	settings map[string]string
}

func (a *app) growCommand() *cobra.Command {
	g := &growth{procedure: procedure{app: a}}
	cmd := g.newCommand("grow FILE FILE FILE", "Turn a single broker into a broker group of three replicas with automatic failover", g.run)
	cmd.Long = "Turn a single running broker into three replicas. Each FILE is the new broker.conf of one replica,\nand the first is " +
		"that of the running broker. The command checks the files, tells you what to start\nand to restart, and waits until all three " +
		"replicas have the messages. It changes nothing itself.\nRepeat it after an interruption. With peregrine.hosts, " +
		"the files are those of the first three hosts\nin that list, in their order, and one file can be named more than once."
	a.addAsNodeFlag(cmd.Flags())
	return cmd
}

func (g *growth) run(ctx context.Context, paths []string) error {
	for i, path := range paths {
		node, err := readPlannedNode(path, i+1)
		if err == nil {
			err = node.checkBeside(g.nodes)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
		g.nodes = append(g.nodes, node)
	}
	g.name = g.nodes[0].Name
	if err := g.checkInContext(ctx, g.nodes[0].Addr); err != nil {
		return err
	}
	if err := g.await(ctx, g.nextStep); err != nil {
		return err
	}
	g.report("grown", "has three replicas in sync, and keeps two copies of what it acknowledges")
	return nil
}

// readPlannedNode reads a broker.conf. position is config.Arguments.HostPosition.
func readPlannedNode(path string, position int) (plannedNode, error) {
	// Check that the file itself exists. If the operator has renamed replica.conf, its .bak is
	// still there, and Load would silently read that backup instead.
	if _, err := os.Stat(path); err != nil {
		return plannedNode{}, fmt.Errorf("%w; if you have renamed it, pass the new name", errors.Unwrap(err))
	}
	// The environment of this command is not that of the node.
	arguments := config.Arguments{Flags: map[string]string{"config": path}, HostPosition: position}
	c, _, err := arguments.Load(func(string) string { return "" }, os.ReadFile)
	if err != nil {
		return plannedNode{}, err
	}
	node := plannedNode{path: path, config: c, settings: map[string]string{}}
	node.Server = admin.Server{Name: c.BrokerName, Addr: c.Advertise}
	if _, _, err := net.SplitHostPort(c.Advertise); err != nil {
		node.Addr = net.JoinHostPort(cmp.Or(c.Advertise, c.BrokerIP1), strconv.Itoa(c.ListenPort))
	}
	for _, key := range config.Keys() {
		node.settings[key.Name] = key.Get(c)
	}
	return node, nil
}

// checkBeside fails unless n can form a group with the earlier nodes.
func (n plannedNode) checkBeside(earlier []plannedNode) error {
	switch c := n.config; {
	case !c.EnableControllerMode:
		return admin.Refusef("the file lacks enableControllerMode=true or peregrine.hosts; see docs/operate/grow.md")
	case c.BrokerIP1 == "" && c.Advertise == "":
		return admin.Refusef("the file does not give the node's address; set brokerIP1")
	case c.AsyncLearner || c.SyncFromLastFile:
		return admin.Refusef("with asyncLearner or syncFromLastFile, a replica cannot stand in for the master; remove that key")
	case c.Copies().Total != groupReplicas:
		return admin.Refusef("the first election must wait for all three replicas, or an empty one could win; set totalReplicas=3")
	}
	for _, other := range earlier {
		sameControllers := slices.Equal(slices.Sorted(slices.Values(n.config.Controllers())),
			slices.Sorted(slices.Values(other.config.Controllers())))
		bothRunOne := n.config.EnableControllerInNamesrv && other.config.EnableControllerInNamesrv
		switch {
		case n.Addr == other.Addr:
			return admin.Refusef("%s has the address %s too; give each node its own", other.path, n.Addr)
		case !sameControllers:
			return admin.Refusef("%s names other controllers than this file; give all files the same ones", other.path)
		case bothRunOne && n.config.ControllerDLegerSelfId == other.config.ControllerDLegerSelfId:
			return admin.Refusef("%s has the same controllerDLegerSelfId; give each node its own", other.path)
		}
	}
	return nil
}

// checkAgrees fails unless the file has the values with which a broker runs.
func (n plannedNode) checkAgrees(b admin.Server, running map[string]string, keys ...string) error {
	for _, key := range keys {
		if n.settings[key] != running[key] {
			return admin.Refusef("%s has %s=%s, but %s runs with %s; make them agree", n.path, key,
				config.Redact(key, n.settings[key]), b, config.Redact(key, running[key]))
		}
	}
	return nil
}

// nextStep returns what the operator or the replicas have yet to do.
func (g *growth) nextStep(ctx context.Context) error {
	lone := g.nodes[0]
	running, err := g.Settings(ctx, lone.Server)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("cannot connect to %s: %w; start it, or check the address in %s", lone.Server, syscall.ECONNREFUSED, lone.path)
	}
	if err != nil {
		return err
	}
	for _, node := range g.nodes {
		if err := node.checkAgrees(lone.Server, running, config.KeysWith(config.ReplicaKey)...); err != nil {
			return err
		}
	}
	// The new configuration must name the directories that the lone broker uses now. Otherwise the
	// broker would restart with an empty store.
	if err := lone.checkAgrees(lone.Server, running, "storePathRootDir", "storePathCommitLog"); err != nil {
		return err
	}
	if running["enableControllerMode"] != "true" {
		return g.prepareRestart(ctx)
	}
	if err := g.checkCopied(ctx); err != nil {
		return err
	}
	if err := g.checkNameServers(ctx); err != nil {
		return err
	}
	if admin.FirstNumber(running["minInSyncReplicas"]) < 2 {
		return fmt.Errorf("all replicas have the log; give the clients the addresses of all three, "+
			"and then restart %s with %s and without minInSyncReplicas=1", lone.Addr, lone.path)
	}
	return g.checkHealth(ctx)
}

// checkNameServers fails while one of the three lacks another broker name of the cluster. A client
// asks only one name server, and would miss the queues of that broker name without any error.
func (g *growth) checkNameServers(ctx context.Context) error {
	brokers, err := g.Brokers(ctx)
	if err != nil {
		return err
	}
	for _, node := range g.nodes {
		listen, runsOne := node.config.NamesrvAddrToListen()
		if !runsOne {
			continue
		}
		host, _, _ := net.SplitHostPort(node.Addr)
		_, port, _ := net.SplitHostPort(listen)
		server := admin.Server{Addr: net.JoinHostPort(host, port)}
		info, err := g.ClusterInfo(ctx, server)
		if err != nil {
			return err
		}
		for _, b := range brokers {
			if _, isKnown := info.BrokerAddrTable[b.Name]; !isKnown && b.Cluster == node.config.BrokerClusterName {
				return fmt.Errorf("%s does not know %s; add all three name servers to namesrvAddr on the nodes of %[2]s", server, b.Name)
			}
		}
	}
	return nil
}

// prepareRestart always returns an error, which asks for the restart once that is safe.
func (g *growth) prepareRestart(ctx context.Context) (err error) {
	lone := g.nodes[0]
	replicas, err := g.Only(g.name).Replicas(ctx)
	if err != nil {
		return err
	}
	if len(replicas) == 1 && replicas[0].Addr != lone.Addr {
		return admin.Refusef("%s has the address %s, but %s is registered at %s; make them agree, with brokerIP1",
			lone.path, lone.Addr, g.name, replicas[0].Addr)
	}
	for _, b := range replicas {
		if b.Addr != lone.Addr {
			return admin.Refusef("%s is not alone under its broker name: %s is registered too; stop that second broker first", lone.Addr, b)
		}
	}
	for _, node := range g.nodes[1:] {
		if err := g.checkEmpty(ctx, node); err != nil {
			return err
		}
	}
	end, err := g.logEnd(ctx, lone.Server)
	if err != nil {
		return err
	}
	g.loneEnd = end
	// Without minInSyncReplicas=1, the restarted broker would reject sends until a slave had copied
	// the whole log.
	return fmt.Errorf("restart %s now, with %s and minInSyncReplicas=1 as an argument or a last line; "+
		"sends fail until it is back", lone.Addr, lone.path)
}

func (g *growth) checkStarted(node plannedNode) error {
	err := g.ConnectAll([]admin.Server{node.Server})
	if err == nil {
		return nil
	}
	if errors.Is(err, syscall.ECONNREFUSED) {
		err = syscall.ECONNREFUSED // the usual hint about the address would distract from the step
	}
	return fmt.Errorf("start %s with %s and an empty store (%w)", node.Addr, node.path, err)
}

func (g *growth) checkEmpty(ctx context.Context, node plannedNode) error {
	if err := g.checkStarted(node); err != nil {
		return err
	}
	running, err := g.Settings(ctx, node.Server)
	if admin.IsDenied(err) {
		return fmt.Errorf("%w; a new node knows only its initAuthenticationUser, so run the command as that user, or pass --as-node", err)
	} else if err != nil {
		return err
	}
	if running["enableControllerMode"] != "true" {
		return admin.Refusef("%s runs as a broker of its own, without enableControllerMode; "+
			"stop it, and start it with %s and an empty store", node.Addr, node.path)
	}
	if err := node.checkAgrees(node.Server, running, config.KeysWith(config.ReplicaKey)...); err != nil {
		return err
	}
	end, err := g.logEnd(ctx, node.Server)
	if end > 0 {
		return admin.Refusef("%s has a log of its own, so it could be elected in place of the broker that has your messages; "+
			"start it with an empty store", node.Addr)
	}
	return err
}

func (g *growth) logEnd(ctx context.Context, b admin.Server) (int64, error) {
	info, err := g.RuntimeInfo(ctx, b)
	return int64(admin.FirstNumber(info["commitLogMaxOffset"])), err
}

// checkCopied succeeds once all three are in the SyncStateSet. The lone broker joins only a master
// whose log continues its own, so they then have its messages.
func (g *growth) checkCopied(ctx context.Context) error {
	for _, node := range g.nodes[1:] {
		if err := g.checkStarted(node); err != nil {
			return err
		}
	}
	set, err := g.checkInSync(ctx, groupReplicas)
	if err != nil {
		return err
	}
	for _, node := range g.nodes {
		if !slices.ContainsFunc(set.Members, func(s admin.ReplicaStatus) bool { return s.Addr == node.Addr && !s.OutOfSync }) {
			return fmt.Errorf("%s is not in the SyncStateSet yet", node.Addr)
		}
	}
	if end := set.Master().End; end < g.loneEnd {
		return admin.Refusef("the new master's commit log ends at %d, but that of the lone broker ended at %d, "+
			"so messages may be missing; stop all three replicas, and check the lone broker's store",
			end, g.loneEnd)
	}
	return nil
}

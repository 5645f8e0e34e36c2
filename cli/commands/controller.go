package commands

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/config"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

const defaultController = "127.0.0.1:9878"

// ControllerCommands returns the subcommands of "peregrine controller".
func ControllerCommands() []*cobra.Command {
	a := new(app)
	var list string
	// onReplica returns a command that changes one replica of a broker.
	onReplica := func(name, short string, run func(ctx context.Context, leader admin.Server, name string, id int64) error) *cobra.Command {
		return a.destructive(a.command(name+" BROKER ID", short, func(ctx context.Context, args []string) error {
			id, err := strconv.ParseInt(args[1], 10, 64)
			if err != nil || id < 1 {
				return admin.Usagef("invalid replica id %q: expected the brokerId of one of the broker's replicas, "+
					"as listed by \"peregrine controller status\"", args[1])
			}
			_, leader, err := a.Controllers(ctx, a.controllerList(ctx, list))
			if err != nil {
				return err
			}
			return run(ctx, leader, args[0], id)
		}))
	}
	commands := []*cobra.Command{
		a.command("status", "Show the controllers, and the master and replicas of each broker",
			func(ctx context.Context, _ []string) error { return a.controllerStatus(ctx, list) }),
		onReplica("elect", "Make a member of the SyncStateSet the master", a.elect),
		onReplica("remove", "Make the controllers forget a replica that is gone for good", a.removeReplica),
	}
	commands = append(commands, a.memberCommands(&list)...)
	for _, cmd := range commands {
		cmd.Flags().StringVarP(&list, "controller", "a", "",
			"controllers, a `LIST` separated by ; (default: those of the brokers, or else "+defaultController+")")
		a.addAsNodeFlag(cmd.Flags())
		a.addFlags(cmd.Flags())
	}
	return commands
}

// controllerList returns list, which is --controller, or finds the controllers if that is empty.
// The name servers may know no broker, as before the first election.
func (a *app) controllerList(ctx context.Context, list string) string {
	if list != "" {
		return list
	}
	return cmp.Or(a.FindControllers(ctx), defaultController)
}

// loadNodeIdentity reads the file of a broker, a name server or a controller. In a cluster without
// users, only that can prove that someone is its administrator.
func loadNodeIdentity(path string) (*tlsconfig.Peers, error) {
	cfg, _, _, err := config.LoadNamesrv(path, []string{"enableControllerInNamesrv=false"}, os.ReadFile)
	if err != nil {
		return nil, err
	}
	if !cfg.HasIdentity() {
		return nil, fmt.Errorf("%s has no node identity, with which --as-node could authenticate; "+
			"name a file with peregrine.clusterSecretFile or a node certificate", path)
	}
	return tlsconfig.NewPeers(cfg, true, slog.New(slog.DiscardHandler))
}

// replicaInfo is the state of one replica according to the controller.
type replicaInfo struct {
	Broker      string `json:"broker"`
	ID          int64  `json:"id"`
	Addr        string `json:"addr"`
	Role        string `json:"role"`
	InSync      bool   `json:"inSync"`
	Alive       bool   `json:"alive"`
	MasterEpoch int32  `json:"masterEpoch"`
	SetEpoch    int32  `json:"syncStateSetEpoch"`
}

func (a *app) controllerStatus(ctx context.Context, list string) error {
	members, leader, err := a.Controllers(ctx, a.controllerList(ctx, list))
	if err != nil && len(members) == 0 && list == "" {
		return fmt.Errorf("%w; no master has named a controller that responds, so list the controllers with -a", err)
	}
	a.out.Table("CONTROLLER", "ADDRESS", "STATE")
	for _, m := range members {
		a.out.Row(m, m.ID, m.Addr, m.State)
	}
	for _, m := range members {
		if m.State == "follower" && m.Error != "" {
			a.note("warning: controller %s: %s", m.ID, m.Error)
		}
	}
	if err != nil {
		return err
	}
	groups, err := a.selectedSyncStateSets(ctx, leader)
	a.out.Table("BROKER", "ID", "ADDRESS", "ROLE", "IN SYNC", "ALIVE", "EPOCH")
	var unelected []string
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		g := groups[name]
		for i, r := range slices.Concat(g.InSyncReplicas, g.NotInSyncReplicas) {
			info := replicaInfo{name, r.BrokerID, r.BrokerAddress, "slave", i < len(g.InSyncReplicas), r.Alive, g.MasterEpoch,
				g.SyncStateSetEpoch}
			if r.BrokerID == g.MasterBrokerID {
				info.Role = "master"
			}
			a.out.Row(info, name, info.ID, info.Addr, info.Role, info.InSync, info.Alive, info.MasterEpoch)
		}
		if g.MasterEpoch == 0 {
			unelected = append(unelected, name)
		}
	}
	for _, name := range unelected {
		a.note("%s", unelectedText(name))
	}
	return err
}

func (a *app) selectedSyncStateSets(ctx context.Context, leader admin.Server) (map[string]wire.ReplicasInfo, error) {
	if a.onlyCluster == "" {
		if a.onlyBroker != "" {
			return a.SyncStateSets(ctx, leader, a.onlyBroker)
		}
		groups, err := a.SyncStateSets(ctx, leader)
		if err != nil || groups != nil {
			return groups, err
		}
	}
	// Only a name server knows the names of a cluster, and Apache's controller lists none.
	names, err := a.BrokerNames(ctx)
	if err != nil {
		return nil, err
	}
	return a.SyncStateSets(ctx, leader, names...)
}

func unelectedText(name string) string {
	return fmt.Sprintf("the controllers have not elected a master of %[1]s yet; start all its replicas, and if they have been "+
		`restored, run "peregrine controller elect %[1]s ID"`, name)
}

func (a *app) elect(ctx context.Context, leader admin.Server, name string, id int64) error {
	if err := a.confirm("make replica %d the master of %s", id, name); err != nil {
		return err
	}
	if err := a.Elect(ctx, leader, a.onlyCluster, name, id); err != nil {
		return err
	}
	a.out.Object(map[string]any{"action": "elected", "broker": name, "id": id})
	a.out.Line("replica %d is the master of %s", id, name)
	return nil
}

func (a *app) removeReplica(ctx context.Context, leader admin.Server, name string, id int64) error {
	if err := a.confirm("remove replica %d of %s, and give up any messages that only it has", id, name); err != nil {
		return err
	}
	// Apache's controller looks up by cluster name whether the replica is alive.
	request := wire.CleanControllerBrokerDataRequestHeader{ClusterName: cmp.Or(a.onlyCluster, "DefaultCluster"), BrokerName: name,
		BrokerIDs: fmt.Sprint(id)}
	if _, err := a.Call(ctx, leader, wire.RequestCleanBrokerData, request, nil); err != nil {
		return err
	}
	a.out.Object(map[string]any{"action": "removed", "broker": name, "id": id})
	a.out.Line("removed replica %d of %s", id, name)
	return nil
}

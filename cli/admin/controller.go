package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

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
	onReplica := func(name, short string, run func(ctx context.Context, leader broker, name string, id int64) error) *cobra.Command {
		return a.destructive(a.command(name+" BROKER ID", short, func(ctx context.Context, args []string) error {
			id, err := strconv.ParseInt(args[1], 10, 64)
			if err != nil || id < 1 {
				return usagef("invalid id %q: expected a number from \"peregrine controller status\"", args[1])
			}
			_, leader, err := a.controllers(ctx, list)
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
		onReplica("remove", "Forget a replica that is gone for good", a.removeReplica),
	}
	for _, cmd := range commands {
		cmd.Flags().StringVarP(&list, "controller", "a", defaultController, "one or more controllers, a `LIST` separated by ;")
		cmd.Flags().StringVar(&a.options.asNode, "as-node", "", "use the node identity in this configuration `FILE` instead of a user")
		a.addFlags(cmd.Flags())
	}
	return commands
}

// loadNodeIdentity reads the file of a broker, a name server or a controller. In a cluster without
// users, only that can prove that someone is its administrator.
func loadNodeIdentity(path string) (*tlsconfig.Peers, error) {
	cfg, _, _, err := config.LoadNamesrv(path, []string{"enableControllerInNamesrv=false"}, os.ReadFile)
	if err != nil {
		return nil, err
	}
	if !cfg.HasIdentity() {
		return nil, fmt.Errorf("%s has no node identity; name a file with peregrine.clusterSecretFile or a node certificate", path)
	}
	return tlsconfig.NewPeers(cfg, true, slog.New(slog.DiscardHandler))
}

// controllerInfo is what one controller says about itself.
type controllerInfo struct {
	ID    string `json:"controller"`
	Addr  string `json:"addr"`
	State string `json:"state"`
	Error string `json:"error,omitempty"`
}

// controllers learns the group from the first of list that responds, and asks all its members. It
// fails, with the members if they are known, unless one is the leader.
func (a *app) controllers(ctx context.Context, list string) (members []controllerInfo, leader broker, err error) {
	metadata := func(addr string) (h wire.GetMetaDataResponseHeader, err error) {
		b := broker{addr: addr, controller: true}
		response, err := a.call(ctx, b, wire.RequestControllerGetMetadataInfo, nil, nil)
		if err != nil {
			return h, err
		}
		return h, malformed(b, wire.DecodeHeader(response, &h))
	}
	var first wire.GetMetaDataResponseHeader
	for addr := range strings.SplitSeq(strings.Trim(list, "; "), ";") {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			return nil, leader, usagef("invalid controller address %q: expected HOST:PORT", addr)
		}
		if first, err = metadata(addr); err == nil {
			if first.IsLeader { // perhaps only this address reaches it from here
				leader = broker{addr: addr, controller: true}
			}
			break
		}
	}
	if err != nil {
		return nil, leader, err
	}
	peers := strings.FieldsFunc(first.Peers, func(r rune) bool { return r == ';' })
	members, _ = each(peers[:min(len(peers), config.ControllersMax)], func(peer string) (controllerInfo, error) {
		info := controllerInfo{State: "follower"}
		info.ID, info.Addr, _ = strings.Cut(peer, ":")
		if h, err := metadata(info.Addr); err != nil {
			info.State = "down"
			info.Error = err.Error()
		} else if h.IsLeader {
			info.State = "leader"
		}
		return info, nil
	})
	for _, m := range members {
		if m.State == "leader" {
			leader = cmp.Or(leader, broker{addr: m.Addr, controller: true})
		}
	}
	if leader.addr == "" {
		err = errors.New("the controllers have no leader; a majority of them must be running, and at their first start all")
	}
	return members, leader, err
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
	members, leader, err := a.controllers(ctx, list)
	a.out.Table("CONTROLLER", "ADDRESS", "STATE")
	for _, m := range members {
		a.out.Row(m, m.ID, m.Addr, m.State)
	}
	if err != nil {
		return err
	}
	var names []string
	if a.onlyBroker != "" {
		names = []string{a.onlyBroker}
	}
	response, err := a.call(ctx, leader, wire.RequestControllerGetSyncStateData, nil, wire.EncodeBody(names))
	if err == nil && (len(response.Body) == 0 || a.onlyCluster != "") { // Apache's controller needs the names
		if names, err = a.brokerNames(ctx); err == nil {
			response, err = a.call(ctx, leader, wire.RequestControllerGetSyncStateData, nil, wire.EncodeBody(names))
		}
	}
	var groups wire.BrokerReplicasInfo
	if err == nil {
		err = malformed(leader, wire.DecodeBody(response.Body, &groups))
	}
	a.out.Table("BROKER", "ID", "ADDRESS", "ROLE", "IN SYNC", "ALIVE", "EPOCH")
	for _, name := range slices.Sorted(maps.Keys(groups.ReplicasInfoTable)) {
		g := groups.ReplicasInfoTable[name]
		for i, r := range slices.Concat(g.InSyncReplicas, g.NotInSyncReplicas) {
			info := replicaInfo{name, r.BrokerID, r.BrokerAddress, "slave", i < len(g.InSyncReplicas), r.Alive, g.MasterEpoch,
				g.SyncStateSetEpoch}
			if r.BrokerID == g.MasterBrokerID {
				info.Role = "master"
			}
			a.out.Row(info, name, info.ID, info.Addr, info.Role, info.InSync, info.Alive, info.MasterEpoch)
		}
	}
	return err
}

func (a *app) elect(ctx context.Context, leader broker, name string, id int64) error {
	if err := a.confirm("make replica %d the master of %s", id, name); err != nil {
		return err
	}
	request := wire.ElectMasterRequestHeader{ClusterName: a.onlyCluster, BrokerName: name, BrokerID: id, DesignateElect: true}
	if _, err := a.call(ctx, leader, wire.RequestControllerElectMaster, request, nil); err != nil &&
		!rejectedWith(err, wire.ResponseControllerMasterStillExist) {
		return err
	}
	a.out.Object(map[string]any{"action": "elected", "broker": name, "id": id})
	a.out.Line("replica %d is the master of %s", id, name)
	return nil
}

func (a *app) removeReplica(ctx context.Context, leader broker, name string, id int64) error {
	if err := a.confirm("remove replica %d of %s, and give up any messages that only it has", id, name); err != nil {
		return err
	}
	// Apache's controller looks up by cluster name whether the replica is alive.
	request := wire.CleanControllerBrokerDataRequestHeader{ClusterName: cmp.Or(a.onlyCluster, "DefaultCluster"), BrokerName: name,
		BrokerIDs: fmt.Sprint(id)}
	if _, err := a.call(ctx, leader, wire.RequestCleanBrokerData, request, nil); err != nil {
		return err
	}
	a.out.Object(map[string]any{"action": "removed", "broker": name, "id": id})
	a.out.Line("removed replica %d of %s", id, name)
	return nil
}

package commands

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/catalog"
	"peregrine/internal/plural"
	"peregrine/wire"
)

// deleteUnseenTopic is for a topic without a route, which may be on a member that is down.
func (a *app) deleteUnseenTopic(ctx context.Context, topic, down string) error {
	brokers, err := a.BrokersOfOneCluster(ctx)
	if err == nil {
		err = a.confirm("delete topic %s, which no running broker has, from %s", topic, down)
	}
	if err != nil {
		return err
	}
	return a.RemoveTopic(ctx, brokers, topic)
}

func (a *app) catalogCommands() []*cobra.Command {
	adopt := a.destructive(a.command("adopt BROKER [OBJECT...]", "Resolve differences between brokers by making "+
		"one broker's definitions those of the cluster", a.adopt))
	adopt.Long = "The controllers keep one definition of each user, group, quota and topic for the whole cluster: the catalog.\nThis " +
		"command copies each OBJECT from BROKER to the catalog, and so to all brokers. Without an OBJECT, it copies\n" +
		`all that "peregrine cluster diff" lists. A user, a group or a quota that BROKER lacks is deleted everywhere.`
	adopt.Example = "  peregrine cluster adopt broker-a user/billing topic/orders"
	return []*cobra.Command{a.command("diff", "List the differences between each replica and the catalog, the cluster's shared definitions",
		a.listDifferences), adopt}
}

// differenceOn is a difference with its replica.
type differenceOn struct {
	Broker string `json:"broker"`
	Addr   string `json:"addr"`
	catalog.Difference
}

func (a *app) differencesOn(ctx context.Context, replicas []admin.Server) (list []differenceOn, _ error) {
	for _, b := range replicas {
		c, err := a.CompareWithCatalog(ctx, b)
		// A slave that is cut off from the controllers stays registered for two minutes.
		hasMaster := slices.ContainsFunc(replicas, func(other admin.Server) bool { return other.ID == 0 && other.Name == b.Name })
		if b.ID != 0 && hasMaster && admin.RejectedWith(err, wire.ResponseSystemError) {
			a.note("warning: this result is incomplete, because a slave cannot be compared: %v", err)
			continue
		}
		if err != nil {
			return nil, err
		}
		if !c.Follows {
			return nil, fmt.Errorf("%s follows no catalog of shared definitions, so there is nothing to compare; "+
				"a catalog needs peregrine's controller, and this version on all nodes", b)
		}
		for _, d := range c.Differences {
			list = append(list, differenceOn{b.Name, b.Addr, d})
		}
		if c.Count > len(c.Differences) {
			a.note("%s has %d more differences, which are listed once these are resolved", b, c.Count-len(c.Differences))
		}
	}
	return list, nil
}

func (a *app) listDifferences(ctx context.Context, _ []string) error {
	replicas, err := a.Replicas(ctx)
	if err != nil {
		return err
	}
	list, err := a.differencesOn(ctx, replicas)
	if err == nil && len(list) == 0 {
		a.out.Line("no differences on the running brokers")
		return a.CheckComplete(ctx)
	}
	a.out.Table("BROKER", "ADDRESS", "OBJECT", "DIFFERENCE")
	for _, d := range list {
		a.out.Row(d, d.Broker, d.Addr, d.Key, d.Problem)
	}
	return err
}

func (a *app) adopt(ctx context.Context, args []string) error {
	masters, err := a.allMasters(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(masters, func(b admin.Server) bool { return b.Name == args[0] })
	if i < 0 {
		return fmt.Errorf(`broker %s is not registered; see "peregrine cluster"`, args[0])
	}
	keys := args[1:]
	if len(keys) == 0 {
		keys, err = a.differingKeys(ctx)
	}
	if err != nil {
		return err
	}
	if len(keys) == 0 {
		a.out.Line("no differences")
		return nil
	}
	if err := a.confirm("make all brokers agree with %s about %s, and delete those that it lacks",
		args[0], strings.Join(keys, ", ")); err != nil {
		return err
	}
	if err := a.CallAll(ctx, masters[i:i+1], wire.RequestAdoptIntoCatalog, nil, keys); err != nil {
		return err
	}
	a.out.Object(map[string]any{"action": "adopted", "broker": args[0], "objects": keys})
	a.out.Line("adopted %s of %s", plural.Count(len(keys), "object"), args[0])
	return nil
}

func (a *app) differingKeys(ctx context.Context) (keys []string, _ error) {
	replicas, err := a.Replicas(ctx)
	if err != nil {
		return nil, err
	}
	list, err := a.differencesOn(ctx, replicas)
	for _, d := range list {
		keys = append(keys, string(d.Key))
	}
	slices.Sort(keys)
	return slices.Compact(keys), err
}

// checkCatalog has no finding for a broker name that follows none.
func (h *health) checkCatalog(ctx context.Context, set *admin.ReplicaSet) []finding {
	running := slices.DeleteFunc(slices.Clone(set.Members), func(s admin.ReplicaStatus) bool { return s.Error != "" })
	comparisons, err := admin.Each(running, func(s admin.ReplicaStatus) (catalog.Comparison, error) {
		return h.CompareWithCatalog(ctx, s.Server())
	})
	follows := false
	var overridden []string
	// Go through the replicas in a fixed order, so that repeated checks name the same replica. A
	// command that waits prints its reason again whenever the text changes.
	for i, c := range comparisons {
		follows = follows || c.Follows
		for _, o := range c.Overrides {
			overridden = append(overridden, o.Key.Name())
		}
		if err == nil && len(c.Differences) > 0 {
			err = fmt.Errorf(`%s has %s: %s %s; see "peregrine cluster diff"`, running[i].Addr, plural.Count(c.Count, "difference"),
				c.Differences[0].Key, c.Differences[0].Problem)
		}
	}
	if err == nil && !follows {
		return nil
	}
	detail := "no differences"
	if len(overridden) > 0 {
		slices.Sort(overridden)
		detail += "; it overrides broker.conf for " + strings.Join(slices.Compact(overridden), ", ")
	}
	return []finding{findingOf("catalog", set.Name, detail, err)}
}

package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/catalog"
	"peregrine/internal/plural"
	"peregrine/wire"
)

// clusterChanges are the commands that must reach every broker name. The value says whether a
// catalog passes on all that the command does, even with --broker.
var clusterChanges = map[string]bool{
	"user create": true, "user update": true, "user delete": true, "acl grant": true, "acl revoke": true, "acl delete": true,
	"group create": true, "group update": true, "group delete": true, "quota set": true, "quota delete": true,
	"topic create": false, "topic update": false, "topic delete": false, "group seek": false, "config set": false, "apply": false,
	"config unset": false,
}

// clusterReads are the commands that read messages or their counts from every broker name. Routes
// omit a name that is down, so its messages would seem to be lost.
var clusterReads = []string{"consume", "topic list", "topic describe", "group list", "dlq list", "dlq redrive", "dlq skip",
	"message id", "message key", "message history", "message timers", "message transactions", "lite describe", "lite lag", "lite parent"}

// runChecked runs a command. If that is a change, it then fails for the brokers that were down. The
// others get the change all the same, since a user may have to be locked out at once.
func (a *app) runChecked(cmd *cobra.Command, run func() error) error {
	_, path, _ := strings.Cut(cmd.CommandPath(), " ")
	if slices.Contains(clusterReads, path) {
		return a.runRead(cmd.Context(), run)
	}
	isAlwaysShared, isChange := clusterChanges[path]
	if isDry, _ := cmd.Flags().GetBool("dry-run"); !isChange || isDry {
		return run()
	}
	census, censusErr := a.TakeCensus(cmd.Context())
	if preventsRun(censusErr) {
		return censusErr
	}
	a.census = census
	if isAlwaysShared && a.selectsOneOfSeveralMembers() {
		return admin.Usagef("--broker does not apply: all brokers of this cluster have the same groups, users and quotas")
	}
	a.RelyOnCatalog(census, isAlwaysShared)
	a.changesEachName = path == "topic create" || path == "group seek"
	err := run()
	err = cmp.Or(err, censusErr, census.CheckReached(!a.changesEachName))
	if err == nil && len(census.Absent) > 0 {
		a.note("the catalog keeps the change for what is down: %s", strings.Join(census.Absent, ", "))
	}
	return err
}

// runRead warns first, since the command may follow a topic for hours, or fail to find a message.
func (a *app) runRead(ctx context.Context, run func() error) error {
	departed, err := a.DepartedNames(ctx)
	if preventsRun(err) {
		return err
	}
	a.noteAbsent(departed)
	return run()
}

// preventsRun is false for a name server that is down, so that the command can first report a
// mistake in its arguments.
func preventsRun(err error) bool { return err != nil && !errors.Is(err, syscall.ECONNREFUSED) }

func (a *app) selectsOneOfSeveralMembers() bool {
	return len(a.census.Members) > 1 && slices.Contains(a.census.Members, a.onlyBroker)
}

// checkComplete is for a listing that would mislead without the names that are down.
func (a *app) checkComplete(ctx context.Context) error {
	census, err := a.TakeCensus(ctx)
	return cmp.Or(err, census.CheckComplete())
}

// warnOfAbsent is for a listing that is still of use without the names that are down.
func (a *app) warnOfAbsent(ctx context.Context) error {
	absent, err := a.AbsentNames(ctx)
	a.noteAbsent(absent)
	return err
}

func (a *app) noteAbsent(names []string) {
	if len(names) > 0 {
		a.note("warning: this leaves out what is down: %s", strings.Join(names, ", "))
	}
}

// deleteUnseenTopic is for a topic without a route, which may be on a member that is down.
func (a *app) deleteUnseenTopic(ctx context.Context, topic string) error {
	brokers, err := a.BrokersOfOneCluster(ctx)
	if err == nil {
		err = a.confirm("delete topic %s, which no running broker has, from %s", topic, strings.Join(a.census.Absent, ", "))
	}
	if err != nil {
		return err
	}
	return a.RemoveTopic(ctx, brokers, topic)
}

func (a *app) catalogCommands() []*cobra.Command {
	adopt := a.destructive(a.command("adopt BROKER [OBJECT...]", "Settle differences from the catalog in favour of one broker", a.adopt))
	adopt.Long = "Give all brokers the objects as BROKER has them. Without any, take all that \"peregrine cluster diff\"\n" +
		"lists. A user, a group or a quota that BROKER lacks is deleted everywhere."
	adopt.Example = "  peregrine cluster adopt broker-a user/billing topic/orders"
	return []*cobra.Command{a.command("diff", "List what the replicas have otherwise than the catalog", a.listDifferences), adopt}
}

// differenceOn is a difference with its replica.
type differenceOn struct {
	Broker string `json:"broker"`
	Addr   string `json:"addr"`
	catalog.Difference
}

func (a *app) differencesOn(ctx context.Context, replicas []admin.Server) (list []differenceOn, _ error) {
	comparisons, err := admin.Each(replicas, func(b admin.Server) (catalog.Comparison, error) { return a.CompareWithCatalog(ctx, b) })
	if err != nil {
		return nil, err
	}
	for i, c := range comparisons {
		b := replicas[i]
		if !c.Follows {
			return nil, fmt.Errorf("%s follows no catalog; it needs peregrine's controller, and all nodes in this version", b)
		}
		for _, d := range c.Differences {
			list = append(list, differenceOn{b.Name, b.Addr, d})
		}
		if c.Count > len(c.Differences) {
			a.note("%s has %d more differences, which show once these are settled", b, c.Count-len(c.Differences))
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
		return a.checkComplete(ctx)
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
	if err := a.confirm("give all brokers what %s has, or lacks, of %s", args[0], strings.Join(keys, ", ")); err != nil {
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
	// It always names the same replica, because a command that waits prints each new reason.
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

// checkAbsent is about the members of the catalog that have left the name servers altogether.
func (h *health) checkAbsent(ctx context.Context) (findings []finding) {
	census, _ := h.TakeCensus(ctx) // checkNameServer reports an error
	for _, name := range census.Absent {
		if slices.Contains(census.Members, name) {
			findings = append(findings, finding{"broker", name, false, "it is in the catalog, but down; start or retire it"})
		}
	}
	return findings
}

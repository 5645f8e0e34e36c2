package commands

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/wire"
)

func (a *app) groupCommand() *cobra.Command {
	var all bool
	list := a.command("list", "List consumer groups with their members and lag", func(ctx context.Context, _ []string) error {
		groups, err := a.SummarizeGroups(ctx, all)
		if err != nil {
			return err
		}
		a.out.Table("GROUP", "MEMBERS", "LAG", "TOPICS")
		for _, g := range groups {
			a.out.Row(g, g.Group, g.Members, g.Lag, strings.Join(g.Topics, ","))
		}
		a.noteIfNone(len(groups), "no groups; --all includes the internal ones")
		brokers, err := a.Brokers(ctx)
		if err != nil {
			return err
		}
		return a.noteHolds(ctx, brokers, "")
	})
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&all, "all", "a", false, "include system groups")
	var created, updated groupOptions
	create := a.command("create GROUP", "Create a group on each broker that lacks it", func(ctx context.Context, args []string) error {
		return a.setGroup(ctx, args[0], &created, true)
	})
	create.Long = create.Short + ".\n\n" + groupAttributesHelp
	created.addFlags(create.Flags())
	update := a.command("update GROUP", "Change the given settings of a group", func(ctx context.Context, args []string) error {
		return a.setGroup(ctx, args[0], &updated, false)
	})
	update.Long = update.Short + ".\n\n" + groupAttributesHelp
	updated.addFlags(update.Flags())
	update.MarkFlagsOneRequired("retries", "orderly", "paused", "attribute", "topic")
	return parent("group", "Inspect and manage consumer groups", list, create, update, a.seekCommand(), a.unsubscribeCommand(),
		a.whyCommand(), a.unblockCommand(),
		a.command("lag GROUP", "Show how far a group is behind in each queue", a.groupLag),
		a.command("members GROUP", "List the connected consumers of a group", a.groupMembers),
		a.stackCommand(),
		a.command("describe GROUP", "Show the settings of a group", a.describeGroup),
		a.destructive(a.command("delete GROUP", "Delete a group with its offsets, retries and dead letters", a.deleteGroup)))
}

func (a *app) groupLag(ctx context.Context, args []string) error {
	if err := a.Begin(ctx, admin.Reading); err != nil {
		return err
	}
	brokers, _, err := a.FindGroup(ctx, args[0])
	if err != nil {
		return err
	}
	rows, err := a.Lag(ctx, brokers, args[0])
	if err != nil {
		return err
	}
	scheduled, _, err := a.ScheduledRetries(ctx, brokers, args[0])
	if err != nil {
		return err
	}
	a.out.Table("TOPIC", "BROKER", "QUEUE", "OFFSET", "MAX-OFFSET", "LAG", "IN-FLIGHT", "CONSUMED-UP-TO")
	var total int64
	for _, r := range rows {
		a.out.Row(r, r.Topic, r.Broker, r.Queue, r.Offset, r.MaxOffset, r.Lag, r.InFlight, output.Time(r.LastTime))
		total += r.Lag
	}
	if len(rows) > 0 {
		a.out.Line("total lag: %d", total)
	} else if !a.json {
		a.note("group %s has no offsets: it has not consumed yet, or it broadcasts", args[0])
	}
	if scheduled.More {
		a.out.Line("retries that are not due yet: at least %d", scheduled.Count)
	} else if scheduled.Count > 0 {
		a.out.Line("retries that are not due yet: %d", scheduled.Count)
	}
	return a.noteHolds(ctx, brokers, args[0])
}

func (a *app) groupMembers(ctx context.Context, args []string) error {
	members, err := a.MembersOf(ctx, args[0])
	if err != nil {
		return err
	}
	a.out.Table("CLIENT", "ADDRESS", "LANGUAGE", "VERSION", "TYPE", "MODEL", "SUBSCRIPTIONS")
	for _, m := range members {
		a.out.Row(m, m.ClientID, m.Addr, m.Language, m.Version, m.Type, m.Model, joinPairs(m.Subscriptions, wire.RetryPrefix+args[0]))
	}
	a.noteIfNone(len(members), "group %s has no members online", args[0])
	return nil
}

func (a *app) describeGroup(ctx context.Context, args []string) error {
	brokers, table, err := a.FindGroup(ctx, args[0])
	if err != nil {
		return err
	}
	a.out.Table("GROUP", "BROKER", "PAUSED", "ORDERLY", "RETRIES", "RETRY-POLICY", "ATTRIBUTES")
	for _, b := range brokers {
		c := table[args[0]][b]
		a.out.Row(map[string]any{"group": args[0], "broker": b.Name, "paused": !c.ConsumeEnable, "orderly": c.ConsumeMessageOrderly,
			"retries": c.RetryMaxTimes, "retryPolicy": c.GroupRetryPolicy.Type, "attributes": c.Attributes},
			args[0], b.Name, !c.ConsumeEnable, c.ConsumeMessageOrderly, c.RetryMaxTimes, c.GroupRetryPolicy.Type,
			joinPairs(c.Attributes, ""))
	}
	return nil
}

type groupOptions struct {
	flags           *pflag.FlagSet
	retries         int32
	orderly, paused bool
	attributes      []string
	topics          []string
}

func (o *groupOptions) addFlags(flags *pflag.FlagSet) {
	o.flags = flags
	flags.Int32Var(&o.retries, "retries", 0, "the `NUMBER` of retries before a message is a dead letter; 16 in a new group")
	flags.BoolVar(&o.orderly, "orderly", false, "deliver in order to gRPC consumers (consumeMessageOrderly); undo with --orderly=false. "+
		"Without the flag, a new group is orderly if its first subscription has a FIFO topic")
	flags.BoolVar(&o.paused, "paused", false, "deliver no messages to the group (consumeEnable=false); undo with --paused=false")
	flags.StringArrayVar(&o.attributes, "attribute", nil, "set an attribute, `KEY=VALUE`, or remove it with KEY=; repeatable")
	flags.StringArrayVar(&o.topics, "topic", nil, "set the group's offsets in this `TOPIC` to the oldest message, "+
		"so that its lag shows before a consumer starts; repeatable")
}

func (a *app) setGroup(ctx context.Context, group string, o *groupOptions, create bool) error {
	attributes, err := admin.AttributeChanges(o.attributes)
	if err != nil {
		return err
	} else if o.retries < 0 {
		return admin.Usagef("--retries must not be negative")
	}
	if err := a.Begin(ctx, admin.ForAllMembers); err != nil {
		return err
	}
	// A misspelled topic must not leave a group behind.
	queues, err := admin.Each(o.topics, func(topic string) ([]admin.Queue, error) { return a.Queues(ctx, topic) })
	if err != nil {
		return err
	}
	var brokers []admin.Server
	var table admin.GroupTable
	action := "updated"
	if !create {
		brokers, table, err = a.FindGroup(ctx, group)
	} else if brokers, err = a.BrokersOfOneCluster(ctx); err == nil {
		action = "created"
		table, err = a.Groups(ctx, brokers)
		// Create the group only where it is missing. If a broker that follows the catalog has the
		// group, leave out all such brokers: creating the group through one of them would replace
		// the settings on the brokers that already have it.
		isShared := a.Shares(slices.Collect(maps.Keys(table[group]))...)
		brokers = slices.DeleteFunc(brokers, func(b admin.Server) bool {
			return table[group][b].GroupName != "" || (isShared && a.Shares(b))
		})
	}
	if err != nil {
		return err
	} else if len(brokers) == 0 {
		return fmt.Errorf(`group %s already exists; change it with "peregrine group update"`, group)
	}
	err = a.Change(brokers, func(b admin.Server) error {
		config := table[group][b]
		if create {
			config = wire.NewSubscriptionGroupConfig(group)
			config.OrderByTopic = true
		}
		config.Attributes = attributes
		if o.flags.Changed("retries") {
			config.RetryMaxTimes = o.retries
		}
		if o.flags.Changed("orderly") {
			config.SetOrderly(o.orderly)
		}
		if o.flags.Changed("paused") {
			config.ConsumeEnable = !o.paused
		}
		return a.PutGroup(ctx, b, config)
	})
	if err == nil {
		err = a.Attach(ctx, group, slices.Concat(queues...))
	}
	return a.doneUnless(err, action, "group", group, brokers)
}

func (a *app) deleteGroup(ctx context.Context, args []string) error {
	group := args[0]
	if a.onlyBroker != "" {
		return errOneBroker
	}
	if err := a.Begin(ctx, admin.ForAllMembers); err != nil {
		return err
	}
	brokers, table, err := a.FindGroup(ctx, group)
	if err != nil {
		return err
	}
	contents, remove, err := a.prepareGroupDeletion(ctx, brokers, table, a.allTopicsOnce(ctx, brokers), group)
	if err == nil {
		err = a.confirm("delete group %s with %s", group, contents)
	}
	if err == nil {
		err = remove()
	}
	return a.doneUnless(err, "deleted", "group", group, brokers)
}

// topicReader returns all topics of some brokers, including the internal topics.
type topicReader func() (admin.Inventory[wire.TopicConfig], error)

// allTopicsOnce asks the brokers only at the first call. "apply --prune" may delete thousands of
// groups, and would otherwise fetch all topics for each group.
func (a *app) allTopicsOnce(ctx context.Context, brokers []admin.Server) topicReader {
	read := func(b admin.Server) (map[string]wire.TopicConfig, error) { return a.TopicsOn(ctx, b, true) }
	return sync.OnceValues(func() (admin.Inventory[wire.TopicConfig], error) { return admin.ReadInventory(brokers, read) })
}

// prepareGroupDeletion makes the checks. It returns what would be destroyed, and the deletion.
func (a *app) prepareGroupDeletion(
	ctx context.Context, brokers []admin.Server, table admin.GroupTable, readTopics topicReader, group string,
) (contents string, remove func() error, _ error) {
	topics, err := readTopics()
	if err != nil {
		return "", nil, err
	}
	owned := append(admin.PopRetryTopics(topics, brokers, table, group), wire.RetryPrefix+group)
	retries, retriesErr := a.DescribeContents(ctx, brokers, owned...)
	queues, err := admin.Each(brokers, func(b admin.Server) ([]admin.Queue, error) { return a.QueuesOn(ctx, b, wire.DLQPrefix+group, 0) })
	remove = func() error {
		// The group goes last, so that the command can be repeated after a failure.
		for _, topic := range append(owned, wire.DLQPrefix+group) {
			if err := a.RemoveTopic(ctx, brokers, topic); err != nil {
				return err
			}
		}
		return a.RemoveGroup(ctx, brokers, group)
	}
	contents = "its offsets, its retries (" + retries + ") and " + plural.Count(admin.MessagesIn(slices.Concat(queues...)), "dead letter")
	return contents, remove, cmp.Or(retriesErr, err, a.CheckOffline(ctx, brokers, group), a.ConnectNameServers())
}

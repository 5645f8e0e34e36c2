package commands

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/wire"
)

func (a *app) topicCommand() *cobra.Command {
	var all bool
	list := a.command("list", "List topics, with an estimate of their size on each broker's disk",
		func(ctx context.Context, _ []string) error { return a.listTopics(ctx, all) })
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&all, "all", "a", false, "include system, retry and dead letter topics")
	var created, updated topicFlags
	create := a.command("create TOPIC", "Create a topic on each broker that lacks it", func(ctx context.Context, args []string) error {
		return a.createTopic(ctx, args[0], &created)
	})
	create.Long = "Create a topic on each broker that lacks it. A new topic has 8 queues and the permission rw.\n" +
		"If another broker has the topic, the settings that you do not give are copied from there.\n\n" + topicAttributesHelp
	created.addFlags(create.Flags())
	update := a.command("update TOPIC", "Change the given settings of a topic", func(ctx context.Context, args []string) error {
		return a.updateTopic(ctx, args[0], &updated)
	})
	update.Long = update.Short + ".\n\n" + topicAttributesHelp
	updated.addFlags(update.Flags())
	update.MarkFlagsOneRequired("queues", "write-queues", "perm", "type", "attribute")
	return parent("topic", "List, inspect, create, delete, restore, export and import topics", list, create, a.destructive(update),
		a.exportCommand(), a.importCommand(), a.restoreTopicCommand(),
		a.command("describe TOPIC", "Show the settings, queues and consumer groups of a topic", a.describeTopic),
		a.destructive(a.command("delete TOPIC", "Delete a topic with its messages", a.deleteTopic)))
}

// shownTopic is a topic's settings on one broker.
type shownTopic struct {
	Topic       string            `json:"topic"`
	Broker      string            `json:"broker"`
	Type        string            `json:"type"`
	ReadQueues  int32             `json:"readQueues"`
	WriteQueues int32             `json:"writeQueues"`
	Perm        string            `json:"perm"`
	Attributes  map[string]string `json:"attributes,omitempty"`
	Bytes       *int64            `json:"bytes,omitempty"` // an estimate, only in a list; nil if unknown
}

func showTopic(b admin.Server, name string, c wire.TopicConfig) shownTopic {
	return shownTopic{name, b.Name, cmp.Or(c.Attributes[admin.TypeAttribute], "NORMAL"), c.ReadQueueNums, c.WriteQueueNums,
		admin.PermNames[c.Perm&admin.PermBits>>1], c.Attributes, nil}
}

var topicColumns = []string{"TOPIC", "BROKER", "TYPE", "READ-QUEUES", "WRITE-QUEUES", "PERM", "ATTRIBUTES"}

func (t shownTopic) cells() []any {
	return []any{t.Topic, t.Broker, t.Type, t.ReadQueues, t.WriteQueues, t.Perm, joinPairs(t.Attributes, admin.TypeAttribute)}
}

// joinPairs formats all entries of m except one.
func joinPairs(m map[string]string, except string) string {
	var list []string
	for _, key := range slices.Sorted(maps.Keys(m)) {
		if key != except {
			list = append(list, key+"="+m[key])
		}
	}
	return strings.Join(list, ",")
}

func (a *app) listTopics(ctx context.Context, all bool) error {
	brokers, err := a.Brokers(ctx)
	if err != nil {
		return err
	}
	lists, err := admin.Each(brokers, func(b admin.Server) (list []shownTopic, err error) {
		table, err := a.TopicsOn(ctx, b, all)
		if err != nil {
			return nil, err
		}
		sizes, err := a.TopicBytes(ctx, b)
		for name, config := range table {
			t := showTopic(b, name, config)
			if sizes != nil && sizes[name] >= 0 {
				t.Bytes = new(sizes[name])
			}
			list = append(list, t)
		}
		return list, err
	})
	if err != nil {
		return err
	}
	list := slices.Concat(lists...)
	slices.SortStableFunc(list, func(a, b shownTopic) int { return cmp.Compare(a.Topic, b.Topic) })
	a.out.Table(append(topicColumns, "SIZE")...)
	for _, t := range list {
		size := ""
		if t.Bytes != nil {
			size = humanize.IBytes(uint64(*t.Bytes))
		}
		a.out.Row(t, append(t.cells(), size)...)
	}
	a.noteIfNone(len(list), "no topics; --all includes the internal ones")
	return nil
}

func (a *app) describeTopic(ctx context.Context, args []string) error {
	type shownQueue struct {
		Broker    string `json:"broker"`
		Queue     int32  `json:"queue"`
		MinOffset int64  `json:"minOffset"`
		MaxOffset int64  `json:"maxOffset"`
		LastTime  int64  `json:"lastTime"`
	}
	d := struct {
		Topic    string       `json:"topic"`
		Messages int64        `json:"messages"`
		Brokers  []shownTopic `json:"brokers"`
		Queues   []shownQueue `json:"queues"`
		Groups   []string     `json:"groups"`
	}{Topic: args[0], Groups: []string{}}
	brokers, configs, err := a.FindTopic(ctx, d.Topic)
	if err != nil {
		return err
	}
	for _, b := range brokers {
		queues, err := a.QueuesOn(ctx, b, d.Topic, 0)
		if err != nil {
			return err
		}
		groups, err := a.GroupsOf(ctx, b, d.Topic)
		if err != nil {
			return err
		}
		d.Brokers = append(d.Brokers, showTopic(b, d.Topic, *configs[b]))
		d.Groups = append(d.Groups, groups...)
		d.Messages += admin.MessagesIn(queues)
		for _, q := range queues {
			d.Queues = append(d.Queues, shownQueue{b.Name, q.ID, q.MinOffset, q.MaxOffset, q.LastUpdateTimestamp})
		}
	}
	slices.Sort(d.Groups)
	d.Groups = slices.Compact(d.Groups)
	a.out.Object(d)
	a.out.Table(topicColumns...)
	for _, t := range d.Brokers {
		a.out.Row(nil, t.cells()...)
	}
	a.out.Table("BROKER", "QUEUE", "MESSAGES", "MIN-OFFSET", "MAX-OFFSET", "LAST-MESSAGE")
	for _, q := range d.Queues {
		a.out.Row(nil, q.Broker, q.Queue, q.MaxOffset-q.MinOffset, q.MinOffset, q.MaxOffset, output.Time(q.LastTime))
	}
	a.out.Table("GROUP")
	for _, group := range d.Groups {
		a.out.Row(nil, group)
	}
	return nil
}

type topicFlags struct {
	admin.TopicOptions
	flags *pflag.FlagSet
}

// check rejects the values that would be taken for no change.
func (o *topicFlags) check() error {
	switch {
	case o.flags.Changed("queues") && o.Queues == 0, o.flags.Changed("write-queues") && o.WriteQueues == 0:
		return admin.ErrQueueCount
	case o.flags.Changed("perm") && o.Perm == "":
		return admin.Usagef(`invalid permission "": expected rw, r, w or none`)
	}
	return nil
}

func (o *topicFlags) addFlags(flags *pflag.FlagSet) {
	o.flags = flags
	flags.Int32VarP(&o.Queues, "queues", "q", 0, "the `NUMBER` of queues on each broker")
	flags.Int32Var(&o.WriteQueues, "write-queues", 0, "let producers write only to this `NUMBER` of queues (writeQueueNums), "+
		"so that consumers can empty the others")
	flags.StringVar(&o.Perm, "perm", "", "the `PERMISSION`: rw, r, w or none")
	flags.StringVar(&o.Kind, "type", "", "the message `TYPE`: NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY, LITE or MIXED")
	flags.StringArrayVar(&o.Attributes, "attribute", nil, "set an attribute, `KEY=VALUE`, or remove it with KEY=; repeatable")
}

func (a *app) createTopic(ctx context.Context, topic string, o *topicFlags) error {
	if err := o.check(); err != nil {
		return err
	}
	brokers, err := a.CreateTopic(ctx, topic, o.TopicOptions)
	return a.doneUnless(err, "created", "topic", topic, brokers)
}

func (a *app) updateTopic(ctx context.Context, topic string, o *topicFlags) error {
	if err := o.check(); err != nil {
		return err
	}
	plan, err := a.PlanTopicUpdate(ctx, topic, o.TopicOptions)
	if err != nil {
		return err
	}
	for _, loss := range plan.Losses {
		if err := a.confirm("%s", loss); err != nil {
			return err
		}
	}
	err = plan.Apply(ctx)
	return a.doneUnless(err, "updated", "topic", topic, plan.Brokers)
}

// errOneBroker explains why deletions refuse --broker.
var errOneBroker = admin.Usagef("--broker does not apply: " +
	"a topic is deleted from all brokers, because name servers delete its route for a whole cluster")

func (a *app) deleteTopic(ctx context.Context, args []string) error {
	topic := args[0]
	if a.onlyBroker != "" {
		return errOneBroker
	}
	if err := a.Begin(ctx, admin.ViaCatalog); err != nil {
		return err
	}
	view, _ := a.ClusterView(ctx) // it cannot fail after Begin
	down := strings.Join(view.Down, ", ")
	reachesDown := down != "" && len(view.Members) > 0
	route, err := a.Route(ctx, topic)
	if errors.Is(err, admin.ErrNoTopic) && reachesDown {
		return a.deleteUnseenTopic(ctx, topic, down)
	}
	if err != nil {
		return err
	}
	brokers := admin.BrokersOf(route)
	contents, err := a.DescribeContents(ctx, brokers, topic)
	err = cmp.Or(err, a.ConnectNameServers())
	from := strings.Join(admin.BrokerNamesOf(brokers), ", ")
	if reachesDown {
		from += ", and an unknown number of messages from each broker that is down: " + down
	}
	if err == nil {
		err = a.confirm("delete topic %s with %s from %s", topic, contents, from)
	}
	if err == nil {
		err = a.RemoveTopic(ctx, brokers, topic)
	}
	return a.doneUnless(err, "deleted", "topic", topic, brokers)
}

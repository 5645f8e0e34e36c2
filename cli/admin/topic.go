package admin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/cli/output"
	"peregrine/internal/plural"
	"peregrine/wire"
)

const typeAttribute = "message.type"

func (a *app) topicCommand() *cobra.Command {
	var all bool
	list := a.command("list", "List topics", func(ctx context.Context, _ []string) error { return a.listTopics(ctx, all) })
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&all, "all", "a", false, "include system, retry and dead letter topics")
	var created, updated topicOptions
	create := a.command("create TOPIC", "Create a topic on each broker that lacks it", func(ctx context.Context, args []string) error {
		return a.createTopic(ctx, args[0], &created)
	})
	created.addFlags(create.Flags(), 8, "rw")
	update := a.command("update TOPIC", "Change the given settings of a topic", func(ctx context.Context, args []string) error {
		return a.updateTopic(ctx, args[0], &updated)
	})
	updated.addFlags(update.Flags(), 0, "")
	update.MarkFlagsOneRequired("queues", "write-queues", "perm", "type", "attribute")
	return parent("topic", "List, inspect, create, delete, export and import topics", list, create, a.destructive(update),
		a.exportCommand(), a.importCommand(),
		a.command("describe TOPIC", "Show the settings, queues and consumer groups of a topic", a.describeTopic),
		a.destructive(a.command("delete TOPIC", "Delete a topic with its messages", a.deleteTopic)))
}

func (a *app) topicNames(ctx context.Context) ([]string, error) {
	var list wire.TopicList
	err := a.lookup(ctx, wire.RequestGetAllTopicListFromNameServer, nil, &list)
	slices.Sort(list.TopicList)
	return list.TopicList, err
}

// topicsOn returns a broker's topics, optionally with the internal ones.
func (c *cluster) topicsOn(ctx context.Context, b broker, all bool) (map[string]wire.TopicConfig, error) {
	var table wire.TopicConfigSerializeWrapper
	if err := c.get(ctx, b, wire.RequestGetAllTopicConfig, nil, &table); err != nil || all {
		return table.TopicConfigTable, err
	}
	var system wire.TopicList
	err := c.get(ctx, b, wire.RequestGetSystemTopicListFromBroker, nil, &system)
	maps.DeleteFunc(table.TopicConfigTable, func(name string, _ wire.TopicConfig) bool {
		return slices.Contains(system.TopicList, name) || strings.HasPrefix(name, "rmq_sys_") ||
			strings.HasPrefix(name, wire.RetryPrefix) || strings.HasPrefix(name, wire.DLQPrefix)
	})
	return table.TopicConfigTable, err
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
}

// permNames is indexed by the read and write bits, shifted right by one.
var permNames = []string{"none", "w", "r", "rw"}

const permBits = wire.PermRead | wire.PermWrite

func showTopic(b broker, name string, c wire.TopicConfig) shownTopic {
	return shownTopic{name, b.name, cmp.Or(c.Attributes[typeAttribute], "NORMAL"), c.ReadQueueNums, c.WriteQueueNums,
		permNames[c.Perm&permBits>>1], c.Attributes}
}

func (a *app) printTopics(list []shownTopic, asObjects bool) {
	a.out.Table("TOPIC", "BROKER", "TYPE", "READ-QUEUES", "WRITE-QUEUES", "PERM", "ATTRIBUTES")
	for _, t := range list {
		if asObjects {
			a.out.Object(t)
		}
		a.out.Row(nil, t.Topic, t.Broker, t.Type, t.ReadQueues, t.WriteQueues, t.Perm, joinPairs(t.Attributes, typeAttribute))
	}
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
	brokers, err := a.brokers(ctx)
	if err != nil {
		return err
	}
	lists, err := each(brokers, func(b broker) (list []shownTopic, err error) {
		table, err := a.topicsOn(ctx, b, all)
		for name, config := range table {
			list = append(list, showTopic(b, name, config))
		}
		return list, err
	})
	if err != nil {
		return err
	}
	list := slices.Concat(lists...)
	slices.SortStableFunc(list, func(a, b shownTopic) int { return cmp.Compare(a.Topic, b.Topic) })
	if a.printTopics(list, true); len(list) == 0 && !a.json {
		a.note("no topics; --all includes the internal ones")
	}
	return nil
}

// topicConfigs returns a topic's settings on those of the brokers that have it.
func (c *cluster) topicConfigs(ctx context.Context, brokers []broker, topic string) (map[broker]*wire.TopicConfig, error) {
	list, err := each(brokers, func(b broker) (*wire.TopicConfig, error) {
		var config wire.TopicConfig
		err := c.get(ctx, b, wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, &config)
		if rejectedWith(err, wire.ResponseTopicNotExist) {
			return nil, nil
		}
		return &config, err
	})
	configs := map[broker]*wire.TopicConfig{}
	for i, config := range list {
		if config != nil {
			configs[brokers[i]] = config
		}
	}
	return configs, err
}

// findTopic returns the brokers that have a topic, and its settings there.
func (c *cluster) findTopic(ctx context.Context, topic string) ([]broker, map[broker]*wire.TopicConfig, error) {
	route, err := c.route(ctx, topic)
	if err != nil {
		return nil, nil, err
	}
	configs, err := c.topicConfigs(ctx, brokersOf(route), topic)
	if err == nil && len(configs) == 0 {
		err = fmt.Errorf(`topic %s has a route but %w on its brokers; remove the route with "peregrine topic delete"`, topic, errNoTopic)
	}
	return slices.DeleteFunc(brokersOf(route), func(b broker) bool { return configs[b] == nil }), configs, err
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
	brokers, configs, err := a.findTopic(ctx, d.Topic)
	if err != nil {
		return err
	}
	for _, b := range brokers {
		queues, err := a.queuesOn(ctx, b, d.Topic, 0)
		var who struct {
			Groups []string `json:"groupList"`
		}
		if err == nil {
			err = a.get(ctx, b, wire.RequestQueryTopicConsumeByWho, wire.TopicRequestHeader{Topic: d.Topic}, &who)
		}
		if err != nil {
			return err
		}
		d.Brokers = append(d.Brokers, showTopic(b, d.Topic, *configs[b]))
		d.Groups = append(d.Groups, who.Groups...)
		d.Messages += messagesIn(queues)
		for _, q := range queues {
			d.Queues = append(d.Queues, shownQueue{b.name, q.id, q.MinOffset, q.MaxOffset, q.LastUpdateTimestamp})
		}
	}
	slices.Sort(d.Groups)
	d.Groups = slices.Compact(d.Groups)
	a.out.Object(d)
	a.printTopics(d.Brokers, false)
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

type topicOptions struct {
	flags               *pflag.FlagSet
	queues, writeQueues int32
	perm, kind          string
	attributes          []string
}

func (o *topicOptions) addFlags(flags *pflag.FlagSet, queues int32, perm string) {
	o.flags = flags
	flags.Int32VarP(&o.queues, "queues", "q", queues, "the `NUMBER` of queues on each broker")
	flags.Int32Var(&o.writeQueues, "write-queues", 0, "write only to this `NUMBER` of queues, to drain the others")
	flags.StringVar(&o.perm, "perm", perm, "the `PERMISSION`: rw, r, w or none")
	flags.StringVar(&o.kind, "type", "", "the message `TYPE`: NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY, LITE or MIXED")
	flags.StringArrayVar(&o.attributes, "attribute", nil, "set an attribute, `KEY=VALUE`, or remove it with KEY=; repeatable")
}

// request returns the request that applies the options to a topic.
func (o *topicOptions) request(c wire.TopicConfig) (*wire.CreateTopicRequestHeader, error) {
	h := &wire.CreateTopicRequestHeader{Topic: c.TopicName, DefaultTopic: wire.AutoCreateTopic,
		ReadQueueNums: cmp.Or(o.queues, c.ReadQueueNums), WriteQueueNums: cmp.Or(o.writeQueues, o.queues, c.WriteQueueNums), Perm: c.Perm,
		TopicFilterType: cmp.Or(c.TopicFilterType, wire.TopicFilterSingleTag), TopicSysFlag: &c.TopicSysFlag, Order: c.Order}
	switch perm := slices.Index(permNames, o.perm); {
	case o.flags.Changed("queues") && o.queues < 1, o.flags.Changed("write-queues") && o.writeQueues < 1, o.queues > queuesMax:
		return nil, usagef("the number of queues must be between 1 and %d", queuesMax)
	case o.writeQueues > h.ReadQueueNums:
		return nil, usagef("--write-queues exceeds the %d queues that consumers read", h.ReadQueueNums)
	case perm >= 0:
		h.Perm = h.Perm&^permBits | int32(perm)<<1
	case o.flags.Changed("perm"):
		return nil, usagef("invalid permission %q: expected rw, r, w or none", o.perm)
	}
	changes, err := attributeChanges(o.attributes)
	if err != nil {
		return nil, err
	}
	if o.kind != "" {
		changes["+"+typeAttribute] = strings.ToUpper(o.kind)
	}
	var list []string
	for _, key := range slices.Sorted(maps.Keys(changes)) {
		list = append(list, strings.TrimSuffix(key+"="+changes[key], "="))
	}
	h.Attributes = new(strings.Join(list, ","))
	return h, nil
}

// attributeChanges returns KEY=VALUE arguments in the form of AttributeParser: +KEY sets an
// attribute and -KEY removes it.
func attributeChanges(list []string) (map[string]string, error) {
	values, err := pairs("attribute", list)
	changes := map[string]string{}
	for key, value := range values {
		switch {
		case strings.ContainsAny(key+value, ",="):
			return nil, usagef("the attribute %q contains a comma or an equals sign", key)
		case value == "":
			changes["-"+key] = ""
		default:
			changes["+"+key] = value
		}
	}
	return changes, err
}

func (a *app) createTopic(ctx context.Context, topic string, o *topicOptions) error {
	h, err := o.request(wire.TopicConfig{TopicName: topic})
	if err != nil {
		return err
	}
	brokers, err := a.brokersOfOneCluster(ctx)
	if err != nil {
		return err
	}
	configs, err := a.topicConfigs(ctx, brokers, topic)
	if err != nil {
		return err
	}
	if brokers = slices.DeleteFunc(brokers, func(b broker) bool { return configs[b] != nil }); len(brokers) == 0 {
		return fmt.Errorf(`topic %s already exists; change it with "peregrine topic update"`, topic)
	}
	return a.setTopic(ctx, "created", topic, brokers, func(broker) any { return h })
}

func (a *app) updateTopic(ctx context.Context, topic string, o *topicOptions) error {
	brokers, configs, err := a.findTopic(ctx, topic)
	if err != nil {
		return err
	}
	requests, shrinks := map[broker]*wire.CreateTopicRequestHeader{}, false
	for b, config := range configs {
		requests[b], err = o.request(*config)
		if err != nil {
			return err
		}
		shrinks = shrinks || requests[b].ReadQueueNums < config.ReadQueueNums
	}
	if shrinks {
		if err := a.confirm("hide the messages in queue %d and above of topic %s from consumers", o.queues, topic); err != nil {
			return err
		}
	}
	return a.setTopic(ctx, "updated", topic, brokers, func(b broker) any { return requests[b] })
}

func (a *app) setTopic(ctx context.Context, action, topic string, brokers []broker, header func(broker) any) error {
	err := a.change(brokers, func(b broker) error {
		_, err := a.call(ctx, b, wire.RequestUpdateAndCreateTopic, header(b), nil)
		return err
	})
	if err == nil {
		a.done(action, "topic", topic, brokers)
	}
	return err
}

// errOneBroker explains why deletions refuse --broker.
var errOneBroker = usagef("--broker does not apply: name servers delete a route for a whole cluster")

func (a *app) deleteTopic(ctx context.Context, args []string) error {
	topic := args[0]
	if a.onlyBroker != "" {
		return errOneBroker
	}
	route, err := a.route(ctx, topic)
	if err != nil {
		return err
	}
	brokers := brokersOf(route)
	queues, err := a.queues(ctx, topic)
	if err == nil {
		err = a.connectAll(a.nameServers)
	}
	if err == nil {
		err = a.confirm("delete topic %s with %s from %s", topic, plural.Count(messagesIn(queues), "message"),
			strings.Join(brokerNamesOf(brokers), ", "))
	}
	if err == nil {
		err = a.removeTopic(ctx, brokers, topic)
	}
	if err == nil {
		a.done("deleted", "topic", topic, brokers)
	}
	return err
}

// removeTopic deletes a topic from the brokers, and its routes to their clusters from all name
// servers.
func (c *cluster) removeTopic(ctx context.Context, brokers []broker, topic string) error {
	clusters := map[string]bool{}
	err := c.change(brokers, func(b broker) error {
		clusters[b.cluster] = true
		_, err := c.call(ctx, b, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: topic}, nil)
		return err
	})
	if err != nil {
		return err
	}
	for _, server := range c.nameServers {
		for name := range clusters {
			h := wire.DeleteTopicFromNamesrvRequestHeader{Topic: topic, ClusterName: &name}
			if _, err := c.call(ctx, server, wire.RequestDeleteTopicInNamesrv, h, nil); err != nil {
				return fmt.Errorf("topic %s is deleted, but a route to it remains: %w", topic, err)
			}
		}
	}
	return nil
}

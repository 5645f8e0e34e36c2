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

func (a *app) groupCommand() *cobra.Command {
	var all bool
	list := a.command("list", "List consumer groups with their members and lag", func(ctx context.Context, _ []string) error {
		groups, err := a.summarizeGroups(ctx, all)
		if err != nil {
			return err
		}
		a.out.Table("GROUP", "MEMBERS", "LAG", "TOPICS")
		for _, g := range groups {
			a.out.Row(g, g.Group, g.Members, g.Lag, strings.Join(g.Topics, ","))
		}
		if len(groups) == 0 && !a.json {
			a.note("no groups; --all includes the internal ones")
		}
		return nil
	})
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&all, "all", "a", false, "include system groups")
	var created, updated groupOptions
	create := a.command("create GROUP", "Create a group on each broker that lacks it", func(ctx context.Context, args []string) error {
		return a.setGroup(ctx, args[0], &created, true)
	})
	created.addFlags(create.Flags())
	update := a.command("update GROUP", "Change the given settings of a group", func(ctx context.Context, args []string) error {
		return a.setGroup(ctx, args[0], &updated, false)
	})
	updated.addFlags(update.Flags())
	update.MarkFlagsOneRequired("retries", "orderly", "paused", "attribute")
	return parent("group", "Inspect and manage consumer groups", list, create, update, a.seekCommand(),
		a.command("lag GROUP", "Show how far a group is behind in each queue", a.groupLag),
		a.command("members GROUP", "List the connected consumers of a group", a.groupMembers),
		a.command("stack GROUP CLIENT", "Show the thread stacks of a member, if its client library reports them", a.memberStack),
		a.command("describe GROUP", "Show the settings of a group", a.describeGroup),
		a.destructive(a.command("delete GROUP", "Delete a group with its offsets, retries and dead letters", a.deleteGroup)))
}

func isSystemGroup(name string) bool {
	for _, prefix := range []string{"CID_RMQ_SYS_", "CID_SYS_", "CID_DefaultHeartBeatSyncerTopic"} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return name == redriveGroup || wire.IsPredefinedGroup(name)
}

// groupTable holds the settings of each group on each broker that has it.
type groupTable map[string]map[broker]wire.SubscriptionGroupConfig

// groups reads all groups. Asking a broker for a single one would create it.
func (c *cluster) groups(ctx context.Context, brokers []broker) (groupTable, error) {
	lists, err := each(brokers, func(b broker) (w wire.SubscriptionGroupWrapper, err error) {
		err = c.get(ctx, b, wire.RequestGetAllSubscriptionGroupConfig, nil, &w)
		return w, err
	})
	table := groupTable{}
	for i, list := range lists {
		for name, config := range list.SubscriptionGroupTable {
			if table[name] == nil {
				table[name] = map[broker]wire.SubscriptionGroupConfig{}
			}
			table[name][brokers[i]] = config
		}
	}
	return table, err
}

// brokersWith returns the brokers that have a group, by name.
func (t groupTable) brokersWith(group string) []broker {
	return slices.SortedFunc(maps.Keys(t[group]), func(a, b broker) int { return cmp.Compare(a.name, b.name) })
}

func (c *cluster) allGroups(ctx context.Context) (groupTable, error) {
	brokers, err := c.brokers(ctx)
	if err != nil {
		return nil, err
	}
	return c.groups(ctx, brokers)
}

// findGroup returns the brokers that have a group. There is at least one.
func (c *cluster) findGroup(ctx context.Context, group string) ([]broker, groupTable, error) {
	table, err := c.allGroups(ctx)
	if err == nil && table[group] == nil {
		err = fmt.Errorf(`group %s does not exist; see "peregrine group list"`, group)
	}
	return table.brokersWith(group), table, err
}

func (a *app) groupNames(ctx context.Context) ([]string, error) {
	table, err := a.allGroups(ctx)
	return slices.DeleteFunc(slices.Sorted(maps.Keys(table)), isSystemGroup), err
}

// queueLag is a group's progress in one queue.
type queueLag struct {
	Group     string `json:"group"`
	Topic     string `json:"topic"`
	Broker    string `json:"broker"`
	Queue     int32  `json:"queue"`
	Offset    int64  `json:"offset"`
	MaxOffset int64  `json:"maxOffset"`
	Lag       int64  `json:"lag"`
	InFlight  int64  `json:"inFlight"` // the part of Lag that has been delivered
	LastTime  int64  `json:"lastTime"` // the store time of the last consumed message
}

// lag returns a group's progress, by topic, broker and queue.
func (c *cluster) lag(ctx context.Context, brokers []broker, group string) (rows []queueLag, err error) {
	for _, b := range brokers {
		var stats wire.ConsumeStats
		h := wire.GetConsumeStatsRequestHeader{ConsumerGroup: group, Deliverable: true}
		if err := c.get(ctx, b, wire.RequestGetConsumeStats, h, &stats); err != nil {
			return nil, err
		}
		for mq, o := range stats.OffsetTable {
			lag := max(o.BrokerOffset-o.ConsumerOffset, 0)
			rows = append(rows, queueLag{group, mq.Topic, b.name, mq.QueueID, o.ConsumerOffset, o.BrokerOffset, lag,
				min(max(o.PullOffset-o.ConsumerOffset, 0), lag), o.LastTimestamp})
		}
	}
	slices.SortFunc(rows, func(a, b queueLag) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Broker, b.Broker), cmp.Compare(a.Queue, b.Queue))
	})
	return rows, nil
}

// topicsIn returns the topics of sorted rows, without retry topics.
func topicsIn(rows []queueLag) []string {
	list := []string{}
	for _, row := range rows {
		if !strings.HasPrefix(row.Topic, wire.RetryPrefix) {
			list = append(list, row.Topic)
		}
	}
	return slices.Compact(list)
}

func (a *app) groupLag(ctx context.Context, args []string) error {
	brokers, _, err := a.findGroup(ctx, args[0])
	if err != nil {
		return err
	}
	rows, err := a.lag(ctx, brokers, args[0])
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
	return nil
}

type groupSummary struct {
	Group   string   `json:"group"`
	Members int      `json:"members"`
	Lag     int64    `json:"lag"`
	Topics  []string `json:"topics"`

	delivered int64 // the sum of the offsets up to which messages have been delivered
}

// summarizeGroups returns the groups by name, optionally with the system groups.
func (c *cluster) summarizeGroups(ctx context.Context, all bool) ([]groupSummary, error) {
	table, err := c.allGroups(ctx)
	if err != nil {
		return nil, err
	}
	list := slices.DeleteFunc(slices.Sorted(maps.Keys(table)), func(name string) bool { return !all && isSystemGroup(name) })
	return each(list, func(group string) (s groupSummary, err error) {
		brokers := table.brokersWith(group)
		rows, err := c.lag(ctx, brokers, group)
		if err != nil {
			return s, err
		}
		members, err := c.members(ctx, brokers, group)
		s = groupSummary{Group: group, Members: len(members), Topics: topicsIn(rows)}
		for _, row := range rows {
			s.Lag += row.Lag
			s.delivered += row.Offset + row.InFlight
		}
		return s, err
	})
}

// member is a connected consumer. Type, model and subscriptions are those of the whole group.
type member struct {
	ClientID      string            `json:"clientId"`
	Addr          string            `json:"addr"`
	Language      string            `json:"language"`
	Version       string            `json:"version"`
	Type          string            `json:"type"`
	Model         string            `json:"model"`
	Subscriptions map[string]string `json:"subscriptions"` // expressions by topic

	broker broker // one that it is connected to
}

// members returns the consumers that are connected to any of the brokers, by client id.
func (c *cluster) members(ctx context.Context, brokers []broker, group string) (list []member, err error) {
	for _, b := range brokers {
		var body struct { // body.ConsumerConnection
			Connections []struct {
				ID       string `json:"clientId"`
				Addr     string `json:"clientAddr"`
				Language string `json:"language"`
				Version  int32  `json:"version"`
			} `json:"connectionSet"`
			Type          string                           `json:"consumeType"`
			Model         string                           `json:"messageModel"`
			Subscriptions map[string]wire.SubscriptionData `json:"subscriptionTable"`
		}
		err := c.get(ctx, b, wire.RequestGetConsumerConnectionList, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, &body)
		if err != nil && !rejectedWith(err, wire.ResponseConsumerNotOnline) {
			return nil, err
		}
		subscriptions := map[string]string{}
		for topic, s := range body.Subscriptions {
			subscriptions[topic] = s.SubString
		}
		kind := map[string]string{wire.ConsumeActively: "pull", wire.ConsumePassively: "push", wire.ConsumePop: "pop"}[body.Type]
		for _, conn := range body.Connections {
			list = append(list, member{conn.ID, conn.Addr, conn.Language, wire.VersionName(conn.Version), cmp.Or(kind, body.Type),
				strings.ToLower(body.Model), subscriptions, b})
		}
	}
	slices.SortStableFunc(list, func(a, b member) int { return cmp.Compare(a.ClientID, b.ClientID) })
	return slices.CompactFunc(list, func(a, b member) bool { return a.ClientID == b.ClientID }), nil
}

// checkOffline fails if the group has a member.
func (c *cluster) checkOffline(ctx context.Context, brokers []broker, group string) error {
	members, err := c.members(ctx, brokers, group)
	if len(members) > 0 {
		return fmt.Errorf("group %s has %s online, such as %s; stop its consumers first", group, plural.Count(len(members), "member"),
			members[0].ClientID)
	}
	return err
}

func (c *cluster) membersOf(ctx context.Context, group string) ([]member, error) {
	brokers, _, err := c.findGroup(ctx, group)
	if err != nil {
		return nil, err
	}
	return c.members(ctx, brokers, group)
}

func (a *app) groupMembers(ctx context.Context, args []string) error {
	members, err := a.membersOf(ctx, args[0])
	if err != nil {
		return err
	}
	a.out.Table("CLIENT", "ADDRESS", "LANGUAGE", "VERSION", "TYPE", "MODEL", "SUBSCRIPTIONS")
	for _, m := range members {
		a.out.Row(m, m.ClientID, m.Addr, m.Language, m.Version, m.Type, m.Model, joinPairs(m.Subscriptions, wire.RetryPrefix+args[0]))
	}
	if len(members) == 0 && !a.json {
		a.note("group %s has no members online", args[0])
	}
	return nil
}

func (a *app) memberStack(ctx context.Context, args []string) error {
	group, id := args[0], args[1]
	members, err := a.membersOf(ctx, group)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(members, func(m member) bool { return m.ClientID == id })
	if i < 0 {
		return fmt.Errorf(`group %s has no member %q; see "peregrine group members %s"`, group, id, group)
	}
	var info struct { // body.ConsumerRunningInfo
		Stack string `json:"jstack"`
	}
	h := wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: group, ClientID: id, JstackEnable: true}
	if err := a.get(ctx, members[i].broker, wire.RequestGetConsumerRunningInfo, h, &info); err != nil {
		return err
	}
	if info.Stack == "" {
		return fmt.Errorf("the %s client %s reports no stacks; use the tools of its language", members[i].Language, id)
	}
	a.out.Object(map[string]string{"clientId": id, "stack": info.Stack})
	for line := range strings.Lines(strings.ReplaceAll(info.Stack, "\t", "    ")) {
		a.out.Line("%s", strings.TrimRight(line, "\r\n"))
	}
	return nil
}

func (a *app) describeGroup(ctx context.Context, args []string) error {
	brokers, table, err := a.findGroup(ctx, args[0])
	if err != nil {
		return err
	}
	a.out.Table("GROUP", "BROKER", "PAUSED", "ORDERLY", "RETRIES", "RETRY-POLICY", "ATTRIBUTES")
	for _, b := range brokers {
		c := table[args[0]][b]
		a.out.Row(map[string]any{"group": args[0], "broker": b.name, "paused": !c.ConsumeEnable, "orderly": c.ConsumeMessageOrderly,
			"retries": c.RetryMaxTimes, "retryPolicy": c.GroupRetryPolicy.Type, "attributes": c.Attributes},
			args[0], b.name, !c.ConsumeEnable, c.ConsumeMessageOrderly, c.RetryMaxTimes, c.GroupRetryPolicy.Type,
			joinPairs(c.Attributes, ""))
	}
	return nil
}

type groupOptions struct {
	flags           *pflag.FlagSet
	retries         int32
	orderly, paused bool
	attributes      []string
}

func (o *groupOptions) addFlags(flags *pflag.FlagSet) {
	o.flags = flags
	flags.Int32Var(&o.retries, "retries", 0, "the `NUMBER` of retries before a message is a dead letter; 16 in a new group")
	flags.BoolVar(&o.orderly, "orderly", false, "deliver in order to gRPC consumers; undo with --orderly=false")
	flags.BoolVar(&o.paused, "paused", false, "deliver nothing; undo with --paused=false")
	flags.StringArrayVar(&o.attributes, "attribute", nil, "set an attribute, `KEY=VALUE`, or remove it with KEY=; repeatable")
}

func (a *app) setGroup(ctx context.Context, group string, o *groupOptions, create bool) error {
	attributes, err := attributeChanges(o.attributes)
	if err != nil {
		return err
	} else if o.retries < 0 {
		return usagef("--retries must not be negative")
	}
	var brokers []broker
	var table groupTable
	action := "updated"
	if !create {
		brokers, table, err = a.findGroup(ctx, group)
	} else if brokers, err = a.brokersOfOneCluster(ctx); err == nil {
		action = "created"
		table, err = a.groups(ctx, brokers)
		brokers = slices.DeleteFunc(brokers, func(b broker) bool { return table[group][b].GroupName != "" })
	}
	if err != nil {
		return err
	} else if len(brokers) == 0 {
		return fmt.Errorf(`group %s already exists; change it with "peregrine group update"`, group)
	}
	err = a.change(brokers, func(b broker) error {
		config := table[group][b]
		if create {
			config = wire.NewSubscriptionGroupConfig(group)
		}
		config.Attributes = attributes
		if o.flags.Changed("retries") {
			config.RetryMaxTimes = o.retries
		}
		if o.flags.Changed("orderly") {
			config.ConsumeMessageOrderly = o.orderly
		}
		if o.flags.Changed("paused") {
			config.ConsumeEnable = !o.paused
		}
		return a.putGroup(ctx, b, config)
	})
	if err == nil {
		a.done(action, "group", group, brokers)
	}
	return err
}

func (c *cluster) putGroup(ctx context.Context, b broker, config wire.SubscriptionGroupConfig) error {
	_, err := c.call(ctx, b, wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(config))
	return err
}

// popRetryTopics returns the retry topics of a group's POP subscriptions. The name of one can
// belong to another group too (a_b_c is a with b_c, or a_b with c); then it is left out.
func (c *cluster) popRetryTopics(ctx context.Context, brokers []broker, table groupTable, group string) (list []string, err error) {
	for _, b := range brokers {
		all, err := c.topicsOn(ctx, b, true)
		if err != nil {
			return nil, err
		}
		for name := range all {
			if _, retry := wire.PopBaseTopic(group, name); retry > 0 && !table.claims(name, group) {
				list = append(list, name)
			}
		}
	}
	slices.Sort(list)
	return slices.Compact(list), nil
}

// claims reports whether a retry topic can belong to a group other than except.
func (t groupTable) claims(topic, except string) bool {
	for group := range t {
		if _, retry := wire.PopBaseTopic(group, topic); group != except && (retry > 0 || topic == wire.RetryPrefix+group) {
			return true
		}
	}
	return false
}

func (a *app) deleteGroup(ctx context.Context, args []string) error {
	group := args[0]
	if a.onlyBroker != "" {
		return errOneBroker
	}
	brokers, table, err := a.findGroup(ctx, group)
	if err != nil {
		return err
	}
	owned, err := a.popRetryTopics(ctx, brokers, table, group)
	if err != nil {
		return err
	}
	letters, err := each(brokers, func(b broker) ([]queue, error) { return a.queuesOn(ctx, b, wire.DLQPrefix+group, 0) })
	if err = cmp.Or(err, a.checkOffline(ctx, brokers, group), a.connectAll(a.nameServers)); err != nil {
		return err
	}
	err = a.confirm("delete group %s with its offsets, its retries and %s", group,
		plural.Count(messagesIn(slices.Concat(letters...)), "dead letter"))
	// The group goes last, so that the command can be repeated after a failure.
	for _, topic := range append(owned, wire.RetryPrefix+group, wire.DLQPrefix+group) {
		if err == nil {
			err = a.removeTopic(ctx, brokers, topic)
		}
	}
	if err != nil {
		return err
	}
	err = a.change(brokers, func(b broker) error {
		h := wire.DeleteSubscriptionGroupRequestHeader{GroupName: group, CleanOffset: true}
		_, err := a.call(ctx, b, wire.RequestDeleteSubscriptionGroup, h, nil)
		return err
	})
	if err == nil {
		a.done("deleted", "group", group, brokers)
	}
	return err
}

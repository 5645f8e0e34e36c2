package admin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// IsSystemGroup reports whether a group belongs to the brokers or to this package.
func IsSystemGroup(name string) bool {
	prefixes := []string{"CID_RMQ_SYS_", "CID_SYS_", "CID_DefaultHeartBeatSyncerTopic"}
	hasPrefix := slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
	return hasPrefix || name == redriveGroup || wire.IsPredefinedGroup(name)
}

// GroupTable holds the settings of each group on each broker that has it.
type GroupTable = Inventory[wire.SubscriptionGroupConfig]

// Groups reads all groups of the brokers. Use it even to look for a single group, because asking a
// broker for that group by name could create it.
func (c *Client) Groups(ctx context.Context, brokers []Server) (GroupTable, error) {
	return ReadInventory(brokers, func(b Server) (map[string]wire.SubscriptionGroupConfig, error) { return c.groupsOn(ctx, b) })
}

func (c *Client) groupsOn(ctx context.Context, b Server) (map[string]wire.SubscriptionGroupConfig, error) {
	var all wire.SubscriptionGroupWrapper
	err := c.Get(ctx, b, wire.RequestGetAllSubscriptionGroupConfig, nil, &all)
	return all.SubscriptionGroupTable, err
}

// ownGroupOn is groupsOn for a user who may not list all groups, but has Get on this group. It
// first asks for the group's diagnosis, which tells whether the group exists without creating it.
// Apache RocketMQ has no diagnosis, so there it returns denial, the error of the listing.
func (c *Client) ownGroupOn(ctx context.Context, b Server, group string, denial error) (map[string]wire.SubscriptionGroupConfig, error) {
	switch _, err := c.diagnoseOn(ctx, b, group); {
	case RejectedWith(err, wire.ResponseSubscriptionGroupNotExist):
		return nil, nil
	case IsUnsupported(err):
		return nil, denial
	case err != nil:
		return nil, err
	}
	var config wire.SubscriptionGroupConfig
	err := c.Get(ctx, b, wire.RequestGetSubscriptionGroupConfig, wire.GroupRequestHeader{Group: group}, &config)
	return map[string]wire.SubscriptionGroupConfig{group: config}, err
}

func (c *Client) allGroups(ctx context.Context) (GroupTable, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	return c.Groups(ctx, brokers)
}

// FindGroup returns the brokers that have a group. There is at least one. The table has only that
// group if the user may not list the others.
func (c *Client) FindGroup(ctx context.Context, group string) ([]Server, GroupTable, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, nil, err
	}
	table, err := ReadInventory(brokers, func(b Server) (map[string]wire.SubscriptionGroupConfig, error) {
		all, err := c.groupsOn(ctx, b)
		if IsDenied(err) {
			return c.ownGroupOn(ctx, b, group, err)
		}
		return all, err
	})
	if err == nil && table[group] == nil {
		err = fmt.Errorf(`group %s does not exist; see "peregrine group list"`, group)
	}
	return table.Holders(group), table, err
}

// GroupNames returns the sorted names of the groups, without the system groups.
func (c *Client) GroupNames(ctx context.Context) ([]string, error) {
	table, err := c.allGroups(ctx)
	return slices.DeleteFunc(slices.Sorted(maps.Keys(table)), IsSystemGroup), err
}

// QueueLag is a group's progress in one queue.
type QueueLag struct {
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

// Lag returns a group's progress, by topic, broker and queue.
func (c *Client) Lag(ctx context.Context, brokers []Server, group string) (rows []QueueLag, err error) {
	for _, b := range brokers {
		stats, err := c.ConsumeStats(ctx, []Server{b}, wire.GetConsumeStatsRequestHeader{ConsumerGroup: group, Deliverable: true})
		if err != nil {
			return nil, err
		}
		for mq, o := range stats.OffsetTable {
			lag := max(o.BrokerOffset-o.ConsumerOffset, 0)
			rows = append(rows, QueueLag{group, mq.Topic, b.Name, mq.QueueID, o.ConsumerOffset, o.BrokerOffset, lag,
				min(max(o.PullOffset-o.ConsumerOffset, 0), lag), o.LastTimestamp})
		}
	}
	slices.SortFunc(rows, func(a, b QueueLag) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Broker, b.Broker), cmp.Compare(a.Queue, b.Queue))
	})
	return rows, nil
}

// ConsumeStats merges the answers of the brokers.
func (c *Client) ConsumeStats(ctx context.Context, brokers []Server, h wire.GetConsumeStatsRequestHeader) (wire.ConsumeStats, error) {
	all := wire.ConsumeStats{OffsetTable: map[wire.MessageQueue]wire.OffsetWrapper{}}
	for _, b := range brokers {
		var stats wire.ConsumeStats
		if err := c.Get(ctx, b, wire.RequestGetConsumeStats, h, &stats); err != nil {
			return all, err
		}
		all.ConsumeTPS += stats.ConsumeTPS
		maps.Copy(all.OffsetTable, stats.OffsetTable)
	}
	return all, nil
}

// GroupsOf returns the groups that consume a topic on one broker.
func (c *Client) GroupsOf(ctx context.Context, b Server, topic string) ([]string, error) {
	var who struct { // body.GroupList
		Groups []string `json:"groupList"`
	}
	err := c.Get(ctx, b, wire.RequestQueryTopicConsumeByWho, wire.TopicRequestHeader{Topic: topic}, &who)
	return who.Groups, err
}

// topicsIn returns the topics of sorted rows, without retry topics.
func topicsIn(rows []QueueLag) []string {
	list := []string{}
	for _, row := range rows {
		if !strings.HasPrefix(row.Topic, wire.RetryPrefix) {
			list = append(list, row.Topic)
		}
	}
	return slices.Compact(list)
}

// GroupSummary is the state of a group, summed over the brokers.
type GroupSummary struct {
	Group   string   `json:"group"`
	Members int      `json:"members"`
	Lag     int64    `json:"lag"`
	Topics  []string `json:"topics"`

	Delivered int64 `json:"-"` // the sum of the offsets up to which messages have been delivered
}

// SummarizeGroups returns the groups by name, optionally with the system groups.
func (c *Client) SummarizeGroups(ctx context.Context, all bool) ([]GroupSummary, error) {
	table, err := c.allGroups(ctx)
	if err != nil {
		return nil, err
	}
	list := slices.DeleteFunc(slices.Sorted(maps.Keys(table)), func(name string) bool { return !all && IsSystemGroup(name) })
	return Each(list, func(group string) (s GroupSummary, err error) {
		brokers := table.Holders(group)
		rows, err := c.Lag(ctx, brokers, group)
		if err != nil {
			return s, err
		}
		members, err := c.Members(ctx, brokers, group)
		s = GroupSummary{Group: group, Members: len(members), Topics: topicsIn(rows)}
		for _, row := range rows {
			s.Lag += row.Lag
			s.Delivered += row.Offset + row.InFlight
		}
		return s, err
	})
}

// Member is a connected consumer. Type and subscriptions are those of the whole group. With Apache
// RocketMQ, so is the model.
type Member struct {
	ClientID      string            `json:"clientId"`
	Addr          string            `json:"addr"`
	Language      string            `json:"language"`
	Version       string            `json:"version"`
	Type          string            `json:"type"`
	Model         string            `json:"model"`
	Subscriptions map[string]string `json:"subscriptions"` // expressions by topic

	Broker Server `json:"-"` // one of the brokers that it is connected to
}

// Members returns the consumers that are connected to any of the brokers, by client id.
func (c *Client) Members(ctx context.Context, brokers []Server, group string) (list []Member, err error) {
	for _, b := range brokers {
		var body struct { // body.ConsumerConnection
			Connections []struct {
				ID       string `json:"clientId"`
				Addr     string `json:"clientAddr"`
				Language string `json:"language"`
				Version  int32  `json:"version"`
				Model    string `json:"peregrineMessageModel"`
			} `json:"connectionSet"`
			Type          string                           `json:"consumeType"`
			Model         string                           `json:"messageModel"`
			Subscriptions map[string]wire.SubscriptionData `json:"subscriptionTable"`
		}
		err := c.Get(ctx, b, wire.RequestGetConsumerConnectionList, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, &body)
		if err != nil && !RejectedWith(err, wire.ResponseConsumerNotOnline) {
			return nil, err
		}
		subscriptions := map[string]string{}
		for topic, s := range body.Subscriptions {
			subscriptions[topic] = s.SubString
		}
		kind := map[string]string{wire.ConsumeActively: "pull", wire.ConsumePassively: "push", wire.ConsumePop: "pop"}[body.Type]
		for _, conn := range body.Connections {
			list = append(list, Member{conn.ID, conn.Addr, conn.Language, wire.VersionName(conn.Version), cmp.Or(kind, body.Type),
				strings.ToLower(cmp.Or(conn.Model, body.Model)), subscriptions, b})
		}
	}
	slices.SortStableFunc(list, func(a, b Member) int { return cmp.Compare(a.ClientID, b.ClientID) })
	return slices.CompactFunc(list, func(a, b Member) bool { return a.ClientID == b.ClientID }), nil
}

// CheckOffline fails if the group has a member.
func (c *Client) CheckOffline(ctx context.Context, brokers []Server, group string) error {
	members, err := c.Members(ctx, brokers, group)
	if len(members) > 0 {
		return fmt.Errorf("group %s has %s online, such as %s; stop its consumers first", group, plural.Count(len(members), "member"),
			members[0].ClientID)
	}
	return err
}

// MembersOf is Members for all brokers that have the group, but with each member's own
// subscriptions. It fails if no broker has the group.
func (c *Client) MembersOf(ctx context.Context, group string) ([]Member, error) {
	brokers, _, err := c.FindGroup(ctx, group)
	if err != nil {
		return nil, err
	}
	members, err := c.Members(ctx, brokers, group)
	if len(members) > 1 {
		c.setOwnSubscriptions(ctx, group, members)
	}
	return members, err
}

// MemberStack returns the thread stacks of a member that is connected to one of the brokers.
func (c *Client) MemberStack(ctx context.Context, brokers []Server, group, id string) (string, error) {
	members, err := c.Members(ctx, brokers, group)
	if err != nil {
		return "", err
	}
	i := slices.IndexFunc(members, func(m Member) bool { return m.ClientID == id })
	if i < 0 {
		return "", fmt.Errorf(`group %s has no member %q; see "peregrine group members %s"`, group, id, shell.Word(group))
	}
	var info struct { // body.ConsumerRunningInfo
		Stack string `json:"jstack"`
	}
	h := wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: group, ClientID: id, JstackEnable: true}
	if err := c.Get(ctx, members[i].Broker, wire.RequestGetConsumerRunningInfo, h, &info); err != nil {
		return "", err
	}
	if info.Stack == "" {
		return "", fmt.Errorf("the %s client %s reports no stacks of its threads; use the tools of its language", members[i].Language, id)
	}
	return info.Stack, nil
}

// PutGroup creates a group on one broker, or replaces its settings.
func (c *Client) PutGroup(ctx context.Context, b Server, config wire.SubscriptionGroupConfig) error {
	response, err := c.Call(ctx, b, wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(config))
	if err == nil && isFromRocketMQ4(response) && (config.ConsumeMessageOrderly || len(config.Attributes) > 0) {
		c.note("warning: %s runs RocketMQ 4, which is too old for --orderly and the attributes of a group, and ignores them", b)
	}
	return err
}

// PopRetryTopics returns the retry topics of a group's POP subscriptions on some brokers. It leaves
// out a topic that could also belong to another group. For example, %RETRY%a_b_c may be for group a
// and topic b_c, or for group a_b and topic c.
func PopRetryTopics(topics Inventory[wire.TopicConfig], brokers []Server, table GroupTable, group string) (list []string) {
	for name := range topics {
		if _, retry := wire.PopBaseTopic(group, name); retry == 0 || isClaimed(table, name, group) {
			continue
		}
		if slices.ContainsFunc(topics.Holders(name), func(b Server) bool { return slices.Contains(brokers, b) }) {
			list = append(list, name)
		}
	}
	return slices.Sorted(slices.Values(list))
}

// isClaimed reports whether a retry topic can belong to a group other than except.
func isClaimed(t GroupTable, topic, except string) bool {
	for group := range t {
		if _, retry := wire.PopBaseTopic(group, topic); group != except && (retry > 0 || topic == wire.RetryPrefix+group) {
			return true
		}
	}
	return false
}

// Attach commits, for a group, the first offset of each queue, unless the group has consumed that
// topic on that broker before. The group then has a lag before any consumer has run, and its first
// consumer starts with the oldest message, whatever its settings.
func (c *Client) Attach(ctx context.Context, group string, queues []Queue) error {
	offsets, err := Each(queues, func(q Queue) (int64, error) { return c.Committed(ctx, group, q) })
	if err != nil {
		return err
	}
	// If the group has an offset in any queue of a topic on a broker, leave all queues of that
	// topic there alone. The broker already counts the lag of the other queues, and knows from
	// which offset.
	type part struct{ broker, topic string }
	consumed := map[part]bool{}
	for i, q := range queues {
		if offsets[i] > 0 { // RocketMQ 4 also answers 0 for a group without an offset
			consumed[part{q.Broker.Name, q.Topic}] = true
		}
	}
	for _, q := range queues {
		if consumed[part{q.Broker.Name, q.Topic}] {
			continue
		}
		if err := c.Commit(ctx, group, q, q.MinOffset); err != nil {
			return err
		}
	}
	return nil
}

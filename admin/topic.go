package admin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/plural"
	"peregrine/wire"
)

// TypeAttribute is the attribute that has the message type of a topic (TopicAttributes).
const TypeAttribute = "message.type"

// TopicNames returns the sorted names of all topics that the name servers know.
func (c *Client) TopicNames(ctx context.Context) (names []string, _ error) {
	lists, err := lookUp[wire.TopicList](ctx, c, wire.RequestGetAllTopicListFromNameServer, nil)
	for _, list := range lists {
		names = append(names, list.TopicList...)
	}
	slices.Sort(names)
	return slices.Compact(names), err
}

// TopicsOn returns a broker's topics, optionally with the internal ones.
func (c *Client) TopicsOn(ctx context.Context, b Server, all bool) (map[string]wire.TopicConfig, error) {
	var table wire.TopicConfigSerializeWrapper
	if err := c.Get(ctx, b, wire.RequestGetAllTopicConfig, nil, &table); err != nil || all {
		return table.TopicConfigTable, err
	}
	system, err := c.SystemTopics(ctx, b)
	maps.DeleteFunc(table.TopicConfigTable, func(name string, _ wire.TopicConfig) bool {
		return slices.Contains(system, name) || IsInternalTopic(name)
	})
	return table.TopicConfigTable, err
}

// SystemTopics returns the topics that a broker has created for itself.
func (c *Client) SystemTopics(ctx context.Context, b Server) ([]string, error) {
	var system wire.TopicList
	err := c.Get(ctx, b, wire.RequestGetSystemTopicListFromBroker, nil, &system)
	return system.TopicList, err
}

// IsInternalTopic reports whether a name has the prefix of a system, retry or dead letter topic.
func IsInternalTopic(name string) bool {
	return strings.HasPrefix(name, "rmq_sys_") || strings.HasPrefix(name, wire.RetryPrefix) || strings.HasPrefix(name, wire.DLQPrefix)
}

// PermNames is indexed by the read and write bits, shifted right by one.
var PermNames = []string{"none", "w", "r", "rw"}

// PermBits is the part of a topic's permission that PermNames describes.
const PermBits = wire.PermRead | wire.PermWrite

// TopicConfigs returns a topic's settings on those of the brokers that have it.
func (c *Client) TopicConfigs(ctx context.Context, brokers []Server, topic string) (map[Server]*wire.TopicConfig, error) {
	list, err := Each(brokers, func(b Server) (*wire.TopicConfig, error) {
		var config wire.TopicConfig
		err := c.Get(ctx, b, wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, &config)
		if IsUnsupported(err) { // RocketMQ 4 can only list all topics
			all, err := c.TopicsOn(ctx, b, true)
			if config, exists := all[topic]; exists {
				return &config, err
			}
			return nil, err
		}
		if RejectedWith(err, wire.ResponseTopicNotExist) {
			return nil, nil
		}
		return &config, err
	})
	configs := map[Server]*wire.TopicConfig{}
	for i, config := range list {
		if config != nil {
			configs[brokers[i]] = config
		}
	}
	return configs, err
}

// FindTopic returns the brokers that have a topic, and its settings there.
func (c *Client) FindTopic(ctx context.Context, topic string) ([]Server, map[Server]*wire.TopicConfig, error) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil, nil, err
	}
	configs, err := c.TopicConfigs(ctx, BrokersOf(route), topic)
	if err == nil && len(configs) == 0 {
		err = fmt.Errorf(`topic %s has a route but %w on its brokers; remove the route with "peregrine topic delete"`, topic, ErrNoTopic)
	}
	return slices.DeleteFunc(BrokersOf(route), func(b Server) bool { return configs[b] == nil }), configs, err
}

// DefaultQueues is the number of queues of a new topic on each broker.
const DefaultQueues = 8

// TopicOptions are changes to the settings of a topic. A zero field changes nothing.
type TopicOptions struct {
	Queues, WriteQueues int32    // on each broker
	Perm                string   // rw, r, w or none
	Kind                string   // message.type, such as FIFO
	Attributes          []string // KEY=VALUE sets one, and KEY= removes it
}

// ErrQueueCount rejects a number of queues.
var ErrQueueCount = Usagef("the number of queues must be between 1 and %d", QueuesMax)

// Request returns the request that applies the options to a topic.
func (o *TopicOptions) Request(c wire.TopicConfig) (*wire.CreateTopicRequestHeader, error) {
	h := &wire.CreateTopicRequestHeader{Topic: c.TopicName, DefaultTopic: wire.AutoCreateTopic,
		ReadQueueNums: cmp.Or(o.Queues, c.ReadQueueNums), WriteQueueNums: cmp.Or(o.WriteQueues, o.Queues, c.WriteQueueNums), Perm: c.Perm,
		TopicFilterType: cmp.Or(c.TopicFilterType, wire.TopicFilterSingleTag), TopicSysFlag: &c.TopicSysFlag, Order: c.Order}
	switch perm := slices.Index(PermNames, o.Perm); {
	case o.Queues < 0, o.WriteQueues < 0, o.Queues > QueuesMax:
		return nil, ErrQueueCount
	case o.WriteQueues > h.ReadQueueNums:
		return nil, Usagef("--write-queues exceeds the %d queues that consumers read", h.ReadQueueNums)
	case perm >= 0:
		h.Perm = h.Perm&^PermBits | int32(perm)<<1
	case o.Perm != "":
		return nil, Usagef("invalid permission %q: expected rw, r, w or none", o.Perm)
	}
	changes, err := AttributeChanges(o.Attributes)
	if err != nil {
		return nil, err
	}
	if o.Kind != "" {
		changes["+"+TypeAttribute] = strings.ToUpper(o.Kind)
	}
	var list []string
	for _, key := range slices.Sorted(maps.Keys(changes)) {
		list = append(list, strings.TrimSuffix(key+"="+changes[key], "="))
	}
	h.Attributes = new(strings.Join(list, ","))
	return h, nil
}

// AttributeChanges returns KEY=VALUE arguments in the form of AttributeParser: +KEY sets an
// attribute and -KEY removes it.
func AttributeChanges(list []string) (map[string]string, error) {
	values, err := Pairs("attribute", list)
	changes := map[string]string{}
	for key, value := range values {
		switch {
		case strings.ContainsAny(key+value, ",="):
			return nil, Usagef("the attribute %q contains a comma or an equals sign", key)
		case value == "":
			changes["-"+key] = ""
		case key == ReserveTimeAttribute:
			changes["+"+key] = ReserveHours(value)
		default:
			changes["+"+key] = value
		}
	}
	return changes, err
}

// CreateTopic creates a topic on each selected broker that lacks it, and returns those brokers. It
// fails if all have it. If other brokers of the cluster have the topic already, the settings that o
// leaves open are copied from them.
func (c *Client) CreateTopic(ctx context.Context, topic string, o TopicOptions) ([]Server, error) {
	if err := c.beginNewTopic(ctx, o); err != nil {
		return nil, err
	}
	brokers, isCopy, err := c.createTopic(ctx, topic, o)
	if err != nil || !isCopy {
		return brokers, err
	}
	return brokers, c.Change(brokers, func(b Server) error { return c.BringGroups(ctx, b, topic) })
}

// CheckNewTopic makes the checks of CreateTopic, and returns the brokers that lack the topic. It
// changes nothing.
func (c *Client) CheckNewTopic(ctx context.Context, topic string, o TopicOptions) ([]Server, error) {
	if err := c.beginNewTopic(ctx, o); err != nil {
		return nil, err
	}
	brokers, _, err := c.placeTopic(ctx, topic, o)
	return brokers, err
}

func (c *Client) beginNewTopic(ctx context.Context, o TopicOptions) error {
	// Check the options first, so that a mistake is reported before any request. Assume the most
	// queues for that, since the real number may yet be copied from another broker.
	if _, err := o.Request(wire.TopicConfig{ReadQueueNums: QueuesMax}); err != nil {
		return err
	}
	return c.Begin(ctx, OnEachBroker)
}

// placeTopic returns the brokers that lack a topic, and its settings if another broker has it.
func (c *Client) placeTopic(ctx context.Context, topic string, o TopicOptions) ([]Server, *wire.TopicConfig, error) {
	brokers, err := c.BrokersOfOneCluster(ctx)
	if err != nil {
		return nil, nil, err
	}
	configs, err := c.TopicConfigs(ctx, brokers, topic)
	if err != nil {
		return nil, nil, err
	}
	if brokers = slices.DeleteFunc(brokers, func(b Server) bool { return configs[b] != nil }); len(brokers) == 0 {
		return nil, nil, fmt.Errorf(`topic %s already exists; change it with "peregrine topic update"`, topic)
	}
	for _, b := range brokers {
		if _, err := c.CheckReserveTime(ctx, b, "", o.Attributes); err != nil {
			return nil, nil, err
		}
	}
	existing, err := c.CheckSpreading(ctx, brokers[0].Cluster, topic)
	return brokers, existing, err
}

func (c *Client) createTopic(ctx context.Context, topic string, o TopicOptions) (_ []Server, isCopy bool, _ error) {
	brokers, existing, err := c.placeTopic(ctx, topic, o)
	if err != nil {
		return nil, false, err
	}
	fresh := wire.TopicConfig{TopicName: topic, ReadQueueNums: DefaultQueues, WriteQueueNums: DefaultQueues, Perm: PermBits}
	h, err := o.copyRequest(*cmp.Or(existing, &fresh))
	if err != nil {
		return nil, false, err
	}
	return brokers, existing != nil, c.CallAll(ctx, brokers, wire.RequestUpdateAndCreateTopic, h, nil)
}

// copyRequest is Request for a broker that lacks the topic, and so needs all its attributes.
func (o TopicOptions) copyRequest(existing wire.TopicConfig) (*wire.CreateTopicRequestHeader, error) {
	given, _ := Pairs("attribute", o.Attributes) // Request has checked them
	merged := map[string]string{}
	maps.Copy(merged, existing.Attributes)
	maps.Copy(merged, given)
	o.Attributes = AttributeDifference(nil, merged)
	return o.Request(existing)
}

// AttributeDifference returns the arguments of AttributeChanges that turn one set of attributes
// into another. An empty value counts as none.
func AttributeDifference(from, to map[string]string) (list []string) {
	for key, value := range to {
		if value != "" && value != from[key] {
			list = append(list, key+"="+value)
		}
	}
	for key := range from {
		if to[key] == "" {
			list = append(list, key+"=")
		}
	}
	return list
}

// TopicUpdate is a change of a topic's settings that has been checked, but not yet made.
type TopicUpdate struct {
	Brokers []Server // that have the topic
	// Losses say which messages the change takes from consumers, in the imperative.
	Losses []string

	client   *Client
	requests map[Server]*wire.CreateTopicRequestHeader
}

// PlanTopicUpdate checks a change of a topic's settings, and returns its plan. It changes nothing.
func (c *Client) PlanTopicUpdate(ctx context.Context, topic string, o TopicOptions) (*TopicUpdate, error) {
	intent := ViaCatalog
	if o.Queues != 0 || o.WriteQueues != 0 || o.Perm != "" {
		intent = OnEachBroker
	}
	if err := c.Begin(ctx, intent); err != nil {
		return nil, err
	}
	if c.selectsOneOfSeveralMembers() && (o.Kind != "" || len(o.Attributes) > 0) {
		return nil, Usagef("--broker does not apply: a topic has the same type and attributes on all brokers of this cluster")
	}
	brokers, configs, err := c.FindTopic(ctx, topic)
	if err != nil {
		return nil, err
	}
	u := &TopicUpdate{Brokers: brokers, client: c, requests: map[Server]*wire.CreateTopicRequestHeader{}}
	for b, config := range configs {
		request, err := o.Request(*config)
		if err != nil {
			return nil, err
		}
		if err := c.CheckResizing(ctx, b, *config, request.WriteQueueNums); err != nil {
			return nil, err
		}
		hours, err := c.CheckReserveTime(ctx, b, config.Attributes[ReserveTimeAttribute], o.Attributes)
		if err != nil {
			return nil, err
		}
		u.requests[b] = request
		if request.ReadQueueNums < config.ReadQueueNums {
			u.Losses = append(u.Losses, fmt.Sprintf("hide the messages in queue %d and above of topic %s from consumers", o.Queues, topic))
		}
		if hours > 0 {
			u.Losses = append(u.Losses, "end the messages of topic "+topic+" after "+plural.Count(hours, "hour")+", consumed or not")
		}
	}
	u.Losses = slices.Compact(slices.Sorted(slices.Values(u.Losses)))
	return u, nil
}

// Apply makes the change on one broker after the other.
func (u *TopicUpdate) Apply(ctx context.Context) error {
	return u.client.Change(u.Brokers, func(b Server) error {
		return u.client.perform(ctx, b, wire.RequestUpdateAndCreateTopic, u.requests[b], nil)
	})
}

// DescribeContents says what a deletion of topics from the brokers would destroy, as in
// "7 messages, 50 timer messages".
func (c *Client) DescribeContents(ctx context.Context, brokers []Server, topics ...string) (string, error) {
	listed, unlisted := int64(0), map[string]int64{}
	doubt := ""
	for _, b := range brokers {
		for _, topic := range topics {
			var stats wire.TopicStatsTable
			err := c.Get(ctx, b, wire.RequestGetTopicStatsInfo, wire.TopicRequestHeader{Topic: topic, Unlisted: true}, &stats)
			if err != nil && !RejectedWith(err, wire.ResponseTopicNotExist) {
				return "", err
			} else if err == nil && !stats.IsCounted {
				doubt = " and any others that could not be counted"
			}
			for _, q := range stats.OffsetTable {
				listed += q.MaxOffset - q.MinOffset
			}
			for noun, n := range stats.Unlisted {
				unlisted[noun] += n
			}
		}
	}
	text := plural.Count(listed, "message")
	for _, noun := range slices.Sorted(maps.Keys(unlisted)) {
		if unlisted[noun] > 0 {
			text += ", " + plural.Count(unlisted[noun], noun)
		}
	}
	return text + doubt, nil
}

// RemoveTopic deletes a topic from the brokers, and from all other members of their catalog. It
// then deletes the topic's routes for the brokers' clusters from all name servers.
func (c *Client) RemoveTopic(ctx context.Context, brokers []Server, topic string) error {
	if err := c.ConnectNameServers(); err != nil {
		return err
	}
	clusters := map[string]bool{}
	err := c.deleteEverywhere(ctx, brokers, func(b Server, forCluster bool) error {
		clusters[b.Cluster] = true
		return c.perform(ctx, b, wire.RequestDeleteTopicInBroker, wire.DeleteTopicRequestHeader{Topic: topic, Cluster: forCluster}, nil)
	})
	if err != nil {
		return err
	}
	for _, server := range c.NameServers() {
		for name := range clusters {
			h := wire.DeleteTopicFromNamesrvRequestHeader{Topic: topic, ClusterName: &name}
			switch _, err := c.Call(ctx, server, wire.RequestDeleteTopicInNamesrv, h, nil); {
			case IsDenied(err): // a standalone name server does not know the brokers' users
				c.note("warning: a route to topic %s remains until an administrator deletes the topic again: %v", topic, err)
			case err != nil:
				return fmt.Errorf("topic %s is deleted, but a route to it remains: %w", topic, err)
			}
		}
	}
	return nil
}

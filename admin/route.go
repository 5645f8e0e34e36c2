package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/shell"
	"peregrine/wire"
)

const (
	// QueuesMax is the most queues that a topic can have on one broker.
	QueuesMax = 1 << 16
	// routeQueuesMax bounds the queues that a route may claim for all its brokers together.
	routeQueuesMax = 8 * QueuesMax
)

// ReplicasOf returns the selected brokers among list, by name and id.
func (c *Client) ReplicasOf(list []wire.BrokerData) []Server {
	selected := selectReplicas(list, c.options.Cluster, c.options.Broker)
	return slices.DeleteFunc(selected, func(b Server) bool {
		return slices.ContainsFunc(c.view.silent, func(silent Server) bool { return silent.Addr == b.Addr })
	})
}

// selectReplicas returns the replicas of a cluster and a broker name, sorted by name and id. An
// empty cluster or broker selects all.
func selectReplicas(list []wire.BrokerData, cluster, broker string) (replicas []Server) {
	for _, d := range list {
		if cmp.Or(cluster, d.Cluster) == d.Cluster && cmp.Or(broker, d.BrokerName) == d.BrokerName {
			for id, addr := range d.BrokerAddrs {
				replicas = append(replicas, Server{Cluster: d.Cluster, Name: d.BrokerName, Addr: addr, ID: id})
			}
		}
	}
	slices.SortFunc(replicas, func(a, b Server) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID)) })
	return replicas
}

// MastersOf keeps the master of each broker name or, while that is down, its first slave.
func MastersOf(replicas []Server) []Server {
	return slices.CompactFunc(replicas, func(a, b Server) bool { return a.Name == b.Name })
}

// MastersOfQueues is MastersOf for the brokers of queues, which must be grouped by broker.
func MastersOfQueues(queues []Queue) (brokers []Server) {
	for _, q := range queues {
		brokers = append(brokers, q.Broker)
	}
	return MastersOf(brokers)
}

// Replicas returns the selected masters and slaves. There is at least one.
func (c *Client) Replicas(ctx context.Context) ([]Server, error) {
	all, err := c.registeredBrokers(ctx)
	replicas := c.ReplicasOf(all)
	switch {
	case err != nil:
		return nil, err
	case len(all) == 0:
		return nil, ErrNoBroker
	case len(replicas) == 0:
		return nil, errors.New(`no broker matches the selection; check --broker and --cluster, or see "peregrine cluster"`)
	}
	return replicas, nil
}

// Registered is like Replicas, but may return none.
func (c *Client) Registered(ctx context.Context) ([]Server, error) {
	all, err := c.registeredBrokers(ctx)
	return c.ReplicasOf(all), err
}

// ClusterInfo returns the brokers that one name server knows.
func (c *Client) ClusterInfo(ctx context.Context, nameServer Server) (info wire.ClusterInfo, err error) {
	err = c.Get(ctx, nameServer, wire.RequestGetBrokerClusterInfo, nil, &info)
	return info, err
}

// RejectedMasters returns, by broker name, an address that has lately tried to register with a name
// server as the master, although the controller in that name server's process has elected another
// master.
func (c *Client) RejectedMasters(ctx context.Context, nameServer Server) (addrs map[string]string, _ error) {
	var h wire.DepartedHeader
	response, err := c.Call(ctx, nameServer, wire.RequestGetBrokerClusterInfo, wire.DepartedHeader{Departed: "?"}, nil)
	if err == nil && wire.DecodeHeader(response, &h) == nil {
		_ = json.Unmarshal([]byte(h.RejectedMasters), &addrs) // Apache RocketMQ has none
	}
	return addrs, err
}

// Brokers returns the selected masters. There is at least one.
func (c *Client) Brokers(ctx context.Context) ([]Server, error) {
	replicas, err := c.Replicas(ctx)
	return MastersOf(replicas), err
}

// BrokersOfOneCluster is Brokers for changes that should not spread to other clusters by accident.
func (c *Client) BrokersOfOneCluster(ctx context.Context) ([]Server, error) {
	brokers, err := c.Brokers(ctx)
	return brokers, cmp.Or(err, ExpectOneCluster(brokers))
}

// ExpectOneCluster fails if the brokers belong to several clusters.
func ExpectOneCluster(brokers []Server) error {
	for _, b := range brokers {
		if b.Cluster != brokers[0].Cluster {
			return fmt.Errorf("there are several clusters, such as %s and %s; pass --cluster", brokers[0].Cluster, b.Cluster)
		}
	}
	return nil
}

// BrokerNames returns the sorted names of the selected brokers.
func (c *Client) BrokerNames(ctx context.Context) ([]string, error) {
	brokers, err := c.Brokers(ctx)
	return BrokerNamesOf(brokers), err
}

// BrokerNamesOf returns the broker names of the servers, in the same order.
func BrokerNamesOf(brokers []Server) (list []string) {
	for _, b := range brokers {
		list = append(list, b.Name)
	}
	return list
}

// Placement is the part of a topic that is on one broker.
type Placement struct {
	Broker Server
	wire.QueueData
}

// BrokersOf returns the brokers of a route in the same order.
func BrokersOf(route []Placement) (brokers []Server) {
	for _, p := range route {
		brokers = append(brokers, p.Broker)
	}
	return brokers
}

// ErrNoTopic marks a topic that no broker has.
var ErrNoTopic = errors.New("does not exist")

// Route returns where a topic is among the selected brokers. The error matches ErrNoTopic if no
// broker has it.
func (c *Client) Route(ctx context.Context, topic string) (route []Placement, err error) {
	data, err := c.LookupRoute(ctx, topic)
	if RejectedWith(err, wire.ResponseTopicNotExist) {
		if route, err = c.lightRoute(ctx, topic); route != nil || err != nil {
			return route, err
		}
		// After an outage, a name server knows no topic until a broker has registered. Say so, or
		// the operator would conclude that the topic has been lost.
		if v, err := c.NameServerView(ctx); err == nil && len(v.registered.BrokerAddrTable) == 0 {
			return nil, fmt.Errorf("topic %s %w or is out of reach: %w", topic, ErrNoTopic, ErrNoBroker)
		}
		return nil, fmt.Errorf(`topic %s %w; see "peregrine topic list"`, topic, ErrNoTopic)
	} else if err != nil {
		return nil, err
	}
	byBroker, total := map[string]wire.QueueData{}, int64(0)
	for _, q := range data.QueueDatas {
		byBroker[q.BrokerName] = q
	}
	for _, b := range MastersOf(c.ReplicasOf(data.BrokerDatas)) {
		if q, ok := byBroker[b.Name]; ok {
			route, total = append(route, Placement{b, q}), total+int64(max(q.ReadQueueNums, q.WriteQueueNums, 0))
		}
	}
	if total > routeQueuesMax {
		return nil, fmt.Errorf("topic %s has %d queues, more than %d; choose a broker with --broker", topic, total, routeQueuesMax)
	}
	isDown := func(q wire.QueueData) bool { return slices.Contains(c.view.Down, q.BrokerName) }
	if route == nil && slices.ContainsFunc(data.QueueDatas, isDown) {
		return nil, fmt.Errorf("topic %s %w on the brokers that respond", topic, ErrNoTopic)
	}
	if route == nil {
		return nil, fmt.Errorf(`topic %s is on no selected broker; check --broker and --cluster, or see "peregrine topic list"`, topic)
	}
	return route, nil
}

// lightRoute returns a substitute for the route of a light message queue, which no name server
// knows. Such a queue is on every broker with enableLmq. It returns nil for any other topic.
func (c *Client) lightRoute(ctx context.Context, topic string) (route []Placement, _ error) {
	if !message.IsLightName(topic) {
		return nil, nil
	}
	brokers, err := c.BrokersOfOneCluster(ctx)
	if err != nil {
		return nil, err
	}
	configs, err := c.TopicConfigs(ctx, brokers, topic)
	for _, b := range brokers {
		if configs[b] != nil {
			route = append(route, Placement{b, wire.QueueData{BrokerName: b.Name, ReadQueueNums: 1, Perm: wire.PermRead}})
		}
	}
	return route, err
}

// Queue is a queue with its offset range at the time it was looked up.
type Queue struct {
	Broker Server
	Topic  string
	ID     int32
	wire.TopicOffset
	Readable bool // false beyond readQueueNums
}

func (q Queue) String() string {
	return fmt.Sprintf("queue %d of %s on %s", q.ID, q.Topic, q.Broker.Name)
}

// Queues returns all queues of a topic, by broker and id.
func (c *Client) Queues(ctx context.Context, topic string) ([]Queue, error) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil, err
	}
	lists, err := Each(route, func(p Placement) ([]Queue, error) { return c.QueuesOn(ctx, p.Broker, topic, p.ReadQueueNums) })
	return slices.Concat(lists...), err
}

// QueuesOn returns the queues of a topic on one broker, by id. Those below readQueues are Readable.
func (c *Client) QueuesOn(ctx context.Context, b Server, topic string, readQueues int32) (list []Queue, err error) {
	var stats wire.TopicStatsTable
	err = c.Get(ctx, b, wire.RequestGetTopicStatsInfo, wire.TopicRequestHeader{Topic: topic}, &stats)
	if RejectedWith(err, wire.ResponseTopicNotExist) {
		// The broker no longer has the topic, so the route that named it is outdated.
		return nil, nil
	}
	for mq, offsets := range stats.OffsetTable {
		list = append(list, Queue{b, topic, mq.QueueID, offsets, mq.QueueID < readQueues})
	}
	slices.SortFunc(list, func(a, b Queue) int { return cmp.Compare(a.ID, b.ID) })
	return list, err
}

// MessagesIn returns the number of messages that queues retain.
func MessagesIn(queues []Queue) (n int64) {
	for _, q := range queues {
		n += q.MaxOffset - q.MinOffset
	}
	return n
}

// AllQueues is the default of the --queue flags.
const AllQueues = -1

// ReadQueues returns the readable queues of a topic with the given id, or AllQueues. There is at
// least one.
func (c *Client) ReadQueues(ctx context.Context, topic string, id int32) ([]Queue, error) {
	list, err := c.Queues(ctx, topic)
	list = slices.DeleteFunc(list, func(q Queue) bool { return !q.Readable || (id != AllQueues && q.ID != id) })
	if err == nil && len(list) == 0 {
		err = fmt.Errorf(`topic %s has no such queue to read; see "peregrine topic describe %s"`, topic, shell.Word(topic))
	}
	return list, err
}

// NoOffset is the offset of a group that has not committed one.
const NoOffset = -1

// Committed returns a group's offset in a queue, or NoOffset. It creates no group.
func (c *Client) Committed(ctx context.Context, group string, q Queue) (int64, error) {
	offset, err := c.getOffset(ctx, q.Broker, wire.RequestQueryConsumerOffset,
		wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: q.Topic, QueueID: q.ID, SetZeroIfNotFound: new(false)})
	if RejectedWith(err, wire.ResponseQueryNotFound) {
		return NoOffset, nil
	}
	return offset, err
}

// Commit sets a group's offset in a queue. A member that is online may overwrite it.
func (c *Client) Commit(ctx context.Context, group string, q Queue, offset int64) error {
	return c.perform(ctx, q.Broker, wire.RequestUpdateConsumerOffset,
		wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: q.Topic, QueueID: q.ID, CommitOffset: offset}, nil)
}

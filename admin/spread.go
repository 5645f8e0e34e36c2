package admin

import (
	"context"
	"fmt"
	"slices"

	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// CheckSpreading fails if creating a topic on a further broker of a cluster could break its order.
// Producers map each key to a queue of the present route, so a key would move while its earlier
// messages still wait. It returns the settings of the topic's first broker, or nil if it has none.
func (c *Client) CheckSpreading(ctx context.Context, cluster, topic string) (first *wire.TopicConfig, _ error) {
	return c.checkTopicDrained(ctx, cluster, topic, "a further broker")
}

// CheckResizing is CheckSpreading for a change of a topic's writable queues on one broker, which
// moves the keys on all of them.
func (c *Client) CheckResizing(ctx context.Context, b Server, old wire.TopicConfig, writeQueues int32) error {
	if !old.IsOrdered() || writeQueues == old.WriteQueueNums {
		return nil
	}
	_, err := c.checkTopicDrained(ctx, b.Cluster, old.TopicName, "another number of queues")
	return err
}

func (c *Client) checkTopicDrained(ctx context.Context, cluster, topic, cause string) (first *wire.TopicConfig, _ error) {
	route, err := c.LookupRoute(ctx, topic)
	if err != nil && !RejectedWith(err, wire.ResponseTopicNotExist) {
		return nil, err
	}
	// Select all brokers of the cluster. --broker must not apply, since it names the broker that is
	// to get the topic.
	brokers := MastersOf(selectReplicas(route.BrokerDatas, cluster, ""))
	configs, err := c.TopicConfigs(ctx, brokers, topic)
	if err != nil {
		return nil, err
	}
	for _, b := range slices.Backward(brokers) {
		if configs[b] == nil {
			continue // the route is outdated
		}
		if err := c.checkDrained(ctx, b, configs[b], cause); err != nil {
			return nil, err
		}
		first = configs[b]
	}
	return first, nil
}

// checkDrained fails if an ordered topic has, or could still get, unconsumed messages on b. After
// the change, a later message with the same key could overtake them in another queue. cause names
// the change for the error.
func (c *Client) checkDrained(ctx context.Context, b Server, config *wire.TopicConfig, cause string) error {
	topic, kind := config.TopicName, config.Attributes[TypeAttribute]
	if !config.IsOrdered() {
		return nil
	}
	queues, err := c.QueuesOn(ctx, b, topic, 0)
	wasUsed := slices.ContainsFunc(queues, func(q Queue) bool { return q.MaxOffset > 0 })
	if err != nil || !wasUsed {
		// A topic that has never had a message here is safe to change, for example after a creation
		// that was interrupted.
		return err
	}
	problem := cause + " would break the order of topic %s: "
	if config.Perm&wire.PermWrite != 0 {
		return fmt.Errorf(problem+`the topic is still writable on %s; stop its producers, run "peregrine topic update %[1]s --perm r", `+
			"and let its consumers finish; see docs/operate/ordered-topics.md", shell.Word(topic), b.Name)
	}
	lags, err := c.unconsumed(ctx, b, topic)
	if err == nil && kind == "LITE" {
		err = c.addLiteGroups(ctx, b, topic, lags)
	}
	if c.hasHidden.Load() {
		return fmt.Errorf(problem+"this user cannot check whether all its groups have finished; that needs Get on those groups", topic)
	}
	for group, lag := range lags {
		if lag > 0 {
			return fmt.Errorf(problem+"group %s has yet to consume %s on %s; try again when it has",
				topic, group, plural.Count(lag, "message"), b.Name)
		}
	}
	if err == nil && len(lags) == 0 && slices.ContainsFunc(queues, func(q Queue) bool { return q.MaxOffset > q.MinOffset }) {
		return fmt.Errorf(problem+"no group has consumed the topic's messages on broker %s yet; try again when a group has", topic, b.Name)
	}
	return err
}

// unconsumed returns the lag of each group of a topic.
func (c *Client) unconsumed(ctx context.Context, b Server, topic string) (map[string]int64, error) {
	lags := map[string]int64{}
	groups, err := c.GroupsOf(ctx, b, topic)
	for _, group := range groups {
		h := wire.GetConsumeStatsRequestHeader{ConsumerGroup: group, Topic: topic, Deliverable: true}
		stats, err := c.ConsumeStats(ctx, []Server{b}, h)
		if err != nil {
			return nil, err
		}
		for _, o := range stats.OffsetTable {
			lags[group] += max(o.BrokerOffset-o.ConsumerOffset, 0)
		}
	}
	return lags, err
}

// addLiteGroups adds the lag of the groups that read the lite topics of a parent.
func (c *Client) addLiteGroups(ctx context.Context, b Server, parent string, lags map[string]int64) error {
	parents, err := c.LiteParentInfos(ctx, []Server{b}, parent)
	if err != nil {
		return err
	}
	for _, group := range parents[0].Groups {
		infos, err := c.LiteGroupInfos(ctx, []Server{b}, group, 1)
		if err != nil {
			return err
		}
		lags[group] = infos[0].TotalLagCount
	}
	return nil
}

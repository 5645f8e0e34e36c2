package admin

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/cli/output"
	"peregrine/internal/plural"
	"peregrine/wire"
)

func (a *app) liteCommand() *cobra.Command {
	var top int32
	lag := a.command("lag GROUP", "Show the largest backlogs of a lite group", func(ctx context.Context, args []string) error {
		return a.liteLag(ctx, args[0], top)
	})
	lag.Flags().Int32Var(&top, "top", 20, "show this `NUMBER` of lite topics from each broker")
	return parent("lite", "Inspect lite topics", lag,
		a.command("parent TOPIC", "Show how many lite topics a topic has, and its lite groups", a.liteParent),
		a.command("describe TOPIC NAME", "Show the offsets and subscribers of a lite topic", a.describeLite))
}

// askEach sends a request to some brokers, and decodes their responses.
func askEach[T any](ctx context.Context, a *app, brokers []broker, code wire.RequestCode, header any) ([]T, error) {
	return each(brokers, func(b broker) (body T, err error) {
		err = a.get(ctx, b, code, header, &body)
		return body, err
	})
}

func (a *app) liteParent(ctx context.Context, args []string) error {
	type row struct {
		Broker string `json:"broker"`
		wire.ParentTopicInfo
	}
	route, err := a.route(ctx, args[0])
	if err != nil {
		return err
	}
	brokers := brokersOf(route)
	infos, err := askEach[wire.ParentTopicInfo](ctx, a, brokers, wire.RequestGetParentTopicInfo, wire.TopicRequestHeader{Topic: args[0]})
	if err != nil {
		return err
	}
	a.out.Table("BROKER", "LITE-TOPICS", "EXPIRATION", "GROUPS")
	for i, info := range infos {
		expiration := "never"
		if info.TTL > 0 {
			expiration = plural.Count(info.TTL, "minute")
		}
		a.out.Row(row{brokers[i].name, info}, brokers[i].name, info.LiteTopicCount, expiration, strings.Join(info.Groups, ","))
	}
	return nil
}

func (a *app) describeLite(ctx context.Context, args []string) error {
	type row struct {
		Broker string `json:"broker"`
		wire.LiteTopicInfo
	}
	route, err := a.route(ctx, args[0])
	if err != nil {
		return err
	}
	brokers := brokersOf(route)
	h := wire.GetLiteTopicInfoRequestHeader{ParentTopic: args[0], LiteTopic: args[1]}
	infos, err := askEach[wire.LiteTopicInfo](ctx, a, brokers, wire.RequestGetLiteTopicInfo, h)
	if err != nil {
		return err
	}
	a.out.Table("BROKER", "MIN-OFFSET", "MAX-OFFSET", "LAST-MESSAGE", "SUBSCRIBERS")
	for i, info := range infos {
		var subscribers []string
		for _, c := range info.Subscriber {
			subscribers = append(subscribers, c.Group+"/"+c.ClientID)
		}
		o := info.TopicOffset
		a.out.Row(row{brokers[i].name, info}, brokers[i].name, o.MinOffset, o.MaxOffset, output.Time(o.LastUpdateTimestamp),
			strings.Join(subscribers, ","))
	}
	return nil
}

func (a *app) liteLag(ctx context.Context, group string, top int32) error {
	type row struct {
		Broker string `json:"broker"`
		wire.LiteLag
	}
	if top < 1 {
		return usagef("--top must be at least 1")
	}
	brokers, _, err := a.findGroup(ctx, group)
	if err != nil {
		return err
	}
	h := wire.GetLiteGroupInfoRequestHeader{Group: group, TopK: top}
	infos, err := askEach[wire.LiteGroupInfo](ctx, a, brokers, wire.RequestGetLiteGroupInfo, h)
	if err != nil {
		return err
	}
	a.out.Table("LITE-TOPIC", "BROKER", "LAG", "OLDEST")
	var total int64
	for i, info := range infos {
		total += info.TotalLagCount
		if info.LagCountTopK == nil {
			continue
		}
		for _, lag := range *info.LagCountTopK {
			a.out.Row(row{brokers[i].name, lag}, lag.LiteTopic, brokers[i].name, lag.LagCount, output.Time(lag.EarliestUnconsumedTimestamp))
		}
	}
	a.out.Line("total lag: %d", total)
	return nil
}

// seekLite is seek for a lite group, which has an offset in each lite topic and none in a queue.
func (a *app) seekLite(ctx context.Context, brokers []broker, group, topic string, o *seekOptions) error {
	h := wire.ResetOffsetRequestHeader{Topic: topic, Group: group, IsForce: true}
	switch {
	case o.dryRun || o.queue != allQueues || o.to.time.IsZero() && o.to.offset != 0:
		return usagef("group %s consumes lite topics; move it to beginning, end or a time, without --queue and --dry-run", group)
	case !o.to.time.IsZero():
		h.Timestamp = max(o.to.time.UnixMilli(), 0)
	case o.to.fromEnd:
		h.Timestamp = -1
	}
	if err := a.confirm("move group %s to %s in all its lite topics", group, o.to.text); err != nil {
		return err
	}
	if err := a.callAll(ctx, brokers, wire.RequestInvokeBrokerToResetOffset, h, nil); err != nil {
		return err
	}
	a.done("moved", "group", group, brokers)
	return nil
}

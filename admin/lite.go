package admin

import (
	"context"

	"peregrine/wire"
)

// askEach sends a request to some brokers, and decodes their responses.
func askEach[T any](ctx context.Context, c *Client, brokers []Server, code wire.RequestCode, header any) ([]T, error) {
	return Each(brokers, func(b Server) (body T, err error) {
		err = c.Get(ctx, b, code, header, &body)
		return body, err
	})
}

// LiteParentInfos returns what each broker says about a topic of type LITE.
func (c *Client) LiteParentInfos(ctx context.Context, brokers []Server, topic string) ([]wire.ParentTopicInfo, error) {
	return askEach[wire.ParentTopicInfo](ctx, c, brokers, wire.RequestGetParentTopicInfo, wire.TopicRequestHeader{Topic: topic})
}

// LiteTopicInfos returns the offsets and the subscribers of a lite topic on each broker.
func (c *Client) LiteTopicInfos(ctx context.Context, brokers []Server, parent, name string) ([]wire.LiteTopicInfo, error) {
	h := wire.GetLiteTopicInfoRequestHeader{ParentTopic: parent, LiteTopic: name}
	return askEach[wire.LiteTopicInfo](ctx, c, brokers, wire.RequestGetLiteTopicInfo, h)
}

// LiteGroupInfos returns the lag of a lite group on each broker, with its top largest backlogs.
func (c *Client) LiteGroupInfos(ctx context.Context, brokers []Server, group string, top int32) ([]wire.LiteGroupInfo, error) {
	h := wire.GetLiteGroupInfoRequestHeader{Group: group, TopK: top}
	return askEach[wire.LiteGroupInfo](ctx, c, brokers, wire.RequestGetLiteGroupInfo, h)
}

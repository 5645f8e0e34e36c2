package wire

import "encoding/json"

// Bodies between brokers, name servers and admin tools; see bodies_client.go.

// Values of TopicConfig.
const (
	TopicFilterSingleTag = "SINGLE_TAG"
	TopicFilterMultiTag  = "MULTI_TAG"

	PermInherit int32 = 1 // the topic can serve as a template, like TBW102
	PermWrite   int32 = 2
	PermRead    int32 = 4

	TopicSysFlagUnit    int32 = 1
	TopicSysFlagUnitSub int32 = 2
)

// TopicConfig is the configuration of one topic on a broker (common.TopicConfig).
type TopicConfig struct {
	Attributes      map[string]string `json:"attributes"`
	Mapping         *QueueMapping     `json:"mappingDetail,omitempty"` // nil unless it is a static topic
	Order           bool              `json:"order"`
	Perm            int32             `json:"perm"`
	ReadQueueNums   int32             `json:"readQueueNums"`
	TopicFilterType string            `json:"topicFilterType"`
	TopicName       string            `json:"topicName"`
	TopicSysFlag    int32             `json:"topicSysFlag"`
	WriteQueueNums  int32             `json:"writeQueueNums"`
}

func (t *TopicConfig) setDefaults() {
	*t = TopicConfig{Perm: PermRead | PermWrite, ReadQueueNums: 16, WriteQueueNums: 16, TopicFilterType: TopicFilterSingleTag}
}

// IsOrdered reports whether producers rely on each key staying in its queue.
func (t TopicConfig) IsOrdered() bool {
	kind := t.Attributes["message.type"]
	return kind == "FIFO" || kind == "LITE" || t.Order
}

// DataVersion is the version of a table (protocol.DataVersion). Versions are equal only if all
// three fields are.
type DataVersion struct {
	Counter      int64 `json:"counter"`
	StateVersion int64 `json:"stateVersion"`
	Timestamp    int64 `json:"timestamp"` // epoch ms
}

// TopicConfigSerializeWrapper is the response body of GET_ALL_TOPIC_CONFIG and part of a
// registration (body.TopicConfigAndMappingSerializeWrapper).
type TopicConfigSerializeWrapper struct {
	DataVersion                DataVersion             `json:"dataVersion"`
	MappingDataVersion         DataVersion             `json:"mappingDataVersion"`
	TopicConfigTable           map[string]TopicConfig  `json:"topicConfigTable"`
	TopicQueueMappingDetailMap map[string]QueueMapping `json:"topicQueueMappingDetailMap"`
	TopicQueueMappingInfoMap   map[string]QueueMapping `json:"topicQueueMappingInfoMap"`
}

// ClusterInfo is the response body of GET_BROKER_CLUSTER_INFO (body.ClusterInfo).
type ClusterInfo struct {
	BrokerAddrTable  map[string]BrokerData `json:"brokerAddrTable"`
	ClusterAddrTable map[string][]string   `json:"clusterAddrTable"`
}

// KVTable is the body of several responses (body.KVTable).
type KVTable struct {
	Table map[string]string `json:"table"`
}

// RuntimeGRPCAddr is the key in the response to GET_BROKER_RUNTIME_INFO under which peregrine
// reports the host:port of its gRPC port, if that is open.
const RuntimeGRPCAddr = "peregrineGrpcAddr"

// RuntimeGRPCOff is the value of RuntimeGRPCAddr for a broker without a gRPC port.
const RuntimeGRPCOff = "off"

// TopicList is the body of the responses that list topics (body.TopicList).
type TopicList struct {
	BrokerAddr string   `json:"brokerAddr,omitempty"`
	TopicList  []string `json:"topicList"`
}

// BrokerMemberGroupBody is the response body of GET_BROKER_MEMBER_GROUP
// (GetBrokerMemberGroupResponseBody).
type BrokerMemberGroupBody struct {
	BrokerMemberGroup BrokerMemberGroup `json:"brokerMemberGroup"`
}

// BrokerMemberGroup lists the replicas of a broker name (body.BrokerMemberGroup).
type BrokerMemberGroup struct {
	BrokerAddrs map[int64]string `json:"brokerAddrs"`
	BrokerName  string           `json:"brokerName"`
	Cluster     string           `json:"cluster"`
}

// SubscriptionGroupConfig is the configuration of a consumer group
// (subscription.SubscriptionGroupConfig, 5.5.0).
type SubscriptionGroupConfig struct {
	Attributes                     map[string]string `json:"attributes"`
	BrokerID                       int64             `json:"brokerId"`
	ConsumeBroadcastEnable         bool              `json:"consumeBroadcastEnable"`
	ConsumeEnable                  bool              `json:"consumeEnable"`
	ConsumeFromMinEnable           bool              `json:"consumeFromMinEnable"`
	ConsumeMessageOrderly          bool              `json:"consumeMessageOrderly"`
	ConsumeTimeoutMinute           int32             `json:"consumeTimeoutMinute"`
	GroupName                      string            `json:"groupName"`
	GroupRetryPolicy               GroupRetryPolicy  `json:"groupRetryPolicy"`
	GroupSysFlag                   int32             `json:"groupSysFlag"`
	NotifyConsumerIDsChangedEnable bool              `json:"notifyConsumerIdsChangedEnable"`
	// OrderByTopic lets each broker set ConsumeMessageOrderly by the group's first subscription.
	// Apache RocketMQ and its tools ignore the member.
	OrderByTopic                 bool                     `json:"peregrineOrderByTopic,omitempty"`
	RetryMaxTimes                int32                    `json:"retryMaxTimes"`
	RetryQueueNums               int32                    `json:"retryQueueNums"`
	SubscriptionDataSet          []SimpleSubscriptionData `json:"subscriptionDataSet,omitempty"`
	WhichBrokerWhenConsumeSlowly int64                    `json:"whichBrokerWhenConsumeSlowly"`
}

// SetOrderly makes a choice that no subscription changes.
func (c *SubscriptionGroupConfig) SetOrderly(isOrderly bool) {
	c.ConsumeMessageOrderly = isOrderly
	c.OrderByTopic = false
}

// NewSubscriptionGroupConfig returns a group with Apache RocketMQ's defaults.
func NewSubscriptionGroupConfig(group string) SubscriptionGroupConfig {
	return SubscriptionGroupConfig{
		ConsumeBroadcastEnable: true, ConsumeEnable: true, ConsumeFromMinEnable: true, ConsumeTimeoutMinute: 15,
		GroupName: group, GroupRetryPolicy: GroupRetryPolicy{Type: "CUSTOMIZED"}, NotifyConsumerIDsChangedEnable: true,
		RetryMaxTimes: 16, RetryQueueNums: 1, WhichBrokerWhenConsumeSlowly: 1,
	}
}

func (g *SubscriptionGroupConfig) setDefaults() { *g = NewSubscriptionGroupConfig("") }

// GroupRetryPolicy controls the redelivery of failed messages (subscription.GroupRetryPolicy). Type
// is CUSTOMIZED or EXPONENTIAL. The policies are kept as raw JSON.
type GroupRetryPolicy struct {
	CustomizedRetryPolicy  json.RawMessage `json:"customizedRetryPolicy,omitempty"`
	ExponentialRetryPolicy json.RawMessage `json:"exponentialRetryPolicy,omitempty"`
	Type                   string          `json:"type"`
}

// SimpleSubscriptionData is a subscription stored in a group's configuration
// (subscription.SimpleSubscriptionData).
type SimpleSubscriptionData struct {
	Expression     string `json:"expression"`
	ExpressionType string `json:"expressionType"`
	Topic          string `json:"topic"`
	Version        int64  `json:"version"`
}

// SubscriptionGroupWrapper is the response body of GET_ALL_SUBSCRIPTIONGROUP_CONFIG
// (body.SubscriptionGroupWrapper).
type SubscriptionGroupWrapper struct {
	DataVersion            DataVersion                        `json:"dataVersion"`
	ForbiddenTable         map[string]map[string]int32        `json:"forbiddenTable"` // group → topic → bits
	SubscriptionGroupTable map[string]SubscriptionGroupConfig `json:"subscriptionGroupTable"`
}

// ConsumerOffsetWrapper is the response body of GET_ALL_CONSUMER_OFFSET
// (body.ConsumerOffsetSerializeWrapper). The tables are by topic@group, then by queue id.
type ConsumerOffsetWrapper struct {
	DataVersion     *DataVersion               `json:"dataVersion,omitempty"`
	OffsetTable     map[string]map[int32]int64 `json:"offsetTable"`
	PullOffsetTable map[string]map[int32]int64 `json:"pullOffsetTable,omitempty"` // 5.x: pull progress of lite pull consumers
}

// TopicStatsTable is the response body of GET_TOPIC_STATS_INFO (admin.TopicStatsTable).
type TopicStatsTable struct {
	OffsetTable map[MessageQueue]TopicOffset `json:"offsetTable"`
	TopicPutTPS float64                      `json:"topicPutTps"`
	// Unlisted is peregrine's own field, and is set only on request. It counts what a deletion of
	// the topic would destroy besides the messages in OffsetTable, by nouns like "half message".
	Unlisted map[string]int64 `json:"peregrineUnlisted,omitempty"`
	// IsCounted is set if Unlisted is complete.
	IsCounted bool `json:"peregrineCounted,omitempty"`
}

// TopicOffset is a queue's offset range and the time of its newest message in epoch ms
// (admin.TopicOffset).
type TopicOffset struct {
	LastUpdateTimestamp int64 `json:"lastUpdateTimestamp"`
	MaxOffset           int64 `json:"maxOffset"`
	MinOffset           int64 `json:"minOffset"`
}

// ConsumeStats is the response body of GET_CONSUME_STATS (admin.ConsumeStats).
type ConsumeStats struct {
	ConsumeTPS  float64                        `json:"consumeTps"`
	OffsetTable map[MessageQueue]OffsetWrapper `json:"offsetTable"`
	// Scheduled is peregrine's own field, and is set only on request.
	Scheduled *ScheduledRetries `json:"scheduledRetries,omitempty"`
}

// OffsetWrapper is a group's progress in a queue (admin.OffsetWrapper). LastTimestamp is the store
// time of the last consumed message in epoch ms, or 0. PullOffset is the start of the next pull.
type OffsetWrapper struct {
	BrokerOffset   int64 `json:"brokerOffset"`
	ConsumerOffset int64 `json:"consumerOffset"`
	LastTimestamp  int64 `json:"lastTimestamp"`
	PullOffset     int64 `json:"pullOffset"`
}

// ConsumeStatsList is the response body of GET_BROKER_CONSUME_STATS (body.ConsumeStatsList). It
// maps each group to per-topic statistics.
type ConsumeStatsList struct {
	BrokerAddr        string                      `json:"brokerAddr"`
	ConsumeStatsList  []map[string][]ConsumeStats `json:"consumeStatsList"`
	TotalDiff         int64                       `json:"totalDiff"`
	TotalInflightDiff int64                       `json:"totalInflightDiff"`
}

// ResetOffsetBody is the response body of INVOKE_BROKER_TO_RESET_OFFSET, and of
// RESET_CONSUMER_CLIENT_OFFSET (body.ResetOffsetBody).
type ResetOffsetBody struct {
	OffsetTable map[MessageQueue]int64 `json:"offsetTable"`
}

// ResetOffsetBodyForC is the variant of ResetOffsetBody for C++ clients (body.ResetOffsetBodyForC).
type ResetOffsetBodyForC struct {
	OffsetTable []MessageQueueForC `json:"offsetTable"`
}

// MessageQueueForC is a queue with its offset (common.message.MessageQueueForC).
type MessageQueueForC struct {
	BrokerName string `json:"brokerName"`
	Offset     int64  `json:"offset"`
	QueueID    int32  `json:"queueId"`
	Topic      string `json:"topic"`
}

// ConsumerStatusBody is the response body of INVOKE_BROKER_TO_GET_CONSUMER_STATUS
// (body.GetConsumerStatusBody). It holds the offsets reported by each client.
type ConsumerStatusBody struct {
	ConsumerTable     map[string]map[MessageQueue]int64 `json:"consumerTable"`
	MessageQueueTable map[MessageQueue]int64            `json:"messageQueueTable"`
}

// ConsumeTimeSpanBody is the response body of QUERY_CONSUME_TIME_SPAN
// (body.QueryConsumeTimeSpanBody).
type ConsumeTimeSpanBody struct {
	ConsumeTimeSpanSet []QueueTimeSpan `json:"consumeTimeSpanSet"`
}

// QueueTimeSpan describes a queue with timestamps in epoch ms and a delay in ms
// (body.QueueTimeSpan).
type QueueTimeSpan struct {
	ConsumeTimeStamp int64        `json:"consumeTimeStamp"`
	DelayTime        int64        `json:"delayTime"`
	MaxTimeStamp     int64        `json:"maxTimeStamp"`
	MessageQueue     MessageQueue `json:"messageQueue"`
	MinTimeStamp     int64        `json:"minTimeStamp"`
}

// QueryConsumeQueueBody is the response body of QUERY_CONSUME_QUEUE
// (body.QueryConsumeQueueResponseBody).
type QueryConsumeQueueBody struct {
	FilterData       string             `json:"filterData,omitempty"`
	MaxQueueIndex    int64              `json:"maxQueueIndex"`
	MinQueueIndex    int64              `json:"minQueueIndex"`
	QueueData        []ConsumeQueueData `json:"queueData"`
	SubscriptionData *SubscriptionData  `json:"subscriptionData"`
}

// ConsumeQueueData is one unit (body.ConsumeQueueData). Eval and Msg are for SQL92 filters.
type ConsumeQueueData struct {
	Eval         bool   `json:"eval"`
	Msg          string `json:"msg,omitempty"`
	PhysicOffset int64  `json:"physicOffset"`
	PhysicSize   int32  `json:"physicSize"`
	TagsCode     int64  `json:"tagsCode"`
}

// RuntimeSlowed is a key in the response to GET_BROKER_RUNTIME_INFO, if the request has a field of
// that name. Its value is a JSON list of SlowedClient. Apache RocketMQ has no such key.
const RuntimeSlowed = "peregrineSlowed"

// RuntimeTopicBytes is a key like RuntimeSlowed. Its value is a JSON object with the estimated
// bytes of each topic in the local log, or -1 if they are unknown. It lacks topics without a queue.
const RuntimeTopicBytes = "peregrineTopicBytes"

// RuntimeBusyTimes is a key that comes with RuntimeSlowed. Its value is a JSON list of
// stagetime.BusyTime.
const RuntimeBusyTimes = "peregrineBusyTimes"

// SlowedClient is a user, or else an address, whose connections have been left unread.
type SlowedClient struct {
	Account string  `json:"account"`
	Cause   string  `json:"cause"`
	Seconds float64 `json:"seconds"` // summed over its connections
}

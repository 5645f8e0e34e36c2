package broker

import (
	"cmp"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/config"
	"peregrine/internal/message"
)

// configure applies a changed configuration.
func (b *Broker) configure(c *config.Config) {
	// The store comes first. If maxMessageSize is raised, the store must accept the larger size
	// before produce lets such a message through.
	b.store.Configure(c)
	b.produce.Configure(c)
	b.fetch.Configure(c)
	b.pops.Configure(c)
	b.topics.Configure(topicSettings(c))
	b.groups.Configure(c.AutoCreateSubscriptionGroup)
	b.clients.Configure(c.RealTimeNotifyConsumerChange)
	b.engine.Configure(c)
	b.transactions.Configure(transactionSettings(c))
}

func topicSettings(c *config.Config) topics.Settings {
	return topics.Settings{
		Cluster: c.BrokerClusterName, Broker: c.BrokerName, AutoCreate: c.AutoCreateTopicEnable,
		DefaultQueueNums: int32(c.DefaultTopicQueueNums), ClusterTopic: c.ClusterTopicEnable, BrokerTopic: c.BrokerTopicEnable,
		Trace: c.TraceTopicEnable, TraceTopic: c.MsgTraceTopicName, TimerWheel: c.TimerWheelEnable,
		ReviveQueueNums: reviveQueueNums, ProtectSystemTopics: c.ValidateSystemTopicWhenUpdateTopic,
		MixedMessageType: c.EnableMixedMessageType, Permission: int32(c.BrokerPermission), Light: c.EnableLmq,
		OnFirstUse: c.Dev && c.AutoCreateTopicEnable && !c.Authenticates(),
	}
}

func transactionSettings(c *config.Config) transaction.Settings {
	// With fileReservedTime=0, half messages must still live long enough to be checked.
	hours := max(int64(c.FileReservedTime), 1)
	if c.Tier != "" {
		hours = max(hours, c.TierReservedTime)
	}
	return transaction.Settings{
		BrokerName: c.BrokerName, TimeOut: message.Millis(c.TransactionTimeOut),
		Interval: time.Duration(c.TransactionCheckInterval) * time.Millisecond,
		CheckMax: cmp.Or(c.TransactionCheckMax, transaction.UsualChecks), KeepsAsking: c.TransactionCheckMax == config.Auto,
		OpBytesMax: c.TransactionOpMsgMaxSize, OpInterval: message.Millis(c.TransactionOpBatchInterval),
		ReservedTime: message.Millis(hours) * 3600_000,
	}
}

package gateway

import (
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestALockIsRoutedByItsQueueInAnySpelling(t *testing.T) {
	for _, body := range []string{
		`{"consumerGroup":"G","mqSet":[{"brokerName":"Broker-B","queueId":3,"topic":"Orders"}]}`,
		`{"ConsumerGroup":"G","MqSet":[{"Topic":"Orders","BrokerName":"Broker-B","QueueId":3}]}`,
	} {
		cmd := &wire.Command{Code: int32(wire.RequestLockBatchMQ), Body: []byte(body)}
		topic, id := queueOfCommand(cmd)
		testutil.Equal(t, "the broker of "+body, string(brokerOfCommand(cmd)), "Broker-B")
		testutil.Equal(t, "the topic of "+body, string(topic), "Orders")
		testutil.Equal(t, "the queue of "+body, id, 3)
	}
}

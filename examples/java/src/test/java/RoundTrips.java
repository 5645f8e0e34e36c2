import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** Stands in for your application: it sends a message, fails it a number of times and then accepts it. */
final class RoundTrips {
    private RoundTrips() {
    }

    static void overGrpc(String endpoint, String topic, int failures) throws Exception {
        ClientServiceProvider provider = ClientServiceProvider.loadService();
        ClientConfiguration configuration = ClientConfiguration.newBuilder()
            .setEndpoints(endpoint)
            .setRequestTimeout(Duration.ofSeconds(20))
            .build();
        BlockingQueue<String> received = new LinkedBlockingQueue<>();
        try (Producer producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic).build();
             PushConsumer consumer = provider.newPushConsumerBuilder()
                 .setClientConfiguration(configuration)
                 .setConsumerGroup(topic + "-readers")
                 .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL))
                 .setMessageListener(message -> {
                     if (message.getDeliveryAttempt() <= failures) {
                         return ConsumeResult.FAILURE;
                     }
                     received.add(UTF_8.decode(message.getBody()).toString());
                     return ConsumeResult.SUCCESS;
                 })
                 .build()) {
            producer.send(provider.newMessageBuilder().setTopic(topic).setBody("hello".getBytes(UTF_8)).build());
            assertEquals("hello", received.poll(60, TimeUnit.SECONDS));
        }
    }

    static void overRemoting(String nameServer, String topic, int failures) throws Exception {
        BlockingQueue<String> received = new LinkedBlockingQueue<>();
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(topic + "-readers");
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(20_000); // a build machine can be slow
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            if (messages.get(0).getReconsumeTimes() < failures) {
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            received.add(new String(messages.get(0).getBody(), UTF_8));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        DefaultMQProducer producer = new DefaultMQProducer("shop");
        producer.setNamesrvAddr(nameServer);
        producer.setMqClientApiTimeout(20_000);
        try {
            producer.start();
            producer.send(new Message(topic, "hello".getBytes(UTF_8)), 20_000);
            consumer.start();
            assertEquals("hello", received.poll(60, TimeUnit.SECONDS));
        } finally {
            consumer.shutdown();
            producer.shutdown();
        }
    }
}

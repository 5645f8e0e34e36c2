package peregrine.interop;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** Delayed messages, retries and dead letters. */
final class DeliveryScenarios {
    private DeliveryScenarios() {
    }

    /** Mixes undelayed messages with levels 1 to 3 (1, 5 and 10 s). The tag records the level. */
    static void delay(Session session) throws Exception {
        String topic = session.topic("t");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 4);
        DefaultMQPushConsumer consumer = session.consumer("A", session.group("g"), topic, "*");
        consumer.start();
        for (int i = 0; i < 40; i++) {
            int level = i % 4;
            Message message = session.message(topic, "level" + level, i, 64 + i);
            message.setDelayTimeLevel(level);
            session.sent(message, producer.send(message), "sync");
        }
        session.awaitArrivals(40);
        session.awaitQuiet();
    }

    /** Fails the first two deliveries of messages tagged "fails". */
    static void retry(Session session) throws Exception {
        String topic = session.topic("t");
        String group = session.group("g");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 4);
        for (int i = 0; i < 60; i++) {
            Message message = session.message(topic, i % 6 == 0 ? "fails" : "works", i, 64 + i);
            session.sent(message, producer.send(message), "sync");
        }
        DefaultMQPushConsumer consumer = session.consumer("A", group, topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            context.setDelayLevelWhenNextConsume(1);
            MessageExt message = messages.get(0); // the default batch size is 1
            session.got("A", message);
            boolean fails = "fails".equals(message.getTags()) && message.getReconsumeTimes() < 2;
            return fails ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        watchRetries(session, consumer, group);
        session.awaitDeliveries(60 + 2 * 10);
        session.awaitQuiet();
    }

    /**
     * Fails every delivery and allows one retry. The last failure requests a one-minute delay,
     * which the dead letter must ignore.
     */
    static void deadLetter(Session session) throws Exception {
        String topic = session.topic("t");
        String group = session.group("g");
        DefaultMQProducer producer = session.producer();
        PushScenarios.sendMany(session, producer, topic, "t", 0, 8);
        DefaultMQPushConsumer consumer = session.consumer("A", group, topic, "*");
        consumer.setMaxReconsumeTimes(1);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            MessageExt message = messages.get(0);
            context.setDelayLevelWhenNextConsume(message.getReconsumeTimes() == 0 ? 1 : 5);
            session.got("A", message);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        consumer.start();
        watchRetries(session, consumer, group);
        session.awaitDeliveries(16);
        DefaultMQPushConsumer undertaker = session.consumer("D", session.group("dead"), "%DLQ%" + group, "*");
        undertaker.start();
        session.awaitDeliveries(24);
        session.awaitQuiet();
    }

    /** Refreshes the retry topic's route, which would otherwise take up to 30 s. */
    private static void watchRetries(Session session, DefaultMQPushConsumer consumer, String group) throws Exception {
        MQClientInstance client = consumer.getDefaultMQPushConsumerImpl().getmQClientFactory();
        String retryTopic = "%RETRY%" + group;
        session.until(Session.WAIT_MS, () -> {
            client.updateTopicRouteInfoFromNameServer(retryTopic);
            client.rebalanceImmediately();
            Thread.sleep(200);
            return !PushScenarios.queues(consumer, retryTopic).isEmpty();
        });
    }
}

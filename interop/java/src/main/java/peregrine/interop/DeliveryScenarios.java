package peregrine.interop;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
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

    /**
     * Sends the delays of {@link #delay} as timers of all three forms, and recalls further ones.
     * Reflection lets this compile with 4.9.4, which has no timers.
     */
    static void timer(Session session) throws Exception {
        String topic = session.topic("t");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 4);
        DefaultMQPushConsumer consumer = session.consumer("A", session.group("g"), topic, "*");
        consumer.start();
        long[] seconds = {0, 1, 5, 10};
        for (int i = 0; i < 40; i++) {
            long delay = seconds[i % 4];
            Message message = session.message(topic, "level" + i % 4, i, 64 + i);
            if (i % 3 == 0) {
                setTime(message, "setDelayTimeSec", delay);
            } else if (i % 3 == 1) {
                setTime(message, "setDelayTimeMs", 1000 * delay);
            } else {
                // The check counts from the born time, which the client takes a little later.
                setTime(message, "setDeliverTimeMs", delay == 0 ? 1 : System.currentTimeMillis() + 1000 * delay + 2000);
            }
            session.sent(message, producer.send(message), "sync");
        }
        for (int i = 40; i < 44; i++) {
            Message message = session.message(topic, "recalled", i, 64);
            setTime(message, "setDelayTimeSec", 9);
            SendResult result = producer.send(message);
            Object handle = SendResult.class.getMethod("getRecallHandle").invoke(result);
            Object id = DefaultMQProducer.class.getMethod("recallMessage", String.class, String.class).invoke(producer, topic, handle);
            if (!result.getMsgId().equals(id)) {
                throw new IllegalStateException("recalled " + id + " instead of " + result.getMsgId());
            }
        }
        session.awaitArrivals(40);
        session.awaitQuiet();
    }

    private static void setTime(Message message, String setter, long value) throws Exception {
        Message.class.getMethod(setter, long.class).invoke(message, value);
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

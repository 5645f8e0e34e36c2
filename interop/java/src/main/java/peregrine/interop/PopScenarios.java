package peregrine.interop;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** Push consumers that let the broker choose between POP and PULL. Needs a 5.x client. */
final class PopScenarios {
    private PopScenarios() {
    }

    /**
     * The harness has created the topic and set the mode to POP. Every tenth message fails twice.
     * During the pause the harness sets the mode to PULL.
     */
    static void pop(Session session) throws Exception {
        DefaultMQProducer producer = session.producer();
        send(session, producer, 0, 50);
        DefaultMQPushConsumer a = start(session, "A");
        DefaultMQPushConsumer b = start(session, "B");
        send(session, producer, 50, 100);
        session.awaitDeliveries(120);
        session.pauseForRestart();
        a.shutdown();
        b.shutdown();
        start(session, "pull");
        send(session, producer, 101, 110);
        session.awaitDeliveries(129);
        session.awaitQuiet();
    }

    private static void send(Session session, DefaultMQProducer producer, int from, int to) throws Exception {
        for (int number = from; number < to; number++) {
            Message message = session.message(session.topic("t"), "wanted", number, number % 7 == 0 ? 8192 : 100);
            session.sent(message, producer.send(message), "sync");
            producer.send(session.message(session.topic("t"), "other", number, 10));
        }
    }

    private static DefaultMQPushConsumer start(Session session, String name) throws Exception {
        DefaultMQPushConsumer consumer = session.consumer(name, session.group("g"), session.topic("t"), "wanted");
        consumer.getClass().getMethod("setClientRebalance", boolean.class).invoke(consumer, false);
        Object impl = consumer.getDefaultMQPushConsumerImpl();
        java.lang.reflect.Field delays = impl.getClass().getDeclaredField("popDelayLevel");
        delays.setAccessible(true);
        java.util.Arrays.fill((int[]) delays.get(impl), 1); // seconds until a retry
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            MessageExt message = messages.get(0);
            session.got(name, message);
            boolean fails = message.getFlag() % 10 == 0 && message.getReconsumeTimes() < 2;
            return fails ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return consumer;
    }
}

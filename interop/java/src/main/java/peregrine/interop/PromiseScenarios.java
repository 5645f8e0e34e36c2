package peregrine.interop;

import java.util.Arrays;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;

/** What peregrine promises about an acknowledged message, and Apache RocketMQ does not. */
final class PromiseScenarios {
    private PromiseScenarios() {
    }

    /** Sends one message before the harness freezes the slave, and one afterwards. */
    static void replicated(Session session) throws Exception {
        DefaultMQProducer producer = session.producer();
        Message message = session.message("replicated", "before", 0, 64);
        session.sent(message, producer.send(message), "sync");
        session.pauseForRestart();
        message = session.message("replicated", "after", 1, 64);
        session.sent(message, producer.send(message), "sync");
    }

    /** Sends three messages, and consumes them after the harness has corrupted the second. */
    static void intact(Session session) throws Exception {
        String topic = session.topic("t");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 1);
        for (int i = 0; i < 3; i++) {
            producer.send(new Message(topic, "m" + i, ("pay 10" + i).getBytes("UTF-8")));
        }
        session.pauseForRestart();
        session.consumer("A", session.group("g"), topic, "*").start();
        session.awaitTagged("m2", 1);
        session.awaitQuiet();
    }

    /** Each tag of a message is its delay in milliseconds. */
    static void postponed(Session session) throws Exception {
        String topic = session.topic("t");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 1);
        session.consumer("A", session.group("g"), topic, "*").start();
        Message first = new Message(topic, new byte[1]);
        send(producer, first, 2000, "TIMER_DELAY_SEC", 2);
        session.awaitDeliveries(1);

        Message received = session.arrived.get(0);
        received.setTags("0");
        producer.send(received);
        send(producer, received, 2000, "TIMER_DELAY_SEC", 2);
        send(producer, received, 3000, "TIMER_DELIVER_MS", System.currentTimeMillis() + 3000);
        send(producer, received, 4000, "TIMER_DELAY_SEC", 4);
        Message vendor = new Message(topic, new byte[1]);
        send(producer, vendor, 5000, "__STARTDELIVERTIME", System.currentTimeMillis() + 5000);
        Message batched = new Message(topic, "3000", new byte[1]);
        MessageAccessor.putProperty(batched, "TIMER_DELAY_SEC", "3");
        List<Message> batch = Arrays.asList(batched, new Message(topic, "0", new byte[1]));
        try {
            producer.send(batch);
        } catch (MQClientException e) {
            if (!(e.getCause() instanceof UnsupportedOperationException)) {
                throw e;
            }
            // The client 5.5 itself rejects a delayed message in a batch.
            for (Message message : batch) {
                producer.send(message);
            }
        }
        session.awaitDeliveries(8);
    }

    private static void send(DefaultMQProducer producer, Message message, int delayMs, String property, long value) throws Exception {
        message.setTags(String.valueOf(delayMs));
        MessageAccessor.putProperty(message, property, String.valueOf(value));
        producer.send(message);
    }

    /** Answers "unknown" to 17 checks, and then commits. */
    static void lateCommit(Session session) throws Exception {
        String topic = session.topic("t");
        session.createTopic(session.producer(), topic, 1);
        session.consumer("A", session.group("g"), topic, "*").start();
        AtomicInteger checks = new AtomicInteger();
        TransactionMQProducer producer = new TransactionMQProducer(session.group("late"));
        producer.setNamesrvAddr(session.namesrv);
        producer.setSendMsgTimeout(Session.SEND_TIMEOUT_MS);
        producer.setMqClientApiTimeout(Session.SEND_TIMEOUT_MS);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return LocalTransactionState.UNKNOW;
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return checks.incrementAndGet() > 17 ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.UNKNOW;
            }
        });
        producer.start();
        session.onClose(producer::shutdown);
        producer.sendMessageInTransaction(new Message(topic, "late", new byte[1]), null);
        session.awaitArrivals(1);
        session.awaitQuiet();
    }
}

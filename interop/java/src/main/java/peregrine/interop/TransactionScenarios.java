package peregrine.interop;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.producer.TransactionSendResult;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** Transactions that end as their tag specifies, either immediately or when checked. */
final class TransactionScenarios {
    private TransactionScenarios() {
    }

    /**
     * Commits a third of the transactions, rolls back a third and commits the rest when checked.
     */
    static void transaction(Session session) throws Exception {
        int count = (int) session.number("transactions", 300);
        String topic = session.topic("t");
        session.createTopic(session.producer(), topic, 4);
        DefaultMQPushConsumer consumer = session.consumer("A", session.group("g"), topic, "*");
        consumer.start();
        TransactionMQProducer producer = producer(session);
        begin(session, producer, topic, count, "commit", "rollback", "check");
        session.awaitArrivals(count / 3 * 2);
        session.awaitQuiet();
    }

    /** Leaves transactions open before the broker is killed. */
    static void undecided(Session session) throws Exception {
        String topic = "undecided-" + session.run;
        session.createTopic(session.producer(), topic, 4);
        TransactionMQProducer producer = producer(session);
        begin(session, producer, topic, 100, "check", "refuse");
    }

    /** After the restart, resolves the open transactions when they are checked. */
    static void decided(Session session) throws Exception {
        String topic = "undecided-" + session.run;
        DefaultMQPushConsumer consumer = session.consumer("A", session.group("g"), topic, "*");
        consumer.start();
        // A producer sends heartbeats only to brokers that it has sent a message to.
        begin(session, producer(session), topic, 1, "commit");
        session.awaitArrivals(51);
        Thread.sleep(8_000); // another round of checks would reveal duplicates
        session.awaitQuiet();
    }

    private static TransactionMQProducer producer(Session session) throws Exception {
        TransactionMQProducer producer = new TransactionMQProducer("G-transactions-" + session.run, session.hook());
        producer.setNamesrvAddr(session.namesrv);
        producer.setInstanceName("transactions-" + session.scenario + "-" + session.run);
        producer.setSendMsgTimeout(Session.SEND_TIMEOUT_MS);
        producer.setMqClientApiTimeout(Session.SEND_TIMEOUT_MS);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return "commit".equals(message.getTags()) ? LocalTransactionState.COMMIT_MESSAGE
                    : "rollback".equals(message.getTags()) ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.UNKNOW;
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                session.report.event("checked", "topic", message.getTopic(), "tags", message.getTags(), "id", message.getProperty("UNIQ_KEY"),
                    "sha", Report.sha256(message.getBody()));
                return "refuse".equals(message.getTags()) ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        producer.start();
        session.onClose(producer::shutdown);
        return producer;
    }

    private static void begin(Session session, TransactionMQProducer producer, String topic, int count, String... tags) throws Exception {
        for (int i = 0; i < count; i++) {
            Message message = session.message(topic, tags[i % tags.length], i, 64 + i);
            message.setFlag(0); // Apache drops the flag when it copies a half message
            TransactionSendResult result = producer.sendMessageInTransaction(message, null);
            session.sent(message, result, tags[i % tags.length]);
        }
    }
}

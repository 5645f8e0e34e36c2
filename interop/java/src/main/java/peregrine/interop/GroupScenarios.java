package peregrine.interop;

import java.lang.reflect.Field;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;

import org.apache.rocketmq.client.consumer.AllocateMessageQueueStrategy;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragelyByCircle;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueConsistentHash;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** Group membership, queue allocation and subscriptions. */
final class GroupScenarios {
    private GroupScenarios() {
    }

    /** Runs two members with the circle strategy and two with consistent hashing. */
    static void strategies(Session session) throws Exception {
        DefaultMQProducer producer = session.producer();
        share(session, producer, "circle", 8, new AllocateMessageQueueAveragelyByCircle(), "A", "B");
        // Hashing needs many queues, or a member might get none.
        share(session, producer, "hash", 32, new AllocateMessageQueueConsistentHash(), "C", "D");
        session.awaitQuiet();
    }

    private static void share(Session session, DefaultMQProducer producer, String name, int queues, AllocateMessageQueueStrategy strategy,
        String first, String second) throws Exception {
        String topic = session.topic(name);
        session.createTopic(producer, topic, queues);
        DefaultMQPushConsumer a = session.consumer(first, session.group(name), topic, "*");
        DefaultMQPushConsumer b = session.consumer(second, session.group(name), topic, "*");
        for (DefaultMQPushConsumer consumer : List.of(a, b)) {
            consumer.setAllocateMessageQueueStrategy(strategy);
            consumer.start();
        }
        // Queues move one at a time, so wait for the assignment that the strategy computes.
        List<String> members = new ArrayList<>(List.of(id(a), id(b)));
        Collections.sort(members);
        List<MessageQueue> all = new ArrayList<>(new TreeSet<>(producer.fetchPublishMessageQueues(topic)));
        long ms = session.until(Session.WAIT_MS, () -> {
            for (DefaultMQPushConsumer consumer : List.of(a, b)) {
                TreeSet<Integer> share = new TreeSet<>();
                strategy.allocate(session.group(name), id(consumer), all, members).forEach(queue -> share.add(queue.getQueueId()));
                if (!share.equals(PushScenarios.queues(consumer, topic))) {
                    return false;
                }
            }
            return true;
        });
        PushScenarios.assigned(session, name, ms, topic, a, b);
        int before = session.arrivals();
        PushScenarios.sendMany(session, producer, topic, name, 0, 2 * queues);
        session.awaitArrivals(before + 2 * queues);
    }

    private static String id(DefaultMQPushConsumer consumer) {
        return consumer.getDefaultMQPushConsumerImpl().getmQClientFactory().getClientId();
    }

    /** Heartbeats with a fingerprint instead of subscriptions. Not supported by 4.9.4. */
    static void heartbeats(Session session) throws Exception {
        String topic = session.topic("t");
        String other = session.topic("other");
        String group = session.group("g");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 2);
        session.createTopic(producer, other, 2);
        DefaultMQPushConsumer consumer = session.consumer("A", group, topic, "*");
        consumer.getClass().getMethod("setUseHeartbeatV2", boolean.class).invoke(consumer, true);
        consumer.setHeartbeatBrokerInterval(500);
        consumer.start();
        PushScenarios.sendMany(session, producer, topic, "t", 0, 10);
        session.awaitArrivals(10);
        DefaultMQAdminExt admin = session.admin();
        session.awaitOnline(admin, group);
        MQClientInstance client = consumer.getDefaultMQPushConsumerImpl().getmQClientFactory();
        session.reportQuery("brokers that know fingerprints", () -> ((Set<?>) field(client, "brokerSupportV2HeartbeatSet")).size());
        session.awaitQuiet(); // some heartbeats without subscriptions
        session.reportQuery("subscribed", () -> subscribed(session, admin, group));
        consumer.subscribe(other, "X");
        session.until(Session.WAIT_MS, () -> subscribed(session, admin, group).contains("other"));
        session.reportQuery("subscribed to another", () -> subscribed(session, admin, group));
        consumer.unsubscribe(other);
        session.until(Session.WAIT_MS, () -> !subscribed(session, admin, group).contains("other"));
        session.reportQuery("unsubscribed", () -> subscribed(session, admin, group));
        PushScenarios.sendMany(session, producer, topic, "t", 10, 20);
        session.awaitArrivals(20);
        consumer.shutdown();
        session.awaitQuiet();
        session.reportQuery("unregistered", () -> subscribed(session, admin, group));
    }

    private static Object field(Object owner, String name) throws Exception {
        Field field = owner.getClass().getDeclaredField(name);
        field.setAccessible(true);
        return field.get(owner);
    }

    /** Returns the scenario's names for a group's topics, excluding the retry topic. */
    private static TreeSet<String> subscribed(Session session, DefaultMQAdminExt admin, String group) throws Exception {
        TreeSet<String> names = new TreeSet<>();
        for (String topic : admin.examineConsumerConnectionInfo(group).getSubscriptionTable().keySet()) {
            if (topic.startsWith(session.scenario)) {
                names.add(topic.substring(session.scenario.length() + 1, topic.length() - session.run.length() - 1));
            }
        }
        return names;
    }

    /** CHECK_CLIENT_CONFIG, which the client normally sends only for non-tag expressions. */
    static void configCheck(Session session) throws Exception {
        String topic = session.topic("t");
        DefaultMQProducer producer = session.producer();
        session.createTopic(producer, topic, 2);
        DefaultMQPushConsumer tags = session.consumer("tags", session.group("tags"), topic, "A || B");
        tags.start();
        MQClientInstance client = tags.getDefaultMQPushConsumerImpl().getmQClientFactory();
        var wanted = tags.getDefaultMQPushConsumerImpl().getSubscriptionInner().get(topic);
        session.reportQuery("tags", () -> {
            client.getMQClientAPIImpl().checkClientInBroker(session.broker, session.group("tags"), client.getClientId(), wanted, Session.SEND_TIMEOUT_MS);
            return "accepted";
        });
        for (String expression : new String[] {"a > 1", "a > > 1"}) {
            DefaultMQPushConsumer sql = session.consumer("sql" + expression.length(), session.group("sql"), topic, "*");
            sql.subscribe(topic, MessageSelector.bySql(expression));
            session.reportQuery(expression, () -> {
                sql.start();
                return "accepted";
            });
        }
    }
}

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Semaphore;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/**
 * Steady traffic of the Remoting client and the gRPC SDK, both at their default settings. Each has a producer for every topic, and
 * consumes what both send. The lines "pause" and "resume" on stdin are for the FIFO producers, and "leave" and "join" for the SDK's
 * FIFO consumer. Any other stops all producers. check_steady.go judges the events.
 *
 * <p>Once it is compiled, the program also runs with the Remoting client 4.9, which needs remotingTimers=false.
 * Without an endpoint, only the Remoting client runs.
 *
 * <p>Usage: Steady.java namesrv=LIST [endpoint=LIST] [user=NAME password=TEXT] [remotingTimers=false] [firstNumber=N]
 */
public final class Steady {
    private static final Map<String, String> OPTIONS = new HashMap<>();
    private static final long TIMER_MS = 10_000;
    private static final int MESSAGE_GROUPS = 16;
    /** The tags that the messages of each topic get in turn. They say what is done with the message. */
    private static final Map<String, List<String>> TAGS = Map.of("plain", List.of("send"), "fifo", List.of("send"),
        "transaction", List.of("commit", "rollback", "check"), "timer", List.of("send", "send", "recall"));
    private static final int FIFO_PRODUCERS = 2;
    private static final Semaphore FIFO_SENDS = new Semaphore(FIFO_PRODUCERS, true);
    private static final Map<String, AutoCloseable> CONSUMERS = new HashMap<>();
    private static volatile boolean stopping;

    interface Sender {
        void send(byte[] body, String tag, String messageGroup) throws Exception;
    }

    interface Client {
        Sender producer(String topic) throws Exception;

        void consume(String group, List<String> topics) throws Exception;
    }

    public static void main(String[] arguments) {
        for (String argument : arguments) {
            String[] parts = argument.split("=", 2);
            OPTIONS.put(parts[0], parts[1]);
        }
        try {
            run();
        } catch (Throwable failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    private static void run() throws Exception {
        List<Thread> producers = new ArrayList<>();
        for (String name : OPTIONS.containsKey("endpoint") ? List.of("remoting", "grpc") : List.of("remoting")) {
            Client client = name.equals("grpc") ? new Grpc() : new Remoting();
            client.consume(name, List.of("plain", "transaction", "timer"));
            client.consume(name + "-fifo", List.of("fifo"));
            for (String topic : TAGS.keySet()) {
                if (topic.equals("timer") && "false".equals(OPTIONS.get(name + "Timers"))) {
                    continue;
                }
                Sender sender = client.producer(topic);
                producers.add(new Thread(() -> produce(name + "/" + topic, topic, sender)));
            }
        }
        producers.forEach(Thread::start);
        emit("ready", "", "", "");
        awaitStop();
        stopping = true;
        for (Thread producer : producers) {
            producer.join();
        }
        emit("done", "", "", "");
        Thread.sleep(Long.MAX_VALUE);
    }

    private static void awaitStop() throws Exception {
        for (Scanner lines = new Scanner(System.in); lines.hasNextLine();) {
            String line = lines.nextLine();
            if (line.equals("pause")) {
                FIFO_SENDS.acquireUninterruptibly(FIFO_PRODUCERS);
                emit("paused", "", "", "");
            } else if (line.equals("resume")) {
                FIFO_SENDS.release(FIFO_PRODUCERS);
            } else if (line.equals("leave")) {
                CONSUMERS.remove("grpc-fifo").close();
                emit("left", "", "", "");
            } else if (line.equals("join")) {
                new Grpc().consume("grpc-fifo", List.of("fifo"));
            } else {
                return;
            }
        }
    }

    private static void produce(String producer, String topic, Sender sender) {
        List<String> tags = TAGS.get(topic);
        Semaphore sends = topic.equals("fifo") ? FIFO_SENDS : new Semaphore(1);
        for (int n = Integer.parseInt(OPTIONS.getOrDefault("firstNumber", "0")); !stopping; n++) {
            sends.acquireUninterruptibly();
            String id = producer + "/" + n;
            String tag = tags.get(n % tags.size());
            String group = topic.equals("fifo") ? producer + "/g" + n % MESSAGE_GROUPS : "";
            String error = "";
            long began = System.nanoTime();
            try {
                sender.send(id.getBytes(UTF_8), tag, group);
            } catch (Exception e) {
                error = (e + " " + e.getCause()).replaceAll("[\\\\\"\\p{Cntrl}]", " ");
            }
            long ms = (System.nanoTime() - began) / 1_000_000;
            emit("sent", producer, id, String.format(",\"tags\":\"%s\",\"group\":\"%s\",\"ms\":%d,\"error\":\"%s\"", tag, group, ms, error));
            sends.release();
            LockSupport.parkNanos(100_000_000);
        }
    }

    private static void emit(String kind, String by, String id, String more) {
        System.out.println(String.format("{\"s\":\"steady\",\"e\":\"%s\",\"by\":\"%s\",\"id\":\"%s\",\"at\":%d%s}",
            kind, by, id, System.currentTimeMillis(), more));
    }

    static final class Remoting implements Client, TransactionListener {
        private final RPCHook hook = !OPTIONS.containsKey("user") ? null
            : new AclClientRPCHook(new SessionCredentials(OPTIONS.get("user"), OPTIONS.get("password")));

        /** Loads the client's classes. On a busy machine that can outlast the timeout of a first request. */
        Remoting() throws Exception {
            TransactionMQProducer producer = new TransactionMQProducer("warm-up", hook);
            producer.setNamesrvAddr(OPTIONS.get("namesrv"));
            producer.start();
            try {
                producer.fetchPublishMessageQueues("plain");
            } catch (MQClientException e) {
                producer.fetchPublishMessageQueues("plain");
            }
            producer.shutdown();
        }

        @Override
        public Sender producer(String topic) throws Exception {
            TransactionMQProducer producer = new TransactionMQProducer("producer-" + topic, hook);
            producer.setNamesrvAddr(OPTIONS.get("namesrv"));
            producer.setTransactionListener(this);
            producer.start();
            return (body, tag, group) -> {
                SendResult result = send(producer, new Message(topic, tag, body), group);
                if (result.getSendStatus() != SendStatus.SEND_OK) {
                    throw new IllegalStateException(result.toString());
                }
                if (tag.equals("recall")) {
                    producer.recallMessage(topic, result.getRecallHandle());
                }
            };
        }

        private static SendResult send(TransactionMQProducer producer, Message m, String group) throws Exception {
            switch (m.getTopic()) {
                case "fifo":
                    // The client never repeats a send with a selector, so it hides no failure here.
                    MessageAccessor.putProperty(m, MessageConst.PROPERTY_SHARDING_KEY, group);
                    return producer.send(m, (queues, message, key) -> queues.get(Math.floorMod(key.hashCode(), queues.size())), group);
                case "transaction":
                    return producer.sendMessageInTransaction(m, null);
                case "timer":
                    m.setDeliverTimeMs(System.currentTimeMillis() + TIMER_MS);
                    return producer.send(m);
                default:
                    return producer.send(m);
            }
        }

        @Override
        public LocalTransactionState executeLocalTransaction(Message m, Object argument) {
            return m.getTags().equals("check") ? LocalTransactionState.UNKNOW : decide(m);
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt m) {
            return decide(m);
        }

        private static LocalTransactionState decide(Message m) {
            return m.getTags().equals("rollback") ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.COMMIT_MESSAGE;
        }

        @Override
        public void consume(String group, List<String> topics) throws Exception {
            DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, hook, new AllocateMessageQueueAveragely());
            consumer.setNamesrvAddr(OPTIONS.get("namesrv"));
            for (String topic : topics) {
                consumer.subscribe(topic, "*");
            }
            if (topics.contains("fifo")) {
                consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                    messages.forEach(Remoting::got);
                    return ConsumeOrderlyStatus.SUCCESS;
                });
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    messages.forEach(Remoting::got);
                    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                });
            }
            consumer.start();
        }

        private static void got(MessageExt m) {
            emit("got", "remoting", new String(m.getBody(), UTF_8), ",\"name\":\"" + m.getBrokerName() + "\"");
        }
    }

    static final class Grpc implements Client {
        private final ClientServiceProvider provider = ClientServiceProvider.loadService();
        private final ClientConfiguration configuration;

        Grpc() {
            var builder = ClientConfiguration.newBuilder().setEndpoints(OPTIONS.get("endpoint"));
            if (OPTIONS.containsKey("user")) {
                builder.setCredentialProvider(new StaticSessionCredentialsProvider(OPTIONS.get("user"), OPTIONS.get("password")));
            }
            configuration = builder.build();
        }

        @Override
        public Sender producer(String topic) throws Exception {
            var producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic)
                .setTransactionChecker(m -> m.getTag().get().equals("rollback") ? TransactionResolution.ROLLBACK : TransactionResolution.COMMIT)
                .build();
            return (body, tag, group) -> {
                var m = provider.newMessageBuilder().setTopic(topic).setTag(tag).setBody(body);
                if (topic.equals("fifo")) {
                    m.setMessageGroup(group);
                } else if (topic.equals("timer")) {
                    m.setDeliveryTimestamp(System.currentTimeMillis() + TIMER_MS);
                }
                var transaction = topic.equals("transaction") ? producer.beginTransaction() : null;
                var receipt = transaction == null ? producer.send(m.build()) : producer.send(m.build(), transaction);
                if (tag.equals("commit")) {
                    transaction.commit();
                } else if (tag.equals("rollback")) {
                    transaction.rollback();
                } else if (tag.equals("recall")) {
                    producer.recallMessage(topic, receipt.getRecallHandle());
                }
            };
        }

        @Override
        public void consume(String group, List<String> topics) throws Exception {
            Map<String, FilterExpression> subscriptions = new HashMap<>();
            topics.forEach(topic -> subscriptions.put(topic, FilterExpression.SUB_ALL));
            var consumer = provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
                .setSubscriptionExpressions(subscriptions).setMessageListener(m -> {
                    emit("got", "grpc", UTF_8.decode(m.getBody()).toString(), "");
                    return ConsumeResult.SUCCESS;
                }).build();
            CONSUMERS.put(group, consumer);
        }
    }
}

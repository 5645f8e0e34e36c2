import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Producers and consumers that exceed their quotas. The arguments are the name server, the gRPC
 * endpoint, the password, and the kinds of consumer, which run in parallel. Each kind has a user
 * and a topic of its name, and two groups. A failed check ends the process with status 1.
 */
public final class Quotas {
    // The test sets these rates.
    private static final int PRODUCED_PER_SECOND = 100;
    private static final int CONSUMED_PER_SECOND = 100;
    private static final int STEADY = 600;
    private static final int BURST = 400;
    private static final int TIMEOUT_MS = 60_000;
    private static final ClientServiceProvider SDK = ClientServiceProvider.loadService();

    private interface Sender {
        CompletableFuture<?> send(String body) throws Exception;
    }

    private final String kind;
    private final String nameServer;
    private final AclClientRPCHook hook;
    private final ClientConfiguration configuration;
    private final Set<String> stored = ConcurrentHashMap.newKeySet();

    private Quotas(String kind, String nameServer, String endpoint, String password) {
        this.kind = kind;
        this.nameServer = nameServer;
        hook = new AclClientRPCHook(new SessionCredentials(kind, password));
        configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).setRequestTimeout(Duration.ofMillis(TIMEOUT_MS))
            .setCredentialProvider(new StaticSessionCredentialsProvider(kind, password)).build();
    }

    public static void main(String[] arguments) throws Exception {
        List<String> kinds = List.of(arguments).subList(3, arguments.length);
        CountDownLatch done = new CountDownLatch(kinds.size());
        for (String kind : kinds) {
            Quotas run = new Quotas(kind, arguments[0], arguments[1], arguments[2]);
            run.inBackground(() -> {
                run.produce(kind.startsWith("sdk") ? run.sdkSender() : run.remotingSender());
                run.consume();
                done.countDown();
                return null;
            });
        }
        done.await();
        Runtime.getRuntime().halt(0);
    }

    /** A producer that waits for its responses is only slowed. One that does not may be rejected. */
    private void produce(Sender sender) throws Exception {
        long began = System.nanoTime();
        CompletableFuture<?>[] window = new CompletableFuture<?>[20];
        for (int i = 0; i < STEADY; i++) {
            window[i % window.length] = sender.send("steady" + i);
            stored.add("steady" + i);
            if ((i + 1) % window.length == 0) {
                CompletableFuture.allOf(window).get();
            }
        }
        checkRate("sent", STEADY, PRODUCED_PER_SECOND, began);

        CountDownLatch answered = new CountDownLatch(BURST);
        for (int i = 0; i < BURST; i++) {
            String body = "burst" + i;
            sender.send(body).whenComplete((result, failure) -> {
                if (failure == null) {
                    stored.add(body);
                } else {
                    check((failure + " " + failure.getCause()).contains("[QUOTA]"), "a send has failed with " + failure);
                }
                answered.countDown();
            });
        }
        answered.await();
        checkRate("sent, with the burst,", stored.size(), PRODUCED_PER_SECOND, began);
    }

    /** Two groups share the quota of the topic. */
    private void consume() throws Exception {
        long began = System.nanoTime();
        Set<String> a = startConsumer(kind + "-a");
        Set<String> b = startConsumer(kind + "-b");
        while (a.size() + b.size() < 2 * stored.size()) {
            check(System.nanoTime() - began < 180e9, "of " + stored.size() + " messages, the groups have " + a.size() + " and " + b.size());
            Thread.sleep(100);
        }
        checkRate("consumed", 2 * stored.size(), CONSUMED_PER_SECOND, began);
    }

    /** A slow machine only lowers a rate. The slack is for the saved quota and the last requests. */
    private void checkRate(String verb, int count, int perSecond, long began) {
        double seconds = (System.nanoTime() - began) / 1e9;
        System.out.printf("%s: %s %d messages in %.1f s%n", kind, verb, count, seconds);
        check(count <= (seconds + 3) * perSecond, "that exceeds the quota");
    }

    private Sender remotingSender() throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer(kind, hook);
        producer.setNamesrvAddr(nameServer);
        producer.setMqClientApiTimeout(TIMEOUT_MS);
        producer.setSendMsgTimeout(TIMEOUT_MS);
        producer.start();
        return body -> {
            CompletableFuture<SendResult> future = new CompletableFuture<>();
            producer.send(new Message(kind, body.getBytes(UTF_8)), new SendCallback() {
                public void onSuccess(SendResult result) {
                    future.complete(result);
                }

                public void onException(Throwable failure) {
                    future.completeExceptionally(failure);
                }
            });
            return future;
        };
    }

    private Sender sdkSender() throws Exception {
        var producer = SDK.newProducerBuilder().setClientConfiguration(configuration).setTopics(kind).build();
        return body -> producer.sendAsync(SDK.newMessageBuilder().setTopic(kind).setBody(body.getBytes(UTF_8)).build());
    }

    /** Returns the set to which the consumer adds what it gets. */
    private Set<String> startConsumer(String group) {
        Set<String> got = ConcurrentHashMap.newKeySet();
        inBackground(() -> {
            switch (kind) {
                case "pull", "pop" -> push(group, got);
                case "lite" -> lite(group, got);
                case "sdkPush" -> sdkPush(group, got);
                case "sdkSimple" -> sdkSimple(group, got);
                default -> check(false, "unknown kind");
            }
            return null;
        });
        return got;
    }

    private void push(String group, Set<String> got) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, hook);
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(TIMEOUT_MS);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setClientRebalance(kind.equals("pull"));
        consumer.setHeartbeatBrokerInterval(2000); // the client can drop the one after its first rebalance
        consumer.subscribe(kind, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(m -> note(got, new String(m.getBody(), UTF_8), m.getReconsumeTimes()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
    }

    private void lite(String group, Set<String> got) throws Exception {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(group, hook);
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(TIMEOUT_MS);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(kind, "*");
        consumer.start();
        while (true) {
            for (MessageExt m : consumer.poll()) {
                note(got, new String(m.getBody(), UTF_8), m.getReconsumeTimes());
            }
        }
    }

    private void sdkPush(String group, Set<String> got) throws Exception {
        SDK.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(kind, FilterExpression.SUB_ALL)).setMessageListener(m -> {
                note(got, UTF_8.decode(m.getBody()).toString(), m.getDeliveryAttempt() - 1);
                return ConsumeResult.SUCCESS;
            }).build();
    }

    private void sdkSimple(String group, Set<String> got) throws Exception {
        var consumer = SDK.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
            .setAwaitDuration(Duration.ofSeconds(5)).setSubscriptionExpressions(Map.of(kind, FilterExpression.SUB_ALL)).build();
        while (true) {
            for (var m : consumer.receive(16, Duration.ofMinutes(1))) {
                consumer.ack(m);
                note(got, UTF_8.decode(m.getBody()).toString(), m.getDeliveryAttempt() - 1);
            }
        }
    }

    private void note(Set<String> got, String body, int retries) {
        check(stored.contains(body), body + " is delivered, although it was rejected");
        check(retries == 0, body + " has used a retry");
        check(got.add(body), body + " is delivered twice");
    }

    private void inBackground(Callable<?> task) {
        new Thread(() -> {
            try {
                task.call();
            } catch (Throwable failure) {
                failure.printStackTrace();
                check(false, failure.toString());
            }
        }).start();
    }

    private void check(boolean holds, String problem) {
        if (!holds) {
            System.out.println(kind + ": " + problem);
            Runtime.getRuntime().halt(1);
        }
    }
}

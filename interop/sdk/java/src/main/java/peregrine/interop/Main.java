package peregrine.interop;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import java.math.BigInteger;
import java.nio.ByteBuffer;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientConfigurationBuilder;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.SendReceipt;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** One scenario of the RocketMQ 5 SDK for Java. Its topic and group have its name. See interop/README.md. */
public final class Main {
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    private static final Map<String, String> OPTIONS = new HashMap<>();

    private final String name;
    private final ClientConfiguration configuration;
    private final AtomicInteger checks = new AtomicInteger();
    private Producer producer;

    private Main(String name) {
        this.name = name;
        ClientConfigurationBuilder builder = ClientConfiguration.newBuilder().setEndpoints(OPTIONS.get("endpoint"));
        if (Long.getLong("timeoutSeconds") != null) {
            builder.setRequestTimeout(Duration.ofSeconds(Long.getLong("timeoutSeconds")));
        }
        if ("off".equals(OPTIONS.get("tls"))) {
            builder.enableSsl(false);
        }
        if (OPTIONS.containsKey("user")) {
            builder.setCredentialProvider(new StaticSessionCredentialsProvider(OPTIONS.get("user"), OPTIONS.get("password")));
        }
        configuration = builder.build();
    }

    /** Arguments are options as name=value, and scenarios, which run in parallel. */
    public static void main(String[] arguments) throws InterruptedException {
        List<Thread> threads = new ArrayList<>();
        for (String argument : arguments) {
            String[] parts = argument.split("=", 2);
            if (parts.length == 2) {
                OPTIONS.put(parts[0], parts[1]);
            } else {
                threads.add(new Thread(() -> new Main(argument).run()));
            }
        }
        threads.forEach(Thread::start);
        for (Thread thread : threads) {
            thread.join();
        }
        Runtime.getRuntime().halt(0);
    }

    private void run() {
        try (Producer started = PROVIDER.newProducerBuilder().setClientConfiguration(configuration).setTopics(name)
            .setTransactionChecker(this::check).build()) {
            producer = started;
            Main.class.getDeclaredMethod(name).invoke(this);
            emit("done");
        } catch (Exception e) {
            StringBuilder causes = new StringBuilder();
            for (Throwable cause = e; cause != null; cause = cause.getCause()) {
                causes.append(cause).append(' ');
            }
            emit("failed", "error", causes);
        }
    }

    private void simple() throws Exception {
        try (SimpleConsumer consumer = simpleConsumer(name, FilterExpression.SUB_ALL)) {
            for (int i = 0; i < 10; i++) {
                send(message(i));
            }
            receive(consumer, 10 + Integer.parseInt(OPTIONS.get("before")));
            emit("ready");
            receive(consumer, 1);
            // The SDK never returns from close if it is about to reopen its Telemetry stream.
            emit("done");
            Runtime.getRuntime().halt(0);
        }
    }

    /** Sends until the harness ends the process. */
    private void steady() throws Exception {
        for (;; Thread.sleep(50)) {
            try {
                producer.send(message(0).build());
                emit("sent", "at", System.currentTimeMillis());
            } catch (ClientException | RuntimeException e) {
                emit("retry", "error", e.toString());
            }
        }
    }

    private void push() throws Exception {
        for (int i = 0; i < 10; i++) {
            send(message(i));
        }
        consume(10, m -> true);
    }

    /** Message 4 fails once. */
    private void fifo() throws Exception {
        for (int i = 0; i < 30; i++) {
            send(message(i).setMessageGroup("g" + i % 3));
        }
        consume(31, m -> number(m) != 4 || m.getDeliveryAttempt() > 1);
    }

    /** Every attempt fails, until the message is a dead letter. The group allows two. */
    private void retry() throws Exception {
        send(message(0));
        consume(2, m -> false);
    }

    private void fifoRetry() throws Exception {
        send(message(0).setMessageGroup("g"));
        send(message(1).setMessageGroup("g"));
        consume(3, m -> number(m) == 1);
    }

    /** Message 1 is recalled. */
    private void delay() throws Exception {
        try (SimpleConsumer consumer = simpleConsumer(name, FilterExpression.SUB_ALL)) {
            send(message(0).setDeliveryTimestamp(System.currentTimeMillis() + 500));
            receive(consumer, 1);
            long due = System.currentTimeMillis() + 10_000;
            producer.recallMessage(name, send(message(1).setDeliveryTimestamp(due)).getRecallHandle());
            send(message(2).setDeliveryTimestamp(due + 200));
            receive(consumer, 1);
        }
    }

    /** Message 0 is committed, 1 is rolled back, and 2 is left to the check. */
    private void transaction() throws Exception {
        try (SimpleConsumer consumer = simpleConsumer(name, FilterExpression.SUB_ALL)) {
            for (int i = 0; i < 3; i++) {
                Transaction transaction = producer.beginTransaction();
                Message m = message(i).build();
                sent(m, producer.send(m, transaction));
                if (i == 0) {
                    transaction.commit();
                } else if (i == 1) {
                    transaction.rollback();
                }
            }
            receive(consumer, 2);
        }
    }

    private TransactionResolution check(MessageView m) {
        int unknown = Integer.parseInt(OPTIONS.getOrDefault("unknownChecks", "0"));
        return number(m) == 2 && checks.incrementAndGet() > unknown ? TransactionResolution.COMMIT : TransactionResolution.UNKNOWN;
    }

    private void priority() throws Exception {
        for (int i = 0; i < 4; i++) {
            send(message(i).setPriority(i));
        }
        try (SimpleConsumer consumer = simpleConsumer(name, FilterExpression.SUB_ALL)) {
            receive(consumer, 4);
        }
    }

    private void sql() throws Exception {
        for (int i = 0; i < 10; i++) {
            send(message(i));
        }
        try (SimpleConsumer consumer = simpleConsumer(name, new FilterExpression("n > 6 AND TAGS = 'A'", FilterExpressionType.SQL92))) {
            receive(consumer, 3);
        }
    }

    private MessageBuilder message(int n) {
        return PROVIDER.newMessageBuilder().setTopic(name).setTag("A").setKeys("k" + n).addProperty("n", "" + n)
            .setBody(("grün " + n).getBytes(UTF_8));
    }

    private static int number(MessageView m) {
        return Integer.parseInt(m.getProperties().get("n"));
    }

    private SendReceipt send(MessageBuilder builder) throws ClientException {
        Message m = builder.build();
        return sent(m, producer.send(m));
    }

    private SendReceipt sent(Message m, SendReceipt receipt) {
        emit("sent", "id", receipt.getMessageId().toString(), "sha", sha(m.getBody()), "tags", m.getTag().orElse(""),
            "keys", String.join(" ", m.getKeys()), "props", m.getProperties(), "t", m.getDeliveryTimestamp().orElse(0L));
        return receipt;
    }

    private void got(MessageView m) {
        Map<String, String> properties = new HashMap<>(m.getProperties());
        properties.keySet().retainAll(Set.of("n"));
        emit("got", "id", m.getMessageId().toString(), "sha", sha(m.getBody()), "tags", m.getTag().orElse(""),
            "keys", String.join(" ", m.getKeys()), "props", properties, "again", m.getDeliveryAttempt() - 1,
            "at", System.currentTimeMillis());
    }

    private SimpleConsumer simpleConsumer(String topic, FilterExpression filter) throws ClientException {
        return PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(name)
            .setAwaitDuration(Duration.ofSeconds(5)).setSubscriptionExpressions(Map.of(topic, filter)).build();
    }

    private void receive(SimpleConsumer consumer, int count) throws Exception {
        while (count > 0) {
            List<MessageView> messages = List.of();
            try {
                messages = consumer.receive(16, Duration.ofMinutes(10));
            } catch (ClientException | RuntimeException e) { // the broker is restarting
                emit("retry", "error", e.toString());
                Thread.sleep(100);
            }
            for (MessageView m : messages) {
                consumer.changeInvisibleDuration(m, Duration.ofMinutes(20));
                consumer.ack(m);
                got(m);
                count--;
            }
        }
    }

    /** Runs a push consumer until it has seen count deliveries. */
    private void consume(int count, Predicate<MessageView> succeeds) throws Exception {
        CountDownLatch deliveries = new CountDownLatch(count);
        try (PushConsumer consumer = PROVIDER.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(name)
            .setSubscriptionExpressions(Map.of(name, FilterExpression.SUB_ALL)).setMessageListener(m -> {
                got(m);
                deliveries.countDown();
                return succeeds.test(m) ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
            }).build()) {
            deliveries.await();
            if (name.toLowerCase().endsWith("retry")) {
                receiveDeadLetter();
            }
        }
    }

    private void receiveDeadLetter() throws Exception {
        while (true) {
            try (SimpleConsumer consumer = simpleConsumer("%DLQ%" + name, FilterExpression.SUB_ALL)) {
                receive(consumer, 1);
                return;
            } catch (IllegalStateException e) { // the topic does not exist yet
                Thread.sleep(200);
            }
        }
    }

    private static String sha(ByteBuffer body) {
        try {
            MessageDigest digest = MessageDigest.getInstance("SHA-256");
            digest.update(body);
            return String.format("%064x", new BigInteger(1, digest.digest()));
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException(e);
        }
    }

    private void emit(String kind, Object... pairs) {
        Map<Object, Object> event = new HashMap<>(Map.of("s", name, "e", kind));
        for (int i = 0; i < pairs.length; i += 2) {
            event.put(pairs[i], pairs[i + 1]);
        }
        System.out.println(json(event));
    }

    private static String json(Object value) {
        if (value instanceof Map) {
            return ((Map<?, ?>) value).entrySet().stream().map(e -> json(e.getKey()) + ":" + json(e.getValue()))
                .collect(joining(",", "{", "}"));
        }
        return value instanceof Number ? value.toString() : '"' + value.toString().replaceAll("[\\\\\"\\p{Cntrl}]", " ") + '"';
    }
}

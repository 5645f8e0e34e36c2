import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * An ordinary application on the official clients, with their defaults: threads with blocking sends
 * at a fixed rate, and one push consumer. One JVM serves all brokers and rounds of a row, so each
 * broker meets the same compiled client code.
 *
 * <p>The arguments are the protocol (pull, pop, grpc, or transaction for pull with transactional
 * sends), the name of the topic and the group, and the messages per second.
 * Each line of the input is "ADDRESS MILLISECONDS" and starts a run against
 * that name server or gRPC endpoint. Its result is one line of JSON.
 */
public class Application {
    static final int THREADS = 16;
    static final int BODY_BYTES = 1024;
    static final String TAG = "created";
    static final long DRAIN_NANOS = 20_000_000_000L;

    interface Sender {
        void send(String key, byte[] body) throws Exception;
    }

    static volatile Run current;

    public static void main(String[] arguments) {
        try {
            serve(arguments[0], arguments[1], Integer.parseInt(arguments[2]));
        } catch (Throwable e) {
            e.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        Runtime.getRuntime().halt(0);
    }

    static void serve(String protocol, String name, int rate) throws Exception {
        Map<String, Sender> senders = new HashMap<>();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            String address = words[0];
            if (!senders.containsKey(address)) {
                senders.put(address, protocol.equals("grpc") ? openGrpc(address, name) : openRemoting(address, name, protocol));
                awaitDelivery(senders.get(address), rate);
            }
            current = new Run(rate, Long.parseLong(words[1]));
            System.out.println(current.perform(senders.get(address)));
        }
    }

    /**
     * A consumer that is still sending its first heartbeats can skip the heartbeat that follows its
     * rebalance. Apache then rejects its pulls until the next heartbeat, 30 s later.
     */
    static void awaitDelivery(Sender sender, int rate) throws InterruptedException {
        do {
            current = new Run(rate, 100);
            current.perform(sender);
        } while (current.received.get() == 0);
    }

    static Sender openRemoting(String nameServer, String name, String protocol) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(name);
        consumer.setNamesrvAddr(nameServer);
        consumer.setClientRebalance(!protocol.equals("pop"));
        consumer.subscribe(name, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(m -> current.delivered(ByteBuffer.wrap(m.getBody())));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        boolean isTransactional = protocol.equals("transaction");
        DefaultMQProducer producer = isTransactional ? committingProducer(name + "-producer") : new DefaultMQProducer(name + "-producer");
        producer.setNamesrvAddr(nameServer);
        producer.start();
        return (key, body) -> {
            Message message = new Message(name, TAG, key, body);
            SendStatus status = (isTransactional ? producer.sendMessageInTransaction(message, null) : producer.send(message)).getSendStatus();
            if (status != SendStatus.SEND_OK) {
                throw new IllegalStateException(status.toString());
            }
        };
    }

    static DefaultMQProducer committingProducer(String group) {
        TransactionMQProducer producer = new TransactionMQProducer(group);
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        return producer;
    }

    /** The SDK uses TLS unless it is told not to. */
    static Sender openGrpc(String endpoint, String name) throws Exception {
        ClientServiceProvider provider = ClientServiceProvider.loadService();
        ClientConfiguration configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).build();
        Producer producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(name).build();
        provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(name)
            .setSubscriptionExpressions(Map.of(name, FilterExpression.SUB_ALL)).setMessageListener(m -> {
                current.delivered(m.getBody());
                return ConsumeResult.SUCCESS;
            }).build();
        return (key, body) -> producer.send(provider.newMessageBuilder().setTopic(name).setTag(TAG).setKeys(key).setBody(body).build());
    }

    /** A body starts with the id of its run and its number in it. */
    static class Run {
        final long id = ThreadLocalRandom.current().nextLong();
        final int rate;
        final long nanos;
        /** By number; 0 until the message arrives. Measured from when the send was due, so that a stall cannot hide. */
        final AtomicLongArray latencies;
        final AtomicInteger sent = new AtomicInteger();
        final AtomicInteger failed = new AtomicInteger();
        final AtomicInteger received = new AtomicInteger();
        final AtomicInteger duplicates = new AtomicInteger();
        volatile long start;

        Run(int rate, long millis) {
            this.rate = rate;
            nanos = millis * 1_000_000;
            latencies = new AtomicLongArray((int) (rate * millis / 1000));
        }

        long due(int number) {
            return start + number * 1_000_000_000L / rate;
        }

        String perform(Sender sender) throws InterruptedException {
            List<Thread> threads = new ArrayList<>();
            start = System.nanoTime() + 20_000_000; // time for the threads to start
            for (int i = 0; i < THREADS; i++) {
                int first = i;
                threads.add(new Thread(() -> produce(sender, first)));
            }
            threads.forEach(Thread::start);
            for (Thread thread : threads) {
                thread.join();
            }
            long end = System.nanoTime();
            while (received.get() < sent.get() && System.nanoTime() - end < DRAIN_NANOS) {
                Thread.sleep(5);
            }
            return result(end - start);
        }

        /** A thread that has fallen behind gives up after twice the run's time. */
        void produce(Sender sender, int first) {
            for (int number = first; number < latencies.length() && System.nanoTime() - start < 2 * nanos; number += THREADS) {
                byte[] body = new byte[BODY_BYTES];
                ThreadLocalRandom.current().nextBytes(body);
                ByteBuffer.wrap(body).putLong(id).putInt(number);
                while (due(number) - System.nanoTime() > 0) {
                    LockSupport.parkNanos(due(number) - System.nanoTime());
                }
                try {
                    sender.send(Long.toHexString(id) + "-" + number, body);
                    sent.incrementAndGet();
                } catch (Exception e) {
                    if (failed.getAndIncrement() == 0) {
                        e.printStackTrace();
                    }
                }
            }
        }

        void delivered(ByteBuffer body) {
            if (body.remaining() != BODY_BYTES || body.getLong() != id) {
                return;
            }
            int number = body.getInt();
            boolean isFirst = latencies.compareAndSet(number, 0, Math.max(System.nanoTime() - due(number), 1));
            (isFirst ? received : duplicates).incrementAndGet();
        }

        String result(long sendingNanos) {
            long[] all = new long[latencies.length()];
            Arrays.setAll(all, latencies::get);
            long[] sorted = Arrays.stream(all).filter(latency -> latency > 0).sorted().toArray();
            long p50 = sorted.length == 0 ? 0 : sorted[sorted.length / 2];
            long p99 = sorted.length == 0 ? 0 : sorted[sorted.length * 99 / 100];
            return "{\"sent\":" + sent + ",\"failed\":" + failed + ",\"received\":" + received + ",\"duplicates\":" + duplicates
                + ",\"sending\":" + sendingNanos + ",\"p50\":" + p50 + ",\"p99\":" + p99 + "}";
        }
    }
}

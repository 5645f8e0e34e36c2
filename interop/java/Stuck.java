import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Callable;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.MessageListener;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;

/**
 * Consumers whose listener does what the body of a message says: hang, fail or slow. Any other body succeeds. A group consumes the
 * topic of its own name. The kinds push, orderly, pop and poll use the Remoting client, and sdk and lite the gRPC SDK. A lite consumer
 * subscribes to the lite topic FILTER.
 *
 * <p>Usage: Stuck.java namesrv=LIST endpoint=LIST consumers=KIND:GROUP:FILTER,...
 */
public final class Stuck {
    private static final Map<String, String> OPTIONS = new HashMap<>();
    private static final ClientServiceProvider SDK = ClientServiceProvider.loadService();
    private static final int THREADS = 4;
    private static final int TIMEOUT_MS = 20_000; // for a busy machine
    private static final long SLOW_MS = 1000;

    public static void main(String[] arguments) {
        for (String argument : arguments) {
            String[] parts = argument.split("=", 2);
            OPTIONS.put(parts[0], parts[parts.length - 1]);
        }
        try {
            int number = 0;
            for (String consumer : OPTIONS.get("consumers").split(",")) {
                String[] parts = consumer.split(":");
                start(parts[0], parts[1], parts[2], parts[1] + number++);
            }
            System.out.println("{\"s\":\"stuck\",\"e\":\"ready\"}");
            Thread.sleep(Long.MAX_VALUE);
        } catch (Throwable failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    private static void start(String kind, String group, String filter, String instance) throws Exception {
        switch (kind) {
            case "sdk":
            case "lite":
                startGrpc(kind, group, filter);
                break;
            case "poll":
                startPolling(group, filter, instance);
                break;
            default:
                startPush(kind, group, filter, instance);
        }
    }

    private static void startGrpc(String kind, String group, String filter) throws Exception {
        var configuration = ClientConfiguration.newBuilder().setEndpoints(OPTIONS.get("endpoint"))
            .setRequestTimeout(Duration.ofMillis(TIMEOUT_MS)).build();
        MessageListener listener = m -> work(UTF_8.decode(m.getBody()).toString()) ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
        if (kind.equals("lite")) {
            build(() -> SDK.newLitePushConsumerBuilder().setClientConfiguration(configuration).bindTopic(group).setConsumerGroup(group)
                .setMessageListener(listener).build()).subscribeLite(filter);
            return;
        }
        build(() -> SDK.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(group, new FilterExpression(filter))).setConsumptionThreadCount(THREADS)
            .setMessageListener(listener).build());
    }

    private static <T> T build(Callable<T> builder) throws Exception {
        try {
            return builder.call();
        } catch (IllegalStateException e) {
            return builder.call(); // on a busy machine, loading the classes outlasts the timeout of the first call
        }
    }

    private static void startPush(String kind, String group, String filter, String instance) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group);
        consumer.setNamesrvAddr(OPTIONS.get("namesrv"));
        consumer.setInstanceName(instance);
        consumer.setMqClientApiTimeout(TIMEOUT_MS);
        consumer.setConsumeThreadMin(THREADS);
        consumer.setClientRebalance(!kind.equals("pop"));
        consumer.subscribe(group, filter);
        if (kind.equals("orderly")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> work(new String(messages.get(0).getBody(), UTF_8))
                ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> work(new String(messages.get(0).getBody(), UTF_8))
                ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        }
        consumer.start();
    }

    private static void startPolling(String group, String filter, String instance) throws Exception {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(group);
        consumer.setNamesrvAddr(OPTIONS.get("namesrv"));
        consumer.setInstanceName(instance);
        consumer.setMqClientApiTimeout(TIMEOUT_MS);
        consumer.setAutoCommitIntervalMillis(1000);
        consumer.subscribe(group, filter);
        consumer.start();
        new Thread(() -> {
            while (true) {
                consumer.poll(500).forEach(m -> work(new String(m.getBody(), UTF_8)));
            }
        }).start();
    }

    private static boolean work(String body) {
        try {
            Thread.sleep(body.equals("hang") ? Long.MAX_VALUE : body.equals("slow") ? SLOW_MS : 0);
        } catch (InterruptedException e) {
            throw new IllegalStateException(e);
        }
        return !body.equals("fail");
    }
}

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;

/**
 * Two push consumers for each of the topics plain and fifo, whose groups have the same names. They use the gRPC SDK if there is an
 * endpoint, and otherwise the Remoting client. check_cuts.go judges the events.
 *
 * <p>Usage: Cuts.java namesrv=LIST [endpoint=LIST]
 */
public final class Cuts {
    private static final Map<String, String> OPTIONS = new HashMap<>();
    private static final long ORDERLY_WORK_MS = 100;

    public static void main(String[] arguments) {
        for (String argument : arguments) {
            String[] parts = argument.split("=", 2);
            OPTIONS.put(parts[0], parts[parts.length - 1]);
        }
        try {
            for (String topic : List.of("plain", "fifo")) {
                for (String member : List.of("A", "B")) {
                    if (OPTIONS.containsKey("endpoint")) {
                        startGrpc(topic, member);
                    } else {
                        startRemoting(topic, member);
                    }
                }
            }
            System.out.println("{\"s\":\"cuts\",\"e\":\"ready\"}");
            Thread.sleep(Long.MAX_VALUE);
        } catch (Throwable failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    private static void startGrpc(String topic, String member) throws Exception {
        var configuration = ClientConfiguration.newBuilder().setEndpoints(OPTIONS.get("endpoint")).build();
        var builder = ClientServiceProvider.loadService().newPushConsumerBuilder().setClientConfiguration(configuration)
            .setConsumerGroup(topic).setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setMessageListener(m -> {
                work(member, UTF_8.decode(m.getBody()).toString());
                return ConsumeResult.SUCCESS;
            });
        try {
            builder.build();
        } catch (IllegalStateException e) {
            builder.build(); // on a busy machine, loading the classes outlasts the timeout of the first call
        }
    }

    private static void startRemoting(String topic, String member) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(topic);
        consumer.setNamesrvAddr(OPTIONS.get("namesrv"));
        consumer.setInstanceName(topic + member);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        if (topic.equals("fifo")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                messages.forEach(m -> work(member, new String(m.getBody(), UTF_8)));
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                messages.forEach(m -> work(member, new String(m.getBody(), UTF_8)));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
    }

    private static void work(String member, String id) {
        long from = System.currentTimeMillis();
        try {
            Thread.sleep(id.startsWith("fifo") ? ORDERLY_WORK_MS : 0);
        } catch (InterruptedException e) {
            throw new IllegalStateException(e);
        }
        System.out.println(String.format("{\"s\":\"cuts\",\"e\":\"finished\",\"by\":\"%s\",\"id\":\"%s\",\"from\":%d,\"at\":%d}",
            member, id, from, System.currentTimeMillis()));
    }
}

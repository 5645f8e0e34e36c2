import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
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
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Push consumers of the topic "orders", one for each group. Each line of the standard input is a command with a group, and is answered
 * as in Lite.java. The commands grpc, remoting and orderly start a consumer, stop ends it, and fail and fix set what its listener returns.
 * Each delivery prints "got GROUP KIND TOPIC BODY".
 *
 * <p>Usage: Retries.java NAMESRV ENDPOINT
 */
public final class Retries {
    private static final Map<String, AutoCloseable> CONSUMERS = new HashMap<>();
    private static final Set<String> FAILING = ConcurrentHashMap.newKeySet();

    public static void main(String[] arguments) throws Exception {
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            try {
                run(words[0], words[1], arguments[0], arguments[1]);
                System.out.println("ok " + line);
            } catch (Exception e) {
                System.out.println("failed " + e + " " + e.getCause());
            }
        }
        Runtime.getRuntime().halt(0);
    }

    private static void run(String command, String group, String nameServer, String endpoint) throws Exception {
        switch (command) {
            case "fail":
                FAILING.add(group);
                break;
            case "fix":
                FAILING.remove(group);
                break;
            case "stop":
                CONSUMERS.remove(group).close();
                break;
            case "grpc":
                CONSUMERS.put(group, startGrpc(group, endpoint));
                break;
            default:
                CONSUMERS.put(group, startRemoting(group, command, nameServer));
        }
    }

    private static AutoCloseable startGrpc(String group, String endpoint) throws Exception {
        return ClientServiceProvider.loadService().newPushConsumerBuilder()
            .setClientConfiguration(ClientConfiguration.newBuilder().setEndpoints(endpoint).build())
            .setConsumerGroup(group).setSubscriptionExpressions(Map.of("orders", FilterExpression.SUB_ALL))
            .setMessageListener(m -> process(group, "grpc", m.getTopic(), UTF_8.decode(m.getBody()).toString())
                ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE)
            .build();
    }

    private static AutoCloseable startRemoting(String group, String kind, String nameServer) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group);
        consumer.setNamesrvAddr(nameServer);
        consumer.setInstanceName(group);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setAwaitTerminationMillisWhenShutdown(60_000);
        consumer.subscribe("orders", "*");
        if (kind.equals("orderly")) {
            consumer.setMaxReconsumeTimes(0);
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> process(group, kind, messages.get(0))
                ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> process(group, kind, messages.get(0))
                ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        }
        consumer.start();
        return consumer::shutdown;
    }

    private static boolean process(String group, String kind, MessageExt m) {
        return process(group, kind, m.getTopic(), new String(m.getBody(), UTF_8));
    }

    private static boolean process(String group, String kind, String topic, String body) {
        boolean succeeds = !FAILING.contains(group);
        System.out.println(String.join(" ", "got", group, kind, topic, succeeds ? body : "failed-" + body));
        return succeeds;
    }
}

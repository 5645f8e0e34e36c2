import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Members of consumer groups. interop/clients/members_full_test.go describes the input and the output.
 *
 * <p>Usage: Members.java NAMESRV ENDPOINT
 */
public final class Members {
    private static final Map<String, AutoCloseable> RUNNING = new HashMap<>();
    private static Producer grpcProducer;
    private static DefaultMQProducer remotingProducer;

    private static final class Member {
        final String name, group, topic, filter, namespace;

        Member(String[] words) {
            name = words[1];
            group = words[2];
            topic = words[3];
            filter = words[4];
            namespace = words[5];
        }

        void report(String body) {
            System.out.println(String.join(" ", "got", group, name, topic, body));
        }

        void report(MessageExt m) {
            report(new String(m.getBody(), UTF_8));
        }
    }

    public static void main(String[] arguments) throws Exception {
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            try {
                run(line.split(" ", -1), arguments[0], arguments[1]);
                System.out.println("ok " + line);
            } catch (Exception e) {
                e.printStackTrace();
                System.out.println("failed " + e + " " + e.getCause());
            }
        }
        Runtime.getRuntime().halt(0);
    }

    private static void run(String[] words, String nameServer, String endpoint) throws Exception {
        if (words[0].equals("stop")) {
            RUNNING.remove(words[1]).close();
            return;
        }
        if (words[0].equals("send")) {
            byte[] body = words[3].getBytes(UTF_8);
            long dueMillis = Long.parseLong(words[4]) * 1000;
            if (words[1].equals("grpc")) {
                sendGrpc(endpoint, words[2], body, dueMillis);
            } else {
                sendRemoting(nameServer, words[2], body, dueMillis);
            }
            return;
        }
        Member member = new Member(words);
        if (words[0].equals("grpc")) {
            RUNNING.put(member.name, startGrpc(member, endpoint));
        } else if (words[0].equals("lite")) {
            RUNNING.put(member.name, startLite(member, nameServer));
        } else {
            RUNNING.put(member.name, startPush(member, nameServer, words[0]));
        }
    }

    private static void sendGrpc(String endpoint, String topic, byte[] body, long dueMillis) throws Exception {
        ClientServiceProvider provider = ClientServiceProvider.loadService();
        if (grpcProducer == null) {
            ClientConfiguration configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).build();
            grpcProducer = provider.newProducerBuilder().setClientConfiguration(configuration).build();
        }
        MessageBuilder message = provider.newMessageBuilder().setTopic(topic).setBody(body);
        if (dueMillis > 0) {
            message.setDeliveryTimestamp(dueMillis);
        }
        grpcProducer.send(message.build());
    }

    private static void sendRemoting(String nameServer, String topic, byte[] body, long dueMillis) throws Exception {
        if (remotingProducer == null) {
            remotingProducer = new DefaultMQProducer("producer");
            remotingProducer.setNamesrvAddr(nameServer);
            remotingProducer.start();
        }
        Message message = new Message(topic, body);
        if (dueMillis > 0) {
            message.putUserProperty("__STARTDELIVERTIME", Long.toString(dueMillis));
        }
        SendResult result = remotingProducer.send(message);
        if (result.getSendStatus() != SendStatus.SEND_OK) {
            throw new IllegalStateException(result.toString());
        }
    }

    private static AutoCloseable startGrpc(Member member, String endpoint) throws Exception {
        FilterExpressionType type = member.filter.contains("=") ? FilterExpressionType.SQL92 : FilterExpressionType.TAG;
        return ClientServiceProvider.loadService().newPushConsumerBuilder()
            .setClientConfiguration(ClientConfiguration.newBuilder().setEndpoints(endpoint).setNamespace(member.namespace).build())
            .setConsumerGroup(member.group).setSubscriptionExpressions(Map.of(member.topic, new FilterExpression(member.filter, type)))
            .setMessageListener(m -> {
                member.report(UTF_8.decode(m.getBody()).toString());
                return ConsumeResult.SUCCESS;
            })
            .build();
    }

    private static AutoCloseable startPush(Member member, String nameServer, String kind) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(member.group);
        consumer.setNamesrvAddr(nameServer);
        consumer.setInstanceName(member.name);
        consumer.setAwaitTerminationMillisWhenShutdown(60_000);
        if (!member.namespace.isEmpty()) {
            consumer.getClass().getMethod("setNamespaceV2", String.class).invoke(consumer, member.namespace); // 4.9.4 lacks it
        }
        if (kind.equals("broadcast")) {
            // MessageModel is in another package in each major version.
            Class<?> model = consumer.getMessageModel().getClass();
            consumer.getClass().getMethod("setMessageModel", model).invoke(consumer, model.getField("BROADCASTING").get(null));
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        } else if (kind.startsWith("short")) {
            consumer.getClass().getMethod("setUseHeartbeatV2", boolean.class).invoke(consumer, true);
            consumer.getClass().getMethod("setClientRebalance", boolean.class).invoke(consumer, !kind.equals("shortpop"));
            // A regular heartbeat would bring the subscriptions, and so hide a broker that waits for them.
            consumer.setHeartbeatBrokerInterval(3_600_000);
        }
        consumer.subscribe(member.topic, member.filter);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(member::report);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        try {
            consumer.start();
        } catch (Exception e) {
            // 4.9.4 keeps the group registered after a timeout in start, and would refuse every further attempt.
            consumer.shutdown();
            throw e;
        }
        return consumer::shutdown;
    }

    private static AutoCloseable startLite(Member member, String nameServer) throws Exception {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(member.group);
        consumer.setNamesrvAddr(nameServer);
        consumer.setInstanceName(member.name);
        consumer.subscribe(member.topic, member.filter);
        consumer.start();
        new Thread(() -> {
            while (consumer.isRunning()) {
                consumer.poll(100).forEach(member::report);
            }
        }).start();
        return consumer::shutdown;
    }
}

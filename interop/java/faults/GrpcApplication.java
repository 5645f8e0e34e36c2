import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** The Application for the gRPC SDK, at its default settings. */
public final class GrpcApplication extends Application {
    private final ClientServiceProvider provider = ClientServiceProvider.loadService();
    private final ClientConfiguration configuration;

    private GrpcApplication(String endpoints) {
        var builder = ClientConfiguration.newBuilder().setEndpoints(endpoints);
        if (USER != null) {
            builder.setCredentialProvider(new StaticSessionCredentialsProvider(USER, PASSWORD));
        }
        configuration = builder.build();
    }

    public static void main(String[] arguments) {
        new GrpcApplication(arguments[0]).run();
    }

    @Override
    Sender startProducer(String topic) throws Exception {
        var producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic)
            .setTransactionChecker(m -> TransactionResolution.COMMIT).build();
        return (body, n) -> {
            var message = provider.newMessageBuilder().setTopic(topic).setBody(body.getBytes(UTF_8));
            if (topic.startsWith("FIFO")) {
                message.setMessageGroup("g" + n % 8);
            } else if (topic.startsWith("DELAY")) {
                message.setDeliveryTimestamp(System.currentTimeMillis() + 1000);
            }
            if (topic.startsWith("TRANSACTION")) {
                var transaction = producer.beginTransaction();
                producer.send(message.build(), transaction);
                transaction.commit();
            } else {
                producer.send(message.build());
            }
        };
    }

    @Override
    Step startSimpleConsumer(String group, String topic) throws Exception {
        var consumer = provider.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setAwaitDuration(Duration.ofSeconds(20)).build();
        return () -> {
            for (var m : consumer.receive(32, Duration.ofSeconds(15))) {
                got(group, UTF_8.decode(m.getBody()).toString());
                consumer.ack(m);
            }
        };
    }

    @Override
    void startConsumer(String group, String topic) throws Exception {
        provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setMessageListener(m -> {
                got(group, UTF_8.decode(m.getBody()).toString());
                return ConsumeResult.SUCCESS;
            }).build();
    }
}

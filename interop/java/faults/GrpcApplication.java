import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;

/** The Application for the gRPC SDK, at its default settings. */
public final class GrpcApplication extends Application {
    private final ClientServiceProvider provider = ClientServiceProvider.loadService();
    private final ClientConfiguration configuration;

    private GrpcApplication(String endpoints) {
        configuration = ClientConfiguration.newBuilder().setEndpoints(endpoints).build();
    }

    public static void main(String[] arguments) {
        new GrpcApplication(arguments[0]).run();
    }

    @Override
    Step startProducer() throws Exception {
        var producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics("sends").build();
        return () -> producer.send(provider.newMessageBuilder().setTopic("sends").setBody("java".getBytes(UTF_8)).build());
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

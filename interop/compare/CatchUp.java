import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;

/**
 * The push consumer of the gRPC SDK, with its defaults, reading a backlog. Each line of the input is
 * a command: "open ENDPOINT GROUP TOPIC", which waits for the first message, "count" or "close".
 * After each command, one line of JSON gives the messages since the last "open".
 */
public class CatchUp {
    static final Set<String> keys = ConcurrentHashMap.newKeySet();
    static final AtomicInteger duplicates = new AtomicInteger();

    public static void main(String[] arguments) {
        try (BufferedReader input = new BufferedReader(new InputStreamReader(System.in))) {
            PushConsumer consumer = null;
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                String[] words = line.split(" ");
                if (words[0].equals("open")) {
                    consumer = open(words[1], words[2], words[3]);
                } else if (words[0].equals("close")) {
                    consumer.close();
                }
                System.out.println("{\"received\":" + keys.size() + ",\"duplicates\":" + duplicates + "}");
            }
        } catch (Throwable e) {
            e.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        Runtime.getRuntime().halt(0);
    }

    static PushConsumer open(String endpoint, String group, String topic) throws Exception {
        keys.clear();
        duplicates.set(0);
        PushConsumer consumer = ClientServiceProvider.loadService().newPushConsumerBuilder()
            .setClientConfiguration(ClientConfiguration.newBuilder().setEndpoints(endpoint).build()).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setMessageListener(m -> {
                if (!keys.addAll(m.getKeys())) {
                    duplicates.incrementAndGet();
                }
                return ConsumeResult.SUCCESS;
            }).build();
        while (keys.isEmpty()) {
            Thread.sleep(5);
        }
        return consumer;
    }
}

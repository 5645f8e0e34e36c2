package peregrine.spring;

import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.SelectorType;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQPushConsumerLifecycleListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;
import org.springframework.stereotype.Component;

/**
 * Sends a cheap and an expensive order in each of four ways, to a listener that selects the
 * expensive ones. It prints events: "due" with the earliest delivery time, and "got".
 */
@SpringBootApplication
public class Application {
    private static final long DELAY_MS = 2_000;
    private static final Semaphore arrivals = new Semaphore(0);

    @Component
    @RocketMQMessageListener(topic = "orders", consumerGroup = "expensive-orders", selectorType = SelectorType.SQL92,
        selectorExpression = "price > 100 AND region IN ('eu', 'us')")
    public static class Listener implements RocketMQListener<String>, RocketMQPushConsumerLifecycleListener {
        @Override
        public void prepareStart(DefaultMQPushConsumer consumer) {
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        }

        @Override
        public void onMessage(String name) {
            print("got", name, 0);
            arrivals.release();
        }
    }

    public static void main(String[] arguments) throws Exception {
        RocketMQTemplate template = SpringApplication.run(Application.class, arguments).getBean(RocketMQTemplate.class);
        for (int price : new int[] {5, 500}) {
            template.syncSend("orders", order("plain", price, 0));
            template.syncSendDelayTimeSeconds("orders", order("seconds", price, DELAY_MS), DELAY_MS / 1000);
            template.syncSendDelayTimeMills("orders", order("millis", price, DELAY_MS), DELAY_MS);
            template.syncSendDeliverTimeMills("orders", order("at", price, DELAY_MS), System.currentTimeMillis() + DELAY_MS);
        }
        arrivals.tryAcquire(4, 75, TimeUnit.SECONDS);
        Thread.sleep(1_500); // for messages that must not come
        print("done", "", 0);
        System.exit(0);
    }

    private static Message<String> order(String how, int price, long delayMs) {
        String name = how + "-" + price;
        print("due", name, delayMs);
        return MessageBuilder.withPayload(name).setHeader("price", price).setHeader("region", "eu").build();
    }

    private static void print(String kind, String name, long afterMs) {
        System.out.println("{\"s\":\"spring\",\"e\":\"" + kind + "\",\"name\":\"" + name + "\",\"at\":"
            + (System.currentTimeMillis() + afterMs) + "}");
    }
}

import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;

/**
 * Continues where a group has stopped. The arguments are the name server, the group, the topic, and
 * for each queue the group's offset and the queue's end. It sends one message to each queue, and
 * fails unless the group then gets exactly the messages from its offsets on. The property
 * "from" replaces its ConsumeFromWhere. With the property "commit", the group commits all that it has got.
 */
public class Takeover {
    public static void main(String[] arguments) {
        try {
            run(arguments);
        } catch (Throwable e) {
            e.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static void run(String[] arguments) throws Exception {
        String nameServer = arguments[0], group = arguments[1], topic = arguments[2];
        DefaultMQProducer producer = new DefaultMQProducer("TakeoverProducer");
        producer.setNamesrvAddr(nameServer);
        producer.setSendMsgTimeout(30_000);
        producer.setMqClientApiTimeout(60_000);
        producer.start();
        Set<String> seen = ConcurrentHashMap.newKeySet(), want = new TreeSet<>();
        for (int queue = 0; 4 + 2 * queue < arguments.length; queue++) {
            long end = Long.parseLong(arguments[4 + 2 * queue]);
            long sent = producer.send(new Message(topic, "new".getBytes()), new MessageQueue(topic, "broker-a", queue)).getQueueOffset();
            if (sent != end) {
                throw new AssertionError("queue " + queue + " continues at " + sent + ", want " + end);
            }
            for (long offset = Long.parseLong(arguments[3 + 2 * queue]); offset <= end; offset++) {
                want.add(queue + ":" + offset);
            }
        }
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group);
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(60_000);
        consumer.setConsumeFromWhere(ConsumeFromWhere.valueOf(System.getProperty("from", "CONSUME_FROM_FIRST_OFFSET")));
        consumer.setAwaitTerminationMillisWhenShutdown(60_000);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (list, context) -> {
            list.forEach(m -> seen.add(m.getQueueId() + ":" + m.getQueueOffset()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        for (int tries = 0; tries < 900 && !seen.containsAll(want); tries++) {
            Thread.sleep(100);
        }
        if (!seen.equals(want)) {
            throw new AssertionError("got " + seen.size() + " messages, want " + want.size());
        }
        if (Boolean.getBoolean("commit")) {
            consumer.shutdown();
        }
    }
}

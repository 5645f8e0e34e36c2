import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/**
 * Uses the topics Batched and Compacted, which have one queue each. The arguments are the name
 * server and the number of this turn. It sends the turn's messages, and fails unless it then reads
 * those of all turns so far. In turn 0 it also has one message of a batch retried.
 */
@SuppressWarnings("deprecation")
public class Kinds {
    static final int BATCHES = 30, UPDATES = 200, KEYS = 7;

    public static void main(String[] arguments) {
        try {
            run(arguments[0], Integer.parseInt(arguments[1]));
        } catch (Throwable e) {
            e.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static void run(String nameServer, int turn) throws Exception {
        MessageQueue batched = new MessageQueue("Batched", "broker-a", 0), compacted = new MessageQueue("Compacted", "broker-a", 0);
        DefaultMQProducer producer = new DefaultMQProducer("KindsProducer");
        producer.setNamesrvAddr(nameServer);
        producer.setSendMsgTimeout(30_000);
        producer.setMqClientApiTimeout(60_000);
        producer.start();
        for (int tries = 1; ; tries++) { // the broker may not have registered yet
            try {
                producer.fetchPublishMessageQueues("Batched");
                producer.fetchPublishMessageQueues("Compacted");
                break;
            } catch (Exception e) {
                if (tries == 120) {
                    throw e;
                }
                Thread.sleep(500);
            }
        }
        for (int first = turn * BATCHES * 3; first < (turn + 1) * BATCHES * 3; first += 3) {
            List<Message> batch = new ArrayList<>();
            for (int n = first; n < first + 3; n++) {
                batch.add(new Message("Batched", "t", ("" + n).getBytes()));
            }
            expect(producer.send(batch, batched).getQueueOffset(), (long) first);
        }
        producer.send(new Message("Compacted", "t", "turn" + turn, "kept".getBytes()), compacted);
        for (int n = 0; n < UPDATES; n++) {
            producer.send(new Message("Compacted", "t", "k" + n % KEYS, (turn + "-" + n).getBytes()), compacted);
        }

        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer("KindsReader");
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(60_000);
        consumer.setConsumerPullTimeoutMillis(60_000);
        consumer.start();
        List<MessageExt> messages = read(consumer, batched, (turn + 1) * BATCHES * 3);
        expect(messages.size(), (turn + 1) * BATCHES * 3);
        for (int n = 0; n < messages.size(); n++) {
            expect(new String(messages.get(n).getBody()), "" + n);
        }
        TreeMap<String, String> got = new TreeMap<>(), want = new TreeMap<>();
        messages = read(consumer, compacted, (turn + 1) * (UPDATES + 1));
        messages.forEach(m -> got.put(m.getKeys(), new String(m.getBody())));
        for (int n = 0; n < UPDATES; n++) {
            want.put("k" + n % KEYS, turn + "-" + n);
            want.put("turn" + Math.min(n, turn), "kept");
        }
        expect(got, want);
        if (turn == 0) {
            retry(nameServer);
        } else {
            expect(messages.get(1).getQueueOffset() > UPDATES - KEYS, true); // turn 0 was compacted
        }
    }

    static List<MessageExt> read(DefaultMQPullConsumer consumer, MessageQueue queue, long end) throws Exception {
        List<MessageExt> messages = new ArrayList<>();
        for (long offset = 0, deadline = System.currentTimeMillis() + 30_000; offset < end; Thread.sleep(10)) {
            PullResult result = consumer.pull(queue, "*", offset, 32);
            if (System.currentTimeMillis() > deadline) {
                throw new AssertionError(queue + " at " + offset + ": " + result);
            }
            if (result.getMsgFoundList() != null) {
                messages.addAll(result.getMsgFoundList());
                offset = result.getNextBeginOffset();
            }
        }
        return messages;
    }

    static void retry(String nameServer) throws Exception {
        Set<String> seen = ConcurrentHashMap.newKeySet(), want = new TreeSet<>(Set.of("4 1"));
        for (int n = 0; n < BATCHES * 3; n++) {
            want.add(n + " 0");
        }
        CountDownLatch all = new CountDownLatch(want.size());
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("KindsRetry");
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(60_000);
        consumer.setPollNameServerInterval(1000);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("Batched", "t");
        consumer.registerMessageListener((MessageListenerConcurrently) (list, context) -> {
            String delivery = new String(list.get(0).getBody()) + " " + list.get(0).getReconsumeTimes();
            seen.add(delivery);
            all.countDown();
            return delivery.equals("4 0") ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        all.await(90, TimeUnit.SECONDS);
        expect(new TreeSet<>(seen), want);
    }

    static void expect(Object got, Object want) {
        if (!got.equals(want)) {
            throw new AssertionError("got " + got + ", want " + want);
        }
    }
}

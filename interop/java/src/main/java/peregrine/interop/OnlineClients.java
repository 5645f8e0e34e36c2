package peregrine.interop;

import java.nio.charset.StandardCharsets;
import java.util.concurrent.CountDownLatch;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** A traced producer and push consumer for mqadmin to inspect. They run until the JVM exits. */
final class OnlineClients {
    private OnlineClients() {
    }

    /** Sends and consumes one message, and prints its id, its offset id and the consumer's id. */
    static void start(String namesrv, String topic, String group) throws Exception {
        DefaultMQProducer producer = TraceScenarios.traced(DefaultMQProducer.class, group + "Producer");
        producer.setNamesrvAddr(namesrv);
        producer.setInstanceName("producer");
        producer.setSendMsgTimeout(Session.SEND_TIMEOUT_MS);
        producer.start();
        SendResult sent = producer.send(new Message(topic, "live", "live-key", "live body".getBytes(StandardCharsets.UTF_8)));

        CountDownLatch consumed = new CountDownLatch(1);
        DefaultMQPushConsumer consumer = TraceScenarios.traced(DefaultMQPushConsumer.class, group);
        consumer.setNamesrvAddr(namesrv);
        consumer.setInstanceName("consumer");
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            consumed.countDown();
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        consumed.await();
        System.out.println(sent.getMsgId() + " " + sent.getOffsetMsgId() + " " + consumer.buildMQClientId());
    }
}

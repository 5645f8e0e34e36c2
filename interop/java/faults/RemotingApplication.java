import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.remoting.RPCHook;

/** The Application for the Remoting clients 4.9 and 5, at their default settings. */
public final class RemotingApplication extends Application {
    private final RPCHook hook = USER == null ? null : new AclClientRPCHook(new SessionCredentials(USER, PASSWORD));

    public static void main(String[] arguments) {
        System.setProperty("rocketmq.namesrv.addr", arguments[0]);
        new RemotingApplication().run();
    }

    @Override
    Sender startProducer(String topic) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("producer", hook);
        producer.start();
        return (body, n) -> {
            SendResult result = producer.send(new Message(topic, body.getBytes(UTF_8)));
            if (result.getSendStatus() != SendStatus.SEND_OK) {
                throw new IllegalStateException(result.toString());
            }
        };
    }

    @Override
    void startConsumer(String group, String topic) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, hook, new AllocateMessageQueueAveragely());
        consumer.subscribe(topic, "*");
        if (topic.equals("ordered")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                messages.forEach(m -> got(group, new String(m.getBody(), UTF_8)));
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                messages.forEach(m -> got(group, new String(m.getBody(), UTF_8)));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
    }
}

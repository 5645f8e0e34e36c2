import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.File;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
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
import org.apache.rocketmq.common.message.MessageQueue;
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
                if (group.endsWith("_rejecting")) {
                    context.setDelayLevelWhenNextConsume(-1); // straight to the dead letters
                    return ConsumeConcurrentlyStatus.RECONSUME_LATER;
                }
                if (new File("failing").exists()) {
                    return ConsumeConcurrentlyStatus.RECONSUME_LATER;
                }
                messages.forEach(m -> got(group, new String(m.getBody(), UTF_8)));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
    }

    @Override
    Step startSimpleConsumer(String group, String topic) throws Exception {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(group, hook);
        if (group.endsWith("_rare_simple")) {
            consumer.subscribe(topic, "rare");
            consumer.start();
        } else {
            consumer.setAutoCommit(false);
            consumer.start();
            consumer.assign(consumer.fetchMessageQueues(topic));
        }
        return () -> {
            for (var m : consumer.poll()) {
                if (group.endsWith("_last_simple")) {
                    // The right offset to commit would be that of the next message.
                    var queue = new MessageQueue(topic, m.getBrokerName(), m.getQueueId());
                    consumer.getOffsetStore().updateOffset(queue, m.getQueueOffset(), false);
                }
                got(group, new String(m.getBody(), UTF_8));
            }
        };
    }
}

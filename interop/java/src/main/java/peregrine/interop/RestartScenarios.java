package peregrine.interop;

import java.util.concurrent.TimeUnit;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;

/** Broker restarts, with running clients and with a new client process. */
final class RestartScenarios {
    private RestartScenarios() {
    }

    /** Keeps a producer and a consumer running across a broker restart. */
    static void survive(Session session) throws Exception {
        String topic = session.topic("t");
        DefaultMQProducer producer = session.producer();
        DefaultMQPushConsumer consumer = session.consumer("A", session.group("g"), topic, "*");
        PushScenarios.sendMany(session, producer, topic, "early", 0, 50);
        consumer.start();
        session.awaitArrivals(50);
        session.awaitQuiet();
        session.pauseForRestart();
        for (int i = 50; i < 100; i++) {
            Message message = session.message(topic, "late", i, 64 + i);
            session.sent(message, sendWithRetry(session, producer, message), "sync");
        }
        session.awaitArrivals(100);
        session.awaitQuiet();
    }

    /** Leaves 100 unread messages in one topic and 50 consumed ones in another. */
    static void before(Session session) throws Exception {
        String waiting = "waiting-" + session.run;
        String consumed = "consumed-" + session.run;
        DefaultMQProducer producer = session.producer();
        PushScenarios.sendMany(session, producer, waiting, "w", 0, 100);
        PushScenarios.sendMany(session, producer, consumed, "c", 100, 150);
        DefaultMQPushConsumer consumer = session.consumer("before", "G-consumed-" + session.run, consumed, "*");
        consumer.start();
        session.awaitArrivals(50);
        session.awaitQuiet();
        consumer.shutdown();
    }

    /** After the restart, expects all of the unread topic and only new messages of the other. */
    static void after(Session session) throws Exception {
        String waiting = "waiting-" + session.run;
        String consumed = "consumed-" + session.run;
        DefaultMQPushConsumer all = session.consumer("waiting", "G-waiting-" + session.run, waiting, "*");
        all.start();
        DefaultMQPushConsumer rest = session.consumer("after", "G-consumed-" + session.run, consumed, "*");
        rest.start();
        DefaultMQProducer producer = session.producer();
        PushScenarios.sendMany(session, producer, consumed, "c", 150, 170);
        session.awaitArrivals(100 + 20);
        session.awaitQuiet();
    }

    /** Resends a message until it is acknowledged. */
    private static SendResult sendWithRetry(Session session, DefaultMQProducer producer, Message message) throws Exception {
        long end = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(Session.WAIT_MS);
        int failures = 0;
        while (true) {
            try {
                return producer.send(message);
            } catch (Exception failure) {
                failures++;
                if (System.nanoTime() > end) {
                    throw failure;
                }
                session.report.event("retry", "failures", failures, "error", String.valueOf(failure));
                Thread.sleep(250);
            }
        }
    }
}

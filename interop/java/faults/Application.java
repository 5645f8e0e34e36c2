import java.util.Scanner;

/**
 * What the two Java applications of the suite "faults" share. interop/faults/doc.go describes their input and output.
 */
abstract class Application {
    interface Step {
        void run() throws Exception;
    }

    interface Sender {
        void send(String body, int n) throws Exception;
    }

    /** The user is null unless the cluster needs a user and TLS. */
    static final String USER = System.getenv("CLIENT_USER");
    static final String PASSWORD = System.getenv("CLIENT_PASSWORD");

    abstract Sender startProducer(String topic) throws Exception;

    abstract void startConsumer(String group, String topic) throws Exception;

    /** Starts a consumer that the application polls, and returns the step that polls once. */
    abstract Step startSimpleConsumer(String group, String topic) throws Exception;

    final void run() {
        startUntilItWorks("producer", () -> produce("producer", "sends"));
        for (Scanner words = new Scanner(System.in); words.hasNext();) {
            String name = words.next();
            String topic = words.next();
            startUntilItWorks(name, () -> {
                if (name.endsWith("_producer")) {
                    produce(name, topic);
                } else if (name.endsWith("_simple")) {
                    receive(name, topic);
                } else {
                    startConsumer(name, topic);
                    emit(name, "started", "");
                }
            });
        }
    }

    private void produce(String name, String topic) throws Exception {
        Sender sender = startProducer(topic);
        for (int next = 0;; sleep(500)) {
            int n = next++;
            String body = ProcessHandle.current().pid() + "/" + n;
            if (attempt(name, () -> sender.send(body, n))) {
                emit(name, "sent", ",\"id\":\"" + body + "\"");
            }
        }
    }

    private void receive(String group, String topic) throws Exception {
        Step receive = startSimpleConsumer(group, topic);
        emit(group, "started", "");
        while (true) {
            if (!attempt(group, receive)) {
                sleep(500);
            }
        }
    }

    private static void startUntilItWorks(String name, Step start) {
        new Thread(() -> {
            while (!attempt(name, start)) {
                sleep(3000);
            }
        }).start();
    }

    private static boolean attempt(String name, Step step) {
        try {
            step.run();
            return true;
        } catch (Exception e) {
            String error = (e + " " + e.getCause()).replaceAll("[\\\\\"\\p{Cntrl}]", " ");
            emit(name, "retry", ",\"error\":\"" + error + "\"");
            return false;
        }
    }

    private static void sleep(long milliseconds) {
        try {
            Thread.sleep(milliseconds);
        } catch (InterruptedException e) {
            throw new IllegalStateException(e);
        }
    }

    static void got(String group, String body) {
        emit(group, "got", ",\"id\":\"" + body.stripTrailing() + "\"");
    }

    private static void emit(String name, String kind, String more) {
        System.out.println("{\"s\":\"" + name + "\",\"e\":\"" + kind + "\",\"at\":" + System.currentTimeMillis() + more + "}");
    }
}

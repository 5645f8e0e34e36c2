import java.util.Scanner;

/**
 * What the two Java applications of the suite "faults" share. interop/faults/doc.go describes their input and output.
 */
abstract class Application {
    interface Step {
        void run() throws Exception;
    }

    /** Starts a producer, and returns the step that sends one message. */
    abstract Step startProducer() throws Exception;

    abstract void startConsumer(String group, String topic) throws Exception;

    final void run() {
        startUntilItWorks("producer", this::produce);
        for (Scanner words = new Scanner(System.in); words.hasNext();) {
            String group = words.next();
            String topic = words.next();
            startUntilItWorks(group, () -> {
                startConsumer(group, topic);
                emit(group, "started", "");
            });
        }
    }

    private void produce() throws Exception {
        for (Step send = startProducer();; sleep(500)) {
            if (attempt("producer", send)) {
                emit("producer", "sent", "");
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
        emit(group, "got", ",\"id\":\"" + body + "\"");
    }

    private static void emit(String name, String kind, String more) {
        System.out.println("{\"s\":\"" + name + "\",\"e\":\"" + kind + "\",\"at\":" + System.currentTimeMillis() + more + "}");
    }
}

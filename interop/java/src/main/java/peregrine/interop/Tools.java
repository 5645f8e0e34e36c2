package peregrine.interop;

import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.nio.charset.StandardCharsets;
import java.util.List;

import org.apache.rocketmq.tools.command.MQAdminStartup;

/**
 * Runs mqadmin commands from stdin, one per line with tab-separated arguments, and reports the
 * stdout and stderr of each as an event. An empty line lists the commands, and CLIENTS starts
 * OnlineClients.
 */
public final class Tools {
    public static void main(String[] none) throws Exception {
        Report report = new Report("mqadmin"); // keeps the real standard output
        PrintStream realOut = System.out;
        PrintStream realErr = System.err;
        shortenWaits(Thread.currentThread());
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            ByteArrayOutputStream out = new ByteArrayOutputStream();
            ByteArrayOutputStream err = new ByteArrayOutputStream();
            System.setOut(new PrintStream(out, true, "UTF-8"));
            System.setErr(new PrintStream(err, true, "UTF-8"));
            try {
                resetCommands();
                String[] words = line.isEmpty() ? new String[0] : line.split("\t");
                if (line.startsWith("CLIENTS\t")) {
                    OnlineClients.start(words[1], words[2], words[3]);
                } else {
                    MQAdminStartup.main0(words, null);
                }
            } finally {
                System.setOut(realOut);
                System.setErr(realErr);
            }
            report.event("ran", "out", out.toString("UTF-8"), "error", err.toString("UTF-8"));
        }
        System.exit(0);
    }

    /**
     * Shortens a 5.x client's shutdown, which waits for an event thread that polls every 3 s, and
     * ends a command that repeats forever at its first pause.
     */
    private static void shortenWaits(Thread main) {
        Thread thread = new Thread(() -> {
            while (true) {
                String callee = "";
                for (StackTraceElement frame : main.getStackTrace()) {
                    if (callee.equals("sleep") && frame.getMethodName().equals("execute")) {
                        main.interrupt();
                    }
                    callee = frame.getMethodName();
                    if (frame.getMethodName().equals("shutdown") && frame.getClassName().endsWith(".NettyRemotingClient")) {
                        Thread.getAllStackTraces().keySet().stream().filter(t -> t.getName().startsWith("NettyEventExecutor")).forEach(Thread::interrupt);
                    }
                }
                try {
                    Thread.sleep(20);
                } catch (InterruptedException e) {
                    return;
                }
            }
        }, "shortenWaits");
        thread.setDaemon(true);
        thread.start();
    }

    /** Discards the stateful command objects. main0 creates new ones. */
    private static void resetCommands() throws IllegalAccessException {
        for (Field field : MQAdminStartup.class.getDeclaredFields()) {
            if (Modifier.isStatic(field.getModifiers()) && List.class.isAssignableFrom(field.getType())) {
                field.setAccessible(true);
                ((List<?>) field.get(null)).clear();
            }
        }
    }
}

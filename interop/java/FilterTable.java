import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import org.apache.rocketmq.broker.filter.MessageEvaluationContext;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.filter.FilterFactory;
import org.apache.rocketmq.filter.expression.Expression;
import org.apache.rocketmq.filter.expression.MQFilterException;

/**
 * Evaluates SQL92 expressions with Apache RocketMQ's filter. The arguments are a file of encoded
 * properties, a file of expressions, both with one Base64 text per line, and the output file. That
 * gets a line per expression: "invalid", or a letter per message for true, false, null or exception.
 */
public class FilterTable {
    public static void main(String[] arguments) throws Exception {
        List<MessageEvaluationContext> messages = new ArrayList<>();
        for (String properties : read(arguments[0])) {
            messages.add(new MessageEvaluationContext(MessageDecoder.string2messageProperties(properties)));
        }
        List<String> rows = new ArrayList<>();
        for (String text : read(arguments[1])) {
            try {
                rows.add(evaluate(FilterFactory.INSTANCE.get("SQL92").compile(text), messages));
            } catch (MQFilterException e) {
                rows.add("invalid");
            }
        }
        Files.write(Path.of(arguments[2]), rows);
    }

    static String evaluate(Expression expression, List<MessageEvaluationContext> messages) {
        StringBuilder row = new StringBuilder();
        for (MessageEvaluationContext message : messages) {
            try {
                Object result = expression.evaluate(message);
                row.append(result == null ? 'N' : (Boolean) result ? 'T' : 'F');
            } catch (Exception e) {
                row.append('E');
            }
        }
        return row.toString();
    }

    static List<String> read(String file) throws Exception {
        List<String> texts = new ArrayList<>();
        for (String line : Files.readAllLines(Path.of(file))) {
            texts.add(new String(Base64.getDecoder().decode(line), StandardCharsets.UTF_8));
        }
        return texts;
    }
}

import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;
import org.testcontainers.junit.jupiter.Container;
import org.testcontainers.junit.jupiter.Testcontainers;

/** Tests against the image that PEREGRINE_IMAGE names. */
@Testcontainers
class ContainerTest {
    @Container
    static final PeregrineContainer BROKER = new PeregrineContainer(System.getenv().getOrDefault("PEREGRINE_IMAGE", "peregrine"));

    @Test
    void grpc() throws Exception {
        RoundTrips.overGrpc(BROKER.getEndpoint(), "orders", 0);
    }

    @Test
    void remoting() throws Exception {
        RoundTrips.overRemoting(BROKER.getNameServer(), "parcels", 0);
    }

    @Test
    void commands() {
        BROKER.run("produce", "refunds", "hello");
        assertTrue(BROKER.run("consume", "refunds", "--raw").contains("hello"));
    }
}

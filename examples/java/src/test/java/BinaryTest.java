import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** Tests against the binary, which needs no container engine. */
class BinaryTest {
    @RegisterExtension
    static final PeregrineExtension BROKER = new PeregrineExtension("messageDelayLevel=1s");

    @Test
    void grpc() throws Exception {
        RoundTrips.overGrpc(BROKER.getEndpoint(), "orders", 0);
    }

    @Test
    void remoting() throws Exception {
        RoundTrips.overRemoting(BROKER.getNameServer(), "parcels", 0);
    }

    // With the default delays, five retries would take longer than RoundTrips waits.
    @Test
    void grpcRetries() throws Exception {
        RoundTrips.overGrpc(BROKER.getEndpoint(), "refunds", 5);
    }

    @Test
    void remotingRetries() throws Exception {
        RoundTrips.overRemoting(BROKER.getNameServer(), "returns", 5);
    }
}

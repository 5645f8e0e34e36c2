package brokertest

import (
	"testing"

	"go.uber.org/goleak"
)

// Main is the TestMain of a package whose tests start whole brokers. It fails if a goroutine
// outlives the tests.
func Main(m *testing.M) {
	// gnet's pool library starts two goroutines on import, and its workers idle for seconds before
	// they exit.
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*goWorker).run.func1"),
		goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*poolCommon).purgeStaleWorkers"),
		goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*poolCommon).ticktock"))
}

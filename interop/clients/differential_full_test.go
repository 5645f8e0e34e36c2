//go:build full

package clients

import (
	"net"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire/wiretest/differential"
)

// "make test" compares peregrine with the recorded outcomes, and needs no Java for that. This test
// checks that they are still those of Apache RocketMQ, or records them if UPDATE_GOLDEN is set.
func TestRecordedOutcomesAreApaches(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	classPath := interop.Need(t, "proxy", func() (string, error) { return interop.Tools.ProxyClassPath(interop.ApacheVersion) })
	// A busy machine would trigger Apache's flow control. Without the last key, the broker would
	// register all its topics for each of the hundreds of retry topics.
	settings := map[string]string{"brokerFastFailureEnable": "false", "osPageCacheBusyTimeOutMills": "20000",
		"enableSingleTopicRegister": "true"}
	a, err := interop.StartApache(interop.ApacheOptions{ClassPath: classPath, Dir: t.TempDir(), Heap: "768m",
		JVM: interop.ShortLivedJVM("768m"), Proxy: true, Settings: settings})
	interop.Must(t, err)
	t.Cleanup(func() { _ = a.Stop(syscall.SIGKILL) })
	interop.Must(t, interop.Retry(2*time.Minute, func() error {
		conn, err := net.Dial("tcp", a.GRPCAddr())
		if err != nil {
			return err
		}
		return conn.Close()
	}))

	outcomes := differential.Run(t, differential.Broker{NameServer: a.NameServer(), Addr: a.Addr(), GRPCAddr: a.GRPCAddr()})
	testutil.Golden(t, interop.InRepository("wire/wiretest/differential/testdata/apache.txt"), outcomes.Format())
}

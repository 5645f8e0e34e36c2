//go:build measure

package replication

import (
	"maps"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

func startWithTenants(t *testing.T, commands ...string) *interop.MeasuredBroker {
	b := interop.StartMeasured(t, map[string]string{"authenticationEnabled": "true", "authorizationEnabled": "true",
		"initAuthenticationUser": `{"username":"admin","password":"` + interop.TenantPassword + `"}`})
	b.HasACL = true
	users := []string{"user create a", "user create b", "acl grant a * --actions all", "acl grant b * --actions all"}
	for _, line := range append(users, commands...) {
		if out, err := b.Command("admin", line+" -n "+b.NameServer()).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", line, err, out)
		}
	}
	return b
}

// TestMeasureQuotaCPU reports what access control and quotas that are never reached add to a send.
func TestMeasureQuotaCPU(t *testing.T) {
	const rates = " --produce-messages 100M --produce-bytes 100G"
	plain := interop.StartMeasured(t, nil)
	signed := startWithTenants(t)
	limited := startWithTenants(t, "quota set user:*"+rates, "quota set topic:*"+rates)
	for range 3 {
		_, withoutACL := plain.Send(0)
		_, withACL := signed.Send(0)
		_, withQuotas := limited.Send(0)
		t.Logf("without ACL %.2f µs, with it %.2f µs, with four rates too %.2f µs", withoutACL, withACL, withQuotas)
	}
}

// TestMeasureQuotaLatency reports the p99 of one user while another sends against its quota.
func TestMeasureQuotaLatency(t *testing.T) {
	b := startWithTenants(t, "quota set user:a --produce-messages 5000")
	p99 := func() time.Duration {
		report, _ := b.Send(1000)
		return time.Duration(report.Response.P99Ns)
	}
	beside := func(inFlight string) time.Duration {
		other := b.Command("a", "bench send --warmup 0s --duration 1m --connections 4 --inflight "+inFlight+" --addr "+b.Addr())
		if err := other.Start(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second) // until it has used up its burst
		latency := p99()
		_ = other.Process.Kill()
		if _ = other.Wait(); other.ProcessState.Exited() {
			t.Fatal("the other user's load has ended early")
		}
		time.Sleep(1500 * time.Millisecond) // until the broker has read the rest
		return latency
	}
	for range 3 {
		t.Logf("alone %v, beside 128 sends in flight %v, beside 16,000 %v", p99(), beside("32"), beside("4000"))
	}
}

// TestMeasureEncryptedReplication reports what a node identity costs a master with one slave.
func TestMeasureEncryptedReplication(t *testing.T) {
	startPair := func(common map[string]string) *interop.MeasuredBroker {
		settings := map[string]string{"brokerRole": "SYNC_MASTER", "inSyncReplicas": "2", "totalReplicas": "2"}
		maps.Copy(settings, common)
		master := interop.StartMeasured(t, settings)
		settings = map[string]string{"brokerRole": "SLAVE", "brokerId": "1", "namesrvAddr": master.NameServer()}
		maps.Copy(settings, common)
		slave := interop.StartMeasured(t, settings)
		testutil.Eventually(t, "the slave", func() bool { _, err := slave.Fetch("/readyz"); return err == nil })
		return master
	}
	plain := startPair(nil)
	encrypted := startPair(map[string]string{"peregrine.clusterSecret": interop.TenantPassword})
	for range 3 {
		_, inClear := plain.Send(0)
		_, withTLS := encrypted.Send(0)
		t.Logf("in clear %.2f µs, encrypted %.2f µs", inClear, withTLS)
	}
}

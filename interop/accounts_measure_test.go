//go:build measure

package interop

import (
	"io"
	"maps"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/bench"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const tenantPassword = "a-password-for-measurements-only-0123"

// measuredBroker is a broker that, with access control, has the users a and b.
type measuredBroker struct {
	*Peregrine
	t      *testing.T
	binary string
	hasACL bool
}

func startMeasured(t *testing.T, settings map[string]string) *measuredBroker {
	root, _ := os.Getwd()
	binary, err := (&Toolchain{Root: root}).PeregrineBinary(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	p, err := StartPeregrine(PeregrineOptions{Binary: binary, Dir: t.TempDir(), Settings: settings})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = p.Stop(syscall.SIGKILL) })
	return &measuredBroker{Peregrine: p, t: t, binary: binary}
}

func startWithTenants(t *testing.T, commands ...string) *measuredBroker {
	b := startMeasured(t, map[string]string{"authenticationEnabled": "true", "authorizationEnabled": "true",
		"initAuthenticationUser": `{"username":"admin","password":"` + tenantPassword + `"}`})
	b.hasACL = true
	users := []string{"user create a", "user create b", "acl grant a * --actions all", "acl grant b * --actions all"}
	for _, line := range append(users, commands...) {
		if out, err := b.command("admin", line+" -n "+b.NameServer()).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", line, err, out)
		}
	}
	return b
}

func (b *measuredBroker) command(user, line string) *exec.Cmd {
	cmd := exec.CommandContext(b.t.Context(), b.binary, append(strings.Fields(line), "--access-key", user)...)
	cmd.Env = append(os.Environ(), "PEREGRINE_SECRET_KEY="+tenantPassword)
	cmd.Stdin = strings.NewReader(tenantPassword + "\n")
	return cmd
}

// send runs user b for 3 s at a rate, or at full speed if that is 0. It also returns the broker's
// µs of CPU per message.
func (b *measuredBroker) send(rate float64) (_ *bench.Report, cpu float64) {
	o, _ := bench.OptionsOf("send")
	o.Addr = b.Addr()
	o.Topic = bench.DefaultTopic + "B"
	o.Rate = rate
	o.Warmup = 0
	o.Duration = 3 * time.Second
	if b.hasACL {
		o.Security.Credentials = wire.Credentials{AccessKey: "b", SecretKey: tenantPassword}
	}
	before, _ := sysio.CPUOf(b.Process().Pid())
	report, err := bench.Run(b.t.Context(), o, io.Discard)
	if err != nil {
		b.t.Fatal(err)
	}
	time.Sleep(300 * time.Millisecond) // for dispatch and the index
	after, _ := sysio.CPUOf(b.Process().Pid())
	return report, float64((after - before).Microseconds()) / float64(report.Acked)
}

// TestMeasureQuotaCPU reports what access control and quotas that are never reached add to a send.
func TestMeasureQuotaCPU(t *testing.T) {
	const rates = " --produce-messages 100M --produce-bytes 100G"
	plain := startMeasured(t, nil)
	signed := startWithTenants(t)
	limited := startWithTenants(t, "quota set user:*"+rates, "quota set topic:*"+rates)
	for range 3 {
		_, withoutACL := plain.send(0)
		_, withACL := signed.send(0)
		_, withQuotas := limited.send(0)
		t.Logf("without ACL %.2f µs, with it %.2f µs, with four rates too %.2f µs", withoutACL, withACL, withQuotas)
	}
}

// TestMeasureQuotaLatency reports the p99 of one user while another sends against its quota.
func TestMeasureQuotaLatency(t *testing.T) {
	b := startWithTenants(t, "quota set user:a --produce-messages 5000")
	p99 := func() time.Duration {
		report, _ := b.send(1000)
		return time.Duration(report.Response.P99Ns)
	}
	beside := func(inFlight string) time.Duration {
		other := b.command("a", "bench send --warmup 0s --duration 1m --connections 4 --inflight "+inFlight+" --addr "+b.Addr())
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
	startPair := func(common map[string]string) *measuredBroker {
		settings := map[string]string{"brokerRole": "SYNC_MASTER", "inSyncReplicas": "2", "totalReplicas": "2"}
		maps.Copy(settings, common)
		master := startMeasured(t, settings)
		settings = map[string]string{"brokerRole": "SLAVE", "brokerId": "1", "namesrvAddr": master.NameServer()}
		maps.Copy(settings, common)
		slave := startMeasured(t, settings)
		testutil.Eventually(t, "the slave", func() bool { _, err := slave.Fetch("/readyz"); return err == nil })
		return master
	}
	plain := startPair(nil)
	encrypted := startPair(map[string]string{"peregrine.clusterSecret": tenantPassword})
	for range 3 {
		_, inClear := plain.send(0)
		_, withTLS := encrypted.send(0)
		t.Logf("in clear %.2f µs, encrypted %.2f µs", inClear, withTLS)
	}
}

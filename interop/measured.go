//go:build integration && measure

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
	"peregrine/bench/generator"
	benchreport "peregrine/bench/report"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// TenantPassword is the password of the users of a MeasuredBroker.
const TenantPassword = "a-password-for-measurements-only-0123"

// MeasuredBroker is a broker that, with access control, has the users a and b.
type MeasuredBroker struct {
	*Peregrine
	T      *testing.T
	Binary string
	HasACL bool
}

// StartMeasured starts a broker for a measurement, with the given keys of broker.conf. Unless they
// say otherwise it has ASYNC_FLUSH, so that the disk's latency does not hide the cost of a feature.
func StartMeasured(t *testing.T, keys map[string]string) *MeasuredBroker {
	binary := PeregrineBinary(t)
	settings := map[string]string{"flushDiskType": "ASYNC_FLUSH"}
	maps.Copy(settings, keys)
	p, err := StartPeregrine(PeregrineOptions{Binary: binary, Dir: t.TempDir(), Settings: settings})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = p.Stop(syscall.SIGKILL) })
	return &MeasuredBroker{Peregrine: p, T: t, Binary: binary}
}

// Command returns a command of the binary that signs its requests as the given user.
func (b *MeasuredBroker) Command(user, line string) *exec.Cmd {
	cmd := exec.CommandContext(b.T.Context(), b.Binary, append(strings.Fields(line), "--access-key", user)...)
	cmd.Env = append(os.Environ(), "PEREGRINE_SECRET_KEY="+TenantPassword)
	cmd.Stdin = strings.NewReader(TenantPassword + "\n")
	return cmd
}

// Send runs user b for 3 s at a rate, or at full speed if that is 0. It also returns the broker's
// µs of CPU per message.
func (b *MeasuredBroker) Send(rate float64) (_ *benchreport.Report, cpu float64) {
	o, _ := bench.OptionsOf("send")
	o.Addr = b.Addr()
	o.Topic = generator.DefaultTopic + "B"
	o.Rate = rate
	o.Warmup = 0
	o.Duration = 3 * time.Second
	if b.HasACL {
		o.Security.Credentials = wire.Credentials{AccessKey: "b", SecretKey: TenantPassword}
	}
	before, _ := sysio.CPUOf(b.Process.Pid())
	report, err := generator.Run(b.T.Context(), o, io.Discard)
	if err != nil {
		b.T.Fatal(err)
	}
	time.Sleep(300 * time.Millisecond) // for dispatch and the index
	after, _ := sysio.CPUOf(b.Process.Pid())
	return report, float64((after - before).Microseconds()) / float64(report.Acked)
}

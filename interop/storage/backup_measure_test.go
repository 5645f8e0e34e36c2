//go:build measure

package storage

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"peregrine/bench"
	"peregrine/bench/generator"
	"peregrine/interop"
)

// TestMeasureBackup compares an unlimited backup with a cp of the same log, both up to the end of
// their syncs. It then compares the p99 of a small application beside a backup at the default rate
// with the p99 of that application alone.
func TestMeasureBackup(t *testing.T) {
	const rounds, logBytes = 3, 2 << 30
	for _, size := range []int{128, 16 << 10} {
		b := interop.StartMeasured(t, nil)
		fillLog(t, b, size, logBytes)
		backup := func(dir string, flags ...string) *exec.Cmd {
			return exec.Command(b.Binary, append([]string{"backup", dir, "-n", b.NameServer()}, flags...)...)
		}
		times := map[string][]time.Duration{}
		var peakKiB int64
		for range rounds {
			dir := t.TempDir()
			for _, step := range []struct {
				name string
				cmd  *exec.Cmd
			}{
				{"cp", exec.Command("sh", "-c", `cp -r "$0" "$1" && sync "$1"/*`, filepath.Join(b.StoreDir(), "commitlog"), dir+"/cp")},
				{"backup", backup(dir+"/backup", "--rate", "unlimited")},
				{"second backup", backup(dir + "/backup")},
			} {
				began := time.Now()
				if output, err := step.cmd.CombinedOutput(); err != nil {
					t.Fatalf("%s: %v\n%s", step.name, err, output)
				}
				times[step.name] = append(times[step.name], time.Since(began))
				peakKiB = max(peakKiB, step.cmd.ProcessState.SysUsage().(*syscall.Rusage).Maxrss)
			}
			interop.Must(t, os.RemoveAll(dir))
			syscall.Sync()

			alone, _ := b.Send(1000)
			running := backup(t.TempDir())
			interop.Must(t, running.Start())
			beside, _ := b.Send(1000)
			interop.Must(t, running.Process.Kill())
			_ = running.Wait() // it reports the kill
			times["p99 alone"] = append(times["p99 alone"], time.Duration(alone.Response.P99Ns))
			times["p99 beside"] = append(times["p99 beside"], time.Duration(beside.Response.P99Ns))
		}
		t.Logf("messages of %d B: %v; peak memory %d MiB", size, times, peakKiB>>10)
		median := func(name string) float64 { return slices.Sorted(slices.Values(times[name]))[rounds/2].Seconds() }
		if median("cp") < 0.7*median("backup") || peakKiB > 100<<10 || median("p99 beside") > 2*median("p99 alone") {
			t.Error("want 0.7 of the rate of cp, under 100 MiB, and at most twice the p99")
		}
		interop.Must(t, b.Stop(syscall.SIGTERM))
	}
}

// fillLog sends messages of a size until the log has about logBytes.
func fillLog(t *testing.T, b *interop.MeasuredBroker, size int, logBytes int64) {
	const recordOverhead = 150
	o, _ := bench.OptionsOf("send")
	o.Addr = b.Addr()
	o.Size = size
	o.Warmup = 0
	o.Duration = time.Second
	for sent := int64(0); sent < logBytes; {
		report, err := generator.Run(t.Context(), o, io.Discard)
		interop.Must(t, err)
		sent += int64(report.Acked) * int64(size+recordOverhead)
	}
	syscall.Sync()
}

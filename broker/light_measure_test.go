//go:build measure

package broker_test

import (
	"fmt"
	"os"
	"runtime/debug"
	"syscall"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/produce"
	"peregrine/internal/sysio"
	"peregrine/store/kv"
	"peregrine/store/light"
	"peregrine/wire"
)

// Each of a million light queues gets two messages, in random order. Memory and CPU are those of
// the whole test process, which also produces the messages.
func TestMeasureLightQueues(t *testing.T) {
	const queues, rounds, rssMax, restartMax = 1_000_000, 2, 500 << 20, 5 * time.Second
	dir, settings := t.TempDir(), append([]string{"messageIndexEnable=false"}, LightSettings...)
	name := func(i int) string { return fmt.Sprintf("%%LMQ%%device-%08d", i) }
	used := func() time.Duration {
		var u syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
		return time.Duration(u.Utime.Nano() + u.Stime.Nano())
	}
	run := func(what string, work func(t *testing.T, b *Broker, sample func())) {
		t.Run(what, func(t *testing.T) { // its end releases the broker
			for range 3 { // pools and cleanups delay that
				time.Sleep(100 * time.Millisecond)
				debug.FreeOSMemory()
			}
			var peak int64
			sample := func() {
				rss, _ := sysio.RssAnonOf(os.Getpid())
				peak = max(peak, rss)
			}
			began := time.Now()
			b := Start(t, InDir(dir), With(settings...))
			start := time.Since(began)
			sample()
			work(t, b, sample)
			stats, stopping := b.Parts().Light.Stats(), time.Now()
			b.Shutdown()
			t.Logf("start %v, stop %v, peak RssAnon %d MiB, %d queues in %d MiB of disk", start, time.Since(stopping), peak>>20,
				stats.Queues, stats.Store.DiskBytes>>20)
			if stats.Queues != queues || peak > rssMax || start > restartMax && what != "rebuild" {
				t.Errorf("want %d queues in %d MiB, and a start within %v", queues, rssMax>>20, restartMax)
			}
		})
	}
	run("send", func(t *testing.T, b *Broker, sample func()) {
		Dial(t, b.Addr, wire.EncodingBinary).CreateTopic("T", 1)
		batch, body := b.Parts().Produce.NewBatch(), make([]byte, 128)
		cpu := used()
		for sent := 0; sent < rounds*queues; {
			h := SendHeader("T", 0, ToLight(name(sent*387_799%queues)))
			if err := batch.Add(&produce.Request{Header: h, Body: body, BornHost: &brokertest.Host}); err != nil {
				time.Sleep(10 * time.Millisecond) // flow control
			} else if sent++; batch.Len() == 1000 {
				batch.Commit()
				batch.Reset()
				b.Parts().Engine.WakeDispatcher()
				sample()
			}
		}
		for ; b.Parts().Light.Behind() > 0; time.Sleep(10 * time.Millisecond) {
			sample()
		}
		t.Logf("%v of CPU per message", (used()-cpu)/(rounds*queues))
	})
	read := func(t *testing.T, b *Broker, sample func()) {
		c, began := Dial(t, b.Addr, wire.EncodingBinary), time.Now()
		const pulls = 20_000
		for i := range pulls {
			if got := Records(t, c.Pull(PullHeader(name(i*387_799%queues), 0, 0, "*")).Body); len(got) != rounds {
				t.Fatalf("a queue has %d messages", len(got))
			}
			if i%100 == 0 {
				sample()
			}
		}
		t.Logf("%v per pull of an idle queue", time.Since(began)/pulls)
	}
	run("restart", read)
	if err := kv.Remove(sysio.OS{}, light.Dir(dir)); err != nil {
		t.Fatal(err)
	}
	run("rebuild", read)
}

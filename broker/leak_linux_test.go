package broker_test

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// resources is the resource usage of this process.
type resources struct {
	goroutines, descriptors, mappings int
	memoryBytes                       int64 // reachable heap and stacks
}

func (h resources) exceeds(base resources) bool {
	return h.goroutines > base.goroutines || h.descriptors > base.descriptors || h.memoryBytes > base.memoryBytes+heldBytesMax
}

// heldBytesMax is the memory growth allowed for pools and fragmentation. One leaked broker exceeds
// it.
const heldBytesMax = 2 << 20

// currentResources measures the usage. It counts only mappings of files below dir.
func currentResources(t *testing.T, dir string) resources {
	t.Helper()
	runtime.GC() // pools are emptied by the second cycle
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	maps, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		t.Fatal(err)
	}
	files, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	return resources{runtime.NumGoroutine(), len(files), strings.Count(string(maps), dir), int64(m.HeapAlloc + m.StackInuse)}
}

// A stopped broker releases its goroutines, descriptors, mappings and memory.
func TestStopReleasesResources(t *testing.T) {
	dir := t.TempDir()
	round := func(n int) {
		t.Run(fmt.Sprint(n), func(t *testing.T) { // a subtest, so that its cleanups drop their references
			b := Start(t, InDir(dir), With(SmallFiles, "enableConsumeQueueExt=true"))
			c := Dial(t, b.Addr, wire.EncodingBinary)
			topic := fmt.Sprint("Topic", n%3)
			for i := range 30 {
				c.MustSend(SendHeader(topic, 0, fmt.Sprintf("TAGS\x01A\x02KEYS\x01k%d\x02", i)), make([]byte, 20<<10))
				c.MustSend(SendHeader(topic, 0, "DELAY\x011\x02"), []byte("later"))
			}
			c.Drain(topic, 0, 0, 30)
			if currentResources(t, dir).mappings == 0 {
				t.Fatal("found no mapping of a running broker, so the test cannot detect leaks")
			}
			if n%3 == 2 {
				if cmd := c.Call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: topic}, nil); cmd.Code != 0 {
					t.Fatalf("delete: %d %s", cmd.Code, cmd.Remark)
				}
			}
			c.Close()
			if !b.Shutdown() {
				t.Fatal("the stop was not clean")
			}
		})
	}
	for n := range 5 {
		round(n)
	}
	base := currentResources(t, dir)
	more := testutil.Rounds(4, 20)
	for n := range more {
		round(n)
	}
	after := currentResources(t, dir)
	for deadline := time.Now().Add(30 * time.Second); after.exceeds(base) && time.Now().Before(deadline); after = currentResources(t, dir) {
		time.Sleep(100 * time.Millisecond) // workers of gnet's pool end after seconds of idling
	}
	if after.exceeds(base) || after.mappings != 0 {
		t.Errorf("resource usage has grown")
	}
	t.Logf("after 5 brokers: %+v, after %d more: %+v", base, more, after)
}

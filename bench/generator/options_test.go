package generator

import (
	"os"
	"strings"
	"testing"
	"time"

	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// The size limit applies to the encoded batch, not only to its bodies.
func TestLargestBatchFitsABroker(t *testing.T) {
	o := DefaultOptions()
	o.Batch, o.Keys = 64, true
	for o.Size = workload.BodyBytesMax / o.Batch; o.Check() != nil; o.Size-- {
	}
	f, err := requests.NewFrames(o.frameSpec(&target{queues: 1}), message.Host{}, os.Getpid(), 0)
	if err != nil {
		t.Fatal(err)
	}
	if len(f.Body) > workload.BodyBytesMax || len(f.Body)+o.Batch <= workload.BodyBytesMax {
		t.Errorf("%d bodies of %d bytes encode to %d", o.Batch, o.Size, len(f.Body))
	}
}

func TestExamplesCanBeDriven(t *testing.T) {
	for _, name := range strings.Fields(strings.NewReplacer(",", "", " or", "").Replace(workload.Examples)) {
		w, err := workload.Load(name)
		if err == nil {
			_, err = StreamOptions(w, DefaultOptions())
		}
		if err != nil {
			t.Error(err)
		}
	}
}

func TestAKeyMustBeOneShortWord(t *testing.T) {
	for _, o := range []func(*Options){
		func(o *Options) { o.Keys, o.Key = true, "hot" },
		func(o *Options) { o.Key = "two keys" },
		func(o *Options) { o.Key = "a\x01b" },
		func(o *Options) { o.Key = strings.Repeat("k", keyBytesMax+1) },
	} {
		opts := DefaultOptions()
		o(&opts)
		if err := opts.Check(); err == nil || !strings.Contains(err.Error(), "--key") {
			t.Errorf("keys %v key %.20q: %v", opts.Keys, opts.Key, err)
		}
	}
}

func TestAStreamHasTheProcessingTimeAndWaitsForItsDelay(t *testing.T) {
	o := optionsOfStream(DefaultOptions(), &workload.Stream{Batch: 1, Groups: 1, Delay: time.Minute, Processing: time.Second})
	testutil.Equal(t, "the processing time and the drain", []time.Duration{o.Processing, o.Drain},
		[]time.Duration{time.Second, 70 * time.Second})
}

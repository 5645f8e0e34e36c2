package generator

import (
	"bytes"
	"context"
	"io"
	"os"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

// startRelay returns a relay, and a function that stops it and returns its error.
func startRelay(t *testing.T, dir string, change func(*Relay)) (addr string, stop func() error) {
	s, err := NewRelay("127.0.0.1:0", dir)
	testutil.Must(t, err)
	change(s)
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- s.Serve(ctx) }()
	return s.Addr, func() error {
		cancel()
		return <-result
	}
}

func TestDurableRelayAcknowledgesNothingThatItCannotWrite(t *testing.T) {
	addr, stop := startRelay(t, t.TempDir(), func(s *Relay) { s.log.file.Close() })
	o := DefaultOptions()
	o.Addr = addr
	o.Warmup = 0
	o.Duration = 50 * time.Millisecond
	if rep, _ := Run(t.Context(), o, io.Discard); rep != nil && rep.Acked > 0 {
		t.Errorf("%d sends were acknowledged", rep.Acked)
	}
	if err := stop(); err == nil {
		t.Error("the relay has reported no error")
	}
}

func TestRelayLogHasEveryByteAfterASync(t *testing.T) {
	l := &relayLog{buffer: make([]byte, 0, 16<<10)}
	file, err := os.Create(t.TempDir() + "/log")
	testutil.Must(t, err)
	defer file.Close()
	l.file = file
	var want []byte
	for i, size := range []int{1, 4095, 100, 9000, 40_000} {
		record := bytes.Repeat([]byte{byte(i + 1)}, size)
		want = append(want, record...)
		l.append(record)
		testutil.Must(t, l.sync())
		got := make([]byte, len(want))
		_, err := file.ReadAt(got, 0)
		testutil.Must(t, err)
		testutil.Equal(t, "the file has all records", bytes.Equal(got, want), true)
	}
}

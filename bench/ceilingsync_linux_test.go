package bench

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// startGroupCommit starts a ceiling server that syncs to a one-page file on x.
func startGroupCommit(t *testing.T, x *faultfs.FS) (addr string, failed chan error) {
	t.Helper()
	f, err := x.OpenFile("/log", os.O_CREATE|os.O_RDWR, 0o600)
	if err == nil {
		err = f.Allocate(0, sysio.PageSize)
	}
	if err != nil {
		t.Fatal(err)
	}
	g, err := newGroupCommit(f, sysio.PageSize)
	if err != nil {
		t.Fatal(err)
	}
	failed = make(chan error, 1)
	addr, _ = startCeiling(t, func(ctx context.Context, addr string, ready func(string)) error {
		go func() { failed <- g.run(ctx) }() // ends with ctx
		return serveCeiling(ctx, addr, 1, g, ready)
	})
	return addr, failed
}

func TestGroupCommitRespondsAfterSync(t *testing.T) {
	x := faultfs.New()
	addr, _ := startGroupCommit(t, x)
	gate := faultfs.NewGate()
	defer x.Inject(faultfs.Fault{Op: faultfs.OpSyncRange, Gate: gate, Times: 1})()
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	const requests = 100 // enough to wrap around the file
	frame := wire.AppendCommand(nil,
		&wire.Command{Code: int32(wire.RequestSendMessageV2), Encoding: wire.EncodingBinary, Body: make([]byte, 100)})
	var all []byte
	for range requests {
		all = append(all, frame...)
	}
	if _, err := c.Write(all); err != nil {
		t.Fatal(err)
	}
	gate.Await(t, 1)
	var b [1 << 10]byte
	_ = c.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
	if n, err := c.Read(b[:]); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("%d bytes before the sync ended, %v", n, err)
	}
	// Other requests do not wait for the sync.
	reader, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	_ = reader.SetDeadline(time.Now().Add(10 * time.Second))
	if _, err := reader.Write(wire.AppendCommand(nil,
		&wire.Command{Code: int32(wire.RequestGetMinOffset), Encoding: wire.EncodingBinary})); err != nil {
		t.Fatal(err)
	}
	if _, err := reader.Read(b[:]); err != nil {
		t.Errorf("request while sends are held: %v", err)
	}
	gate.Open()
	_ = c.SetReadDeadline(time.Now().Add(10 * time.Second))
	for range requests {
		if _, err := io.ReadFull(c, b[:4]); err != nil {
			t.Fatal(err)
		}
		if _, err := io.CopyN(io.Discard, c, int64(b[2])<<8|int64(b[3])); err != nil {
			t.Fatal(err)
		}
	}
}

func TestGroupCommitEndsWithAFailedSync(t *testing.T) {
	x := faultfs.New()
	addr, failed := startGroupCommit(t, x)
	defer x.Inject(faultfs.Fault{Op: faultfs.OpSyncRange, Err: syscall.EIO})()
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Write(wire.AppendCommand(nil,
		&wire.Command{Code: int32(wire.RequestSendMessageV2), Encoding: wire.EncodingBinary})); err != nil {
		t.Fatal(err)
	}
	if err := <-failed; !errors.Is(err, syscall.EIO) {
		t.Errorf("ended with %v", err)
	}
}

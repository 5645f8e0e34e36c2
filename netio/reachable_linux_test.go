//go:build !portable

package netio

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/internal/testutil"
)

func TestKernelTellsABusyPeerFromAVanishedOne(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	connect := func() (ours, peers int) {
		peer, err := net.Dial("tcp", listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		accepted, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}
		return socketOf(t, accepted), socketOf(t, peer)
	}

	// This peer reads nothing, until even its receive window is full.
	busy, _ := connect()
	for err == nil {
		_, err = unix.Write(busy, make([]byte, 64<<10))
	}

	// This peer's kernel drops every segment for too low a TTL, and so acknowledges none. A socket
	// filter would do the same, but newer kernels allow that only to root.
	vanished, peer := connect()
	if err := unix.SetsockoptInt(peer, unix.IPPROTO_IP, unix.IP_MINTTL, 255); err != nil {
		t.Fatal(err)
	}
	if _, err := unix.Write(vanished, []byte("ping")); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the vanished peer to count as unreachable", func() bool { return !isAcknowledged(vanished) })
	testutil.Eventually(t, "the busy peer to count as reachable", func() bool { return isAcknowledged(busy) })
}

// socketOf returns the socket of conn, which stays open until the test ends.
func socketOf(t *testing.T, conn net.Conn) (fd int) {
	t.Cleanup(func() { conn.Close() })
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err == nil {
		err = raw.Control(func(descriptor uintptr) { fd = int(descriptor) })
	}
	if err != nil {
		t.Fatal(err)
	}
	return fd
}

//go:build !portable

package sysio

import (
	"net"
	"os"
	"path/filepath"
	"testing"
)

func TestProcFieldErrors(t *testing.T) {
	if _, err := procField("/proc/meminfo", "NoSuchField:"); err == nil {
		t.Error("no error for a missing field")
	}
	if _, err := procField("/proc/no/such/file", "X:"); err == nil {
		t.Error("no error for a missing file")
	}
}

func TestKernelAtLeast(t *testing.T) {
	if !kernelAtLeast(2, 6) || kernelAtLeast(999, 0) {
		t.Error("kernel version is not between 2.6 and 999")
	}
}

func TestReadAheadOfThisDirectory(t *testing.T) {
	if n, err := readAheadOf(t.TempDir()); err == nil && (n < 0 || n > 1<<30) {
		t.Errorf("%d bytes", n)
	}
	if _, err := readAheadOf(filepath.Join(t.TempDir(), "none")); err == nil {
		t.Error("no error for a missing path")
	}
}

// Only the process with the socket listens on its port, and only as long as the socket is open.
func TestListensOn(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "::1"} {
		l, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
		if err != nil {
			t.Log("this machine has no", host)
			continue
		}
		port := l.Addr().(*net.TCPAddr).AddrPort().Port()
		if yes, err := ListensOn(os.Getpid(), port); !yes || err != nil {
			t.Errorf("%s: %v, %v", l.Addr(), yes, err)
		}
		if yes, _ := ListensOn(os.Getppid(), port); yes {
			t.Errorf("%s: another process listens, too", l.Addr())
		}
		l.Close()
		if yes, err := ListensOn(os.Getpid(), port); yes || err != nil {
			t.Errorf("%s is closed: %v, %v", l.Addr(), yes, err)
		}
	}
}

package testutil

import (
	"strconv"
	"testing"

	"peregrine/internal/sysio"
)

// FreePort returns a port of 127.0.0.1 that other tests will not get; see sysio.ReservePort.
func FreePort(t testing.TB) string {
	t.Helper()
	port, err := sysio.ReservePort("127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	return strconv.Itoa(port)
}

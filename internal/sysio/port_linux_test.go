package sysio

import (
	"fmt"
	"net"
	"testing"
)

// Without the reservation, more than ten of these listeners would get one of the ports.
func TestReservedPortGoesOnlyToAListenerThatNamesIt(t *testing.T) {
	listenOn := func(port int) int {
		listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		return listener.Addr().(*net.TCPAddr).Port
	}
	reserved := map[int]bool{}
	for range 500 {
		port, err := ReservePort("127.0.0.1")
		if err != nil {
			t.Fatal(err)
		}
		reserved[port] = true
	}
	for range 500 {
		if port := listenOn(0); reserved[port] {
			t.Fatalf("port %d was given away", port)
		}
	}
	for port := range reserved {
		listenOn(port)
	}
}

package interop

import (
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

// The range is below the usual ephemeral ports, so that an outgoing connection cannot take a port
// before the child binds it or while a broker restarts.
const (
	portFrom  = 12000
	portTo    = 31000
	portTries = 200
)

const loopback = "127.0.0.1"

// reservedPorts records the ports already handed out. They appear free while their broker is not
// running.
var reservedPorts = struct {
	mu  sync.Mutex
	set map[int]bool
}{set: map[int]bool{}}

// freePorts reserves a free port together with its neighbours at the given distances. A broker on
// port p also uses p-2 (VIP) and p+1 (HA).
func freePorts(distances ...int) (int, error) {
	distances = append(distances, 0)
	reservedPorts.mu.Lock()
	defer reservedPorts.mu.Unlock()
	for range portTries {
		port := portFrom + rand.IntN(portTo-portFrom)
		if portsFree(port, distances) {
			for _, distance := range distances {
				reservedPorts.set[port+distance] = true
			}
			return port, nil
		}
	}
	return 0, errors.New("no free ports found")
}

func portsFree(port int, distances []int) bool {
	for _, distance := range distances {
		if reservedPorts.set[port+distance] {
			return false
		}
		listener, err := net.Listen("tcp", address(port+distance))
		if err != nil {
			return false
		}
		listener.Close()
	}
	return true
}

func address(port int) string { return net.JoinHostPort(loopback, strconv.Itoa(port)) }

// brokerPorts are the ports of one broker and its name server.
type brokerPorts struct{ broker, nameServer, grpc int }

// FreePort returns a free loopback port. It never returns the same port twice.
func FreePort() (int, error) { return freePorts() }

func newBrokerPorts() (ports brokerPorts, err error) {
	if ports.broker, err = freePorts(-2, 1); err != nil {
		return ports, err
	}
	if ports.grpc, err = freePorts(); err != nil {
		return ports, err
	}
	ports.nameServer, err = freePorts()
	return ports, err
}

package interop

import (
	"errors"
	"math/rand/v2"
	"net"
	"slices"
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

// Loopback is the address on which the servers of a test listen.
const Loopback = "127.0.0.1"

// reservations holds a UDP socket for each TCP port that this process has handed out. A TCP port
// appears free while its broker is not running. The UDP socket with the same number tells this
// process, and suites that run at the same time, that the port is taken. The sockets are kept here
// because the garbage collector would close them otherwise.
var reservations struct {
	mu      sync.Mutex
	sockets []net.PacketConn
}

// FreePorts reserves a free port together with its neighbours at the given distances. A broker on
// port p also uses p-2 (VIP) and p+1 (HA).
func FreePorts(distances ...int) (int, error) {
	if !slices.Contains(distances, 0) {
		distances = append(distances, 0)
	}
	for range portTries {
		port := portFrom + rand.IntN(portTo-portFrom)
		if reservePorts(port, distances) {
			return port, nil
		}
	}
	return 0, errors.New("no free ports found")
}

// reservePorts reserves either all the ports at the given distances from port, or none of them.
func reservePorts(port int, distances []int) bool {
	var sockets []net.PacketConn
	for _, distance := range distances {
		socket, err := reservePort(port + distance)
		if err != nil {
			for _, reserved := range sockets {
				reserved.Close()
			}
			return false
		}
		sockets = append(sockets, socket)
	}
	reservations.mu.Lock()
	defer reservations.mu.Unlock()
	reservations.sockets = append(reservations.sockets, sockets...)
	return true
}

// reservePort fails if the port is reserved, or if any program listens on it.
func reservePort(port int) (net.PacketConn, error) {
	socket, err := net.ListenPacket("udp", Address(port))
	if err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", Address(port))
	if err != nil {
		socket.Close()
		return nil, err
	}
	listener.Close()
	return socket, nil
}

// Address returns the HOST:PORT of a port on Loopback.
func Address(port int) string { return net.JoinHostPort(Loopback, strconv.Itoa(port)) }

// BrokerPorts are the ports of one broker and its name server.
type BrokerPorts struct{ Broker, NameServer, GRPC int }

// FreePort returns a free loopback port. It never returns the same port twice.
func FreePort() (int, error) { return FreePorts() }

// NewBrokerPorts reserves the ports for one broker, including its VIP and HA ports.
func NewBrokerPorts() (ports BrokerPorts, err error) {
	if ports.Broker, err = FreePorts(-2, 1); err != nil {
		return ports, err
	}
	if ports.GRPC, err = FreePorts(); err != nil {
		return ports, err
	}
	ports.NameServer, err = FreePorts()
	return ports, err
}

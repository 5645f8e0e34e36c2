//go:build integration

package replication

import (
	"bytes"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"peregrine/interop"
)

// network can partition nodes without privileges. Like TCP, it holds back the bytes and the end of
// a connection while its link is down, and delivers them late.
type network struct {
	mu      sync.Mutex
	changed sync.Cond
	down    func(interop.Link) bool // nil if all are up
	pids    map[*interop.Replica]int
}

func newNetwork(t *testing.T, g *interop.Group) *network {
	n := &network{pids: map[*interop.Replica]int{}}
	n.changed.L = &n.mu
	t.Cleanup(func() { n.Cut(nil) })
	for i, r := range g.Replicas {
		for _, target := range []string{r.Addr(), interop.Address(r.Ports.Broker + 1), g.NameServers[i], g.Controllers[i]} {
			listener, err := net.Listen("tcp", strings.Replace(target, interop.Loopback, interop.NetworkHost, 1))
			interop.Must(t, err)
			t.Cleanup(func() { listener.Close() })
			go func() {
				for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
					go n.serve(near, target, interop.Link{To: r, HA: target == interop.Address(r.Ports.Broker+1)})
				}
			}()
		}
	}
	return n
}

// Cut takes down the links that down selects, and restores the others.
func (n *network) Cut(down func(interop.Link) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down = down
	n.changed.Broadcast()
}

// Attach lets a node's current process use the network.
func (n *network) Attach(r *interop.Replica) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.pids[r] = r.Process.Pid()
}

func (n *network) pass(l interop.Link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for n.down != nil && l.From != l.To && n.down(l) {
		n.changed.Wait()
	}
}

func (n *network) serve(near net.Conn, target string, l interop.Link) {
	defer near.Close()
	if l.From = n.dialer(near); l.From == nil {
		return
	}
	back := interop.Link{From: l.To, To: l.From, HA: l.HA}
	n.pass(l)
	n.pass(back)
	far, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer far.Close()
	var both sync.WaitGroup
	both.Go(func() { n.copy(far, near, l) })
	both.Go(func() { n.copy(near, far, back) })
	both.Wait()
}

func (n *network) copy(to, from net.Conn, l interop.Link) {
	defer to.Close()
	for buf := make([]byte, 16<<10); ; {
		count, err := from.Read(buf)
		if n.pass(l); err != nil {
			return
		}
		if _, err := to.Write(buf[:count]); err != nil {
			return
		}
	}
}

// dialer returns the node that holds the other end of conn, or nil if none does any more. All
// connections come from the same IP address, so it has to ask the kernel.
func (n *network) dialer(conn net.Conn) *interop.Replica {
	ends := fmt.Appendf(nil, ":%04X 0200007F:%04X ", conn.RemoteAddr().(*net.TCPAddr).Port, conn.LocalAddr().(*net.TCPAddr).Port)
	for range 3 { // the table is no snapshot
		table, _ := os.ReadFile("/proc/net/tcp")
		_, row, found := bytes.Cut(table, ends)
		if row, _, _ = bytes.Cut(row, []byte("\n")); !found {
			continue
		}
		socket := "socket:[" + strings.Fields(string(row))[6] + "]"
		n.mu.Lock()
		pids := maps.Clone(n.pids)
		n.mu.Unlock()
		for r, pid := range pids {
			files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
			for _, file := range files {
				if target, _ := os.Readlink(file); target == socket {
					return r
				}
			}
		}
		break
	}
	return nil
}

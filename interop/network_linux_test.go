//go:build integration

package interop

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
)

// link is one direction of a connection between two nodes.
type link struct {
	from, to *replica
	ha       bool
}

// network can partition nodes without privileges. Like TCP, it holds back the bytes and the end of
// a connection while its link is down, and delivers them late.
type network struct {
	mu      sync.Mutex
	changed sync.Cond
	down    func(link) bool // nil if all are up
	pids    map[*replica]int
}

func newNetwork(t *testing.T, g *group) *network {
	n := &network{pids: map[*replica]int{}}
	n.changed.L = &n.mu
	t.Cleanup(func() { n.cut(nil) })
	for i, r := range g.replicas {
		for _, target := range []string{r.addr(), address(r.ports.broker + 1), g.nameServers[i], g.controllers[i]} {
			listener, err := net.Listen("tcp", strings.Replace(target, loopback, networkHost, 1))
			must(t, err)
			t.Cleanup(func() { listener.Close() })
			go func() {
				for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
					go n.serve(near, target, link{to: r, ha: target == address(r.ports.broker+1)})
				}
			}()
		}
	}
	return n
}

// cut takes down the links that down selects, and restores the others.
func (n *network) cut(down func(link) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down = down
	n.changed.Broadcast()
}

// attach lets a node's current process use the network.
func (n *network) attach(r *replica) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.pids[r] = r.process.Pid()
}

func (n *network) pass(l link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for n.down != nil && l.from != l.to && n.down(l) {
		n.changed.Wait()
	}
}

func (n *network) serve(near net.Conn, target string, l link) {
	defer near.Close()
	if l.from = n.dialer(near); l.from == nil {
		return
	}
	back := link{l.to, l.from, l.ha}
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

func (n *network) copy(to, from net.Conn, l link) {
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
func (n *network) dialer(conn net.Conn) *replica {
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

//go:build full

package cluster

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/interop"
)

// balancer is haproxy with deploy/haproxy.cfg, on a machine of its own.
type balancer struct {
	interop.Machine
	t *testing.T
}

func newBalancer(t *testing.T, network *interop.Namespaces) *balancer {
	interop.Must(t, interop.FindPrograms("haproxy"))
	return &balancer{Machine: network.AddMachine(), t: t}
}

func (b *balancer) adminAddr() string { return b.IP + ":9999" }

// start takes the addresses of three nodes.
func (b *balancer) start(nodes ...string) {
	t := b.t
	dir := interop.LogDir(t, "haproxy")
	interop.Must(t, os.WriteFile(filepath.Join(dir, "admin.cfg"), []byte("global\n stats socket ipv4@"+b.adminAddr()+" level admin\n"),
		0o644))
	cmd := interop.Command(dir, "ip", "netns", "exec", b.Namespace, "haproxy", "-f", "admin.cfg", "-f", deployFile("haproxy.cfg"))
	for i, ip := range nodes {
		cmd.Env = append(cmd.Env, fmt.Sprintf("NODE%d=%s", i, ip))
	}
	process, err := interop.StartProcess("haproxy", filepath.Join(dir, "haproxy.log"), cmd, nil)
	interop.Must(t, err)
	t.Cleanup(func() {
		if process.Kill(); t.Failed() {
			t.Log(interop.LogTail(process.LogFile))
		}
	})
	interop.Await(t, "haproxy", func() error { return b.ask("show info", "Name: HAProxy") })
}

// move gives a node another address, as a Service follows a pod.
func (b *balancer) move(node int, ip string) {
	for _, server := range []string{"clients/n%d", "clients/n%d-alive", "alive/n%d"} {
		interop.Must(b.t, b.ask(fmt.Sprintf("set server "+server+" addr %s", node, ip), "IP changed"))
	}
}

// setState keeps new connections from some nodes with "drain", and undoes that with "ready".
func (b *balancer) setState(state string, nodes ...int) {
	for _, node := range nodes {
		interop.Must(b.t, b.ask(fmt.Sprintf("set server clients/n%d state %s", node, state), "\n"))
	}
}

func (b *balancer) ask(request, want string) error {
	conn, err := net.Dial("tcp", b.adminAddr())
	if err != nil {
		return err
	}
	defer conn.Close()
	fmt.Fprintln(conn, request)
	answer, err := io.ReadAll(conn)
	return interop.Unless(strings.HasPrefix(string(answer), want), "%s: %q, %v", request, answer, err)
}

//go:build full

package interop

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// balancer is haproxy with deploy/haproxy.cfg, on a machine of its own.
type balancer struct {
	machine
	t *testing.T
}

func newBalancer(t *testing.T, network *namespaces) *balancer {
	must(t, haveAll("haproxy"))
	return &balancer{machine: network.addMachine(), t: t}
}

func (b *balancer) adminAddr() string { return b.ip + ":9999" }

// start takes the addresses of three nodes.
func (b *balancer) start(nodes ...string) {
	t := b.t
	dir := logDir(t, "haproxy")
	must(t, os.WriteFile(filepath.Join(dir, "admin.cfg"), []byte("global\n stats socket ipv4@"+b.adminAddr()+" level admin\n"), 0o644))
	cmd := command(dir, "ip", "netns", "exec", b.namespace, "haproxy", "-f", "admin.cfg", "-f", deployFile("haproxy.cfg"))
	for i, ip := range nodes {
		cmd.Env = append(cmd.Env, fmt.Sprintf("NODE%d=%s", i, ip))
	}
	process, err := StartProcess("haproxy", filepath.Join(dir, "haproxy.log"), cmd, nil)
	must(t, err)
	t.Cleanup(func() {
		if process.kill(); t.Failed() {
			t.Log(LogTail(process.LogFile))
		}
	})
	await(t, "haproxy", func() error { return b.ask("show info", "Name: HAProxy") })
}

// move gives a node another address, as a Service follows a pod.
func (b *balancer) move(node int, ip string) {
	for _, server := range []string{"clients/n%d", "clients/n%d-alive", "alive/n%d"} {
		must(b.t, b.ask(fmt.Sprintf("set server "+server+" addr %s", node, ip), "IP changed"))
	}
}

// setState keeps new connections from some nodes with "drain", and undoes that with "ready".
func (b *balancer) setState(state string, nodes ...int) {
	for _, node := range nodes {
		must(b.t, b.ask(fmt.Sprintf("set server clients/n%d state %s", node, state), "\n"))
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
	return unless(strings.HasPrefix(string(answer), want), "%s: %q, %v", request, answer, err)
}

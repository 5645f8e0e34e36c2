//go:build full

package interop

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// newIdentityGroup prepares three nodes without users. Their certificates are from ca, if any.
func newIdentityGroup(t *testing.T, ca *tlstest.Authority, settings ...conf) *group {
	peregrineOnly(t)
	g := newGroup(t, loopback, settings...)
	for _, r := range g.replicas {
		if ca != nil {
			r.conf = merged(r.conf, conf{"peregrine.nodeCertPath": r.dir + "/node.pem", "peregrine.nodeKeyPath": r.dir + "/node.key",
				"peregrine.nodeTrustCertPath": r.dir + "/nodes.pem"})
			r.replaceFile("peregrine.nodeTrustCertPath", ca.File)
			r.renew(ca)
		}
	}
	return g
}

// replaceFile writes the concatenated sources to the file that a key names.
func (r *replica) replaceFile(key string, sources ...string) {
	var all []byte
	for _, path := range sources {
		data, err := os.ReadFile(path)
		must(r.t, err)
		all = append(all, data...)
	}
	must(r.t, os.WriteFile(r.conf[key], all, 0o600))
}

func (r *replica) renew(ca *tlstest.Authority) {
	files := ca.Issue(tlsconfig.NodeName)
	r.replaceFile("peregrine.nodeCertPath", files.Cert)
	r.replaceFile("peregrine.nodeKeyPath", files.Key)
}

// steadySender sends numbers through all nodes in turn, and repeats each until it is acknowledged.
// Each send has a new connection, so a slave needs a new node handshake to forward it.
type steadySender struct {
	g       *group
	loops   *loop.Group
	acked   atomic.Int64
	through [3]atomic.Int64
}

func startSteadySender(g *group) *steadySender {
	for _, topic := range []string{"Steady", "Probe"} {
		g.awaitInSync().createTopic(topic, 1)
	}
	s := &steadySender{g: g, loops: loop.NewGroup(g.t.Context())}
	g.t.Cleanup(s.loops.Stop)
	s.loops.Go(func(ctx context.Context) {
		for i := 0; loop.Sleep(ctx, 5*time.Millisecond); i = (i + 1) % len(g.replicas) {
			if _, err := g.replicas[i].send("Steady", "", fmt.Sprint(s.acked.Load())); err == nil {
				s.acked.Add(1)
				s.through[i].Add(1)
			}
		}
	})
	return s
}

// awaitHealthy returns the master once all nodes are in sync and take sends.
func (s *steadySender) awaitHealthy() *replica {
	s.g.t.Helper()
	for i, r := range s.g.replicas {
		before := s.through[i].Load()
		await(s.g.t, fmt.Sprint("sends through ", r), func() error { return unless(s.through[i].Load() > before+3, "too few") })
	}
	return s.g.awaitInSync()
}

// finish kills the master, and requires that its successor has every acknowledged message.
func (s *steadySender) finish() {
	successor := s.g.failOver(s.awaitHealthy())
	s.loops.Stop()
	await(s.g.t, "the acknowledged messages", func() error {
		count, err := successor.bodies("Steady")
		for i := range s.acked.Load() {
			if count[fmt.Sprint(i, ".")] == 0 {
				return fmt.Errorf("%d is missing: %v", i, err)
			}
		}
		return nil
	})
}

// isNodeAt reports whether r serves a request over the node handshake of an identity.
func isNodeAt(r *replica, identity ...string) bool {
	_, peers := tlstest.Node(r.t, identity...)
	probe := replica{host: r.host, ports: r.ports, security: wireclient.Security{Peers: peers}}
	_, err := probe.call(wire.RequestGetBrokerRuntimeInfo, nil, "")
	return err == nil
}

func certificateSettings(files tlsconfig.Files) []string {
	return []string{"peregrine.nodeCertPath=" + files.Cert, "peregrine.nodeKeyPath=" + files.Key, "peregrine.nodeTrustCertPath=" + files.CA}
}

func TestNodeCertificatesFailOverAndRotate(t *testing.T) {
	t.Parallel()
	old, next := tlstest.NewAuthority(t), tlstest.NewAuthority(t)
	g := newIdentityGroup(t, old, conf{"peregrine.controllerAllow": loopback}).start()
	sender := startSteadySender(g)

	// The master loses its disk, and returns by a snapshot.
	first := sender.awaitHealthy()
	g.failOver(first)
	must(t, os.RemoveAll(first.store()))
	first.start()

	// Each probe succeeds only once a node has read the files of its round.
	probe := func(r *replica, issuer, trusted *tlstest.Authority) bool {
		files := issuer.Issue(tlsconfig.NodeName)
		both := &replica{t: t, conf: conf{"ca": files.Cert + ".ca"}}
		both.replaceFile("ca", issuer.File, trusted.File)
		files.CA = both.conf["ca"]
		return isNodeAt(r, certificateSettings(files)...)
	}
	round := func(change func(*replica), isDone func(*replica) bool) {
		for _, r := range g.replicas {
			change(r)
			await(t, fmt.Sprint("the new files of ", r), func() error { return unless(isDone(r), "not in use") })
			sender.awaitHealthy()
		}
	}
	const trust = "peregrine.nodeTrustCertPath"
	round(func(r *replica) { r.replaceFile(trust, old.File, next.File) }, func(r *replica) bool { return probe(r, next, old) })
	round(func(r *replica) { r.renew(next) }, func(r *replica) bool { return probe(r, next, next) })
	round(func(r *replica) { r.replaceFile(trust, next.File) }, func(r *replica) bool { return !probe(r, old, next) })

	electAsNode(g, g.others(g.awaitInSync())[0])
	sender.finish()
}

// electAsNode requires that a cluster without users takes an election only with a node's identity.
func electAsNode(g *group, r *replica) {
	var text string
	for key, value := range r.conf {
		text += key + "=" + value + "\n"
	}
	must(g.t, os.WriteFile(r.dir+"/node.conf", []byte(text), 0o600))
	args := []string{"controller", "elect", "broker-a", fmt.Sprint(r.id()), "--yes", "-a", g.controllers[0]}
	await(g.t, "the denial", func() error {
		out, err := command(r.dir, r.binary, args...).CombinedOutput()
		return unless(err != nil && strings.Contains(string(out), "--as-node"), "%s", out)
	})
	await(g.t, "the election", func() error {
		out, _ := command(r.dir, r.binary, append(args, "--as-node", "node.conf")...).CombinedOutput()
		return unless(g.awaitInSync() == r, "%s", out)
	})
}

// The cluster begins without an identity, and goes through all the rounds of
// docs/reference/security.md.
func TestClusterSecretRotates(t *testing.T) {
	t.Parallel()
	const secret, previous = "peregrine.clusterSecret", "peregrine.previousClusterSecret"
	old, next := strings.Repeat("old", 11), strings.Repeat("next", 8)
	g := newIdentityGroup(t, nil).start()
	sender := startSteadySender(g)
	for _, round := range []conf{
		{previous: old},
		{secret: old, previous: ""},
		{secret: next, previous: old},
		{previous: ""},
	} {
		for _, r := range g.replicas {
			r.stop()
			r.start(round)
			sender.awaitHealthy()
		}
	}
	for _, r := range g.replicas {
		if !isNodeAt(r, secret+"="+next) || isNodeAt(r, secret+"="+old) {
			t.Errorf("%v does not accept exactly the new secret", r)
		}
	}
	sender.finish()
}

// clientHello returns the first bytes of a handshake.
func clientHello(t *testing.T, config *tls.Config) []byte {
	client, server := net.Pipe()
	defer server.Close()
	go tls.Client(client, config).Handshake()
	hello := make([]byte, 16<<10)
	n, err := server.Read(hello)
	must(t, err)
	return hello[:n]
}

// flood connects to addr as fast as it can, writes input, and keeps its latest connections open.
func flood(ctx context.Context, addr string, input []byte, count *atomic.Int64) {
	open := make(chan net.Conn, 700)
	for ctx.Err() == nil {
		conn, err := net.DialTimeout("tcp", addr, 100*time.Millisecond)
		if err != nil {
			loop.Sleep(ctx, 10*time.Millisecond)
			continue
		}
		count.Add(1)
		_ = conn.(*net.TCPConn).SetLinger(0) // TIME_WAIT would use up the ports of other tests
		_, _ = conn.Write(input)
		if open <- conn; len(open) == cap(open) {
			(<-open).Close()
		}
	}
	for len(open) > 0 {
		(<-open).Close()
	}
}

// The stranger has the nodes' own address. It is silent, or claims to have a node certificate.
func TestClusterFormsAndFailsOverInAFlood(t *testing.T) {
	_, stranger := tlstest.Node(t, append(certificateSettings(tlstest.NewAuthority(t).Issue(tlsconfig.NodeName)), "brokerName=broker-a")...)
	config, err := stranger.Replicas().ClientConfig()
	must(t, err)
	for name, input := range map[string][]byte{"silent": nil, "hello": clientHello(t, config)} {
		t.Run(name, func(t *testing.T) {
			g := newIdentityGroup(t, tlstest.NewAuthority(t))
			floods := loop.NewGroup(t.Context())
			defer floods.Stop()
			var count atomic.Int64
			for i, r := range g.replicas {
				for _, addr := range []string{g.controllers[i], address(r.ports.broker + 1)} {
					floods.Go(func(ctx context.Context) { flood(ctx, addr, input, &count) })
				}
			}
			startSteadySender(g.start()).finish()
			t.Logf("the stranger has connected %d times", count.Load())
		})
	}
}

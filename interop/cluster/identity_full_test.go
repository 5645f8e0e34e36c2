//go:build full

package cluster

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
	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// newIdentityGroup prepares three nodes without users. Their certificates are from ca, if any.
func newIdentityGroup(t *testing.T, ca *tlstest.Authority, settings ...interop.Conf) *interop.Group {
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback, settings...)
	for _, r := range g.Replicas {
		if ca != nil {
			r.Conf = interop.Merged(r.Conf, interop.Conf{"peregrine.nodeCertPath": r.Dir + "/node.pem", "peregrine.nodeKeyPath": r.Dir +
				"/node.key",
				"peregrine.nodeTrustCertPath": r.Dir + "/nodes.pem"})
			replaceFile(r, "peregrine.nodeTrustCertPath", ca.File)
			renew(r, ca)
		}
	}
	return g
}

// replaceFile writes the concatenated sources to the file that a key names.
func replaceFile(r *interop.Replica, key string, sources ...string) {
	var all []byte
	for _, path := range sources {
		data, err := os.ReadFile(path)
		interop.Must(r.T, err)
		all = append(all, data...)
	}
	interop.Must(r.T, os.WriteFile(r.Conf[key], all, 0o600))
}

func renew(r *interop.Replica, ca *tlstest.Authority) {
	files := ca.Issue(tlsconfig.NodeName)
	replaceFile(r, "peregrine.nodeCertPath", files.Cert)
	replaceFile(r, "peregrine.nodeKeyPath", files.Key)
}

// steadySender sends numbers through all nodes in turn, and repeats each until it is acknowledged.
// Each send has a new connection, so a slave needs a new node handshake to forward it.
type steadySender struct {
	g       *interop.Group
	loops   *loop.Group
	acked   atomic.Int64
	through [3]atomic.Int64
}

func startSteadySender(g *interop.Group) *steadySender {
	for _, topic := range []string{"Steady", "Probe"} {
		g.AwaitInSync().CreateTopic(topic, 1)
	}
	s := &steadySender{g: g, loops: loop.NewGroup(g.T.Context())}
	g.T.Cleanup(s.loops.Stop)
	s.loops.Go(func(ctx context.Context) {
		for i := 0; loop.Sleep(ctx, 5*time.Millisecond); i = (i + 1) % len(g.Replicas) {
			if _, err := g.Replicas[i].Send("Steady", "", fmt.Sprint(s.acked.Load())); err == nil {
				s.acked.Add(1)
				s.through[i].Add(1)
			}
		}
	})
	return s
}

// awaitHealthy returns the master once all nodes are in sync and take sends.
func (s *steadySender) awaitHealthy() *interop.Replica {
	s.g.T.Helper()
	for i, r := range s.g.Replicas {
		before := s.through[i].Load()
		interop.Await(s.g.T, fmt.Sprint("sends through ", r), func() error {
			return interop.Unless(s.through[i].Load() > before+3, "too few")
		})
	}
	return s.g.AwaitInSync()
}

// finish kills the master, and requires that its successor has every acknowledged message.
func (s *steadySender) finish() {
	successor := s.g.FailOver(s.awaitHealthy())
	s.loops.Stop()
	interop.Await(s.g.T, "the acknowledged messages", func() error {
		count, err := successor.Bodies("Steady")
		for i := range s.acked.Load() {
			if count[fmt.Sprint(i, ".")] == 0 {
				return fmt.Errorf("%d is missing: %v", i, err)
			}
		}
		return nil
	})
}

// isNodeAt reports whether r serves a request over the node handshake of an identity.
func isNodeAt(r *interop.Replica, identity ...string) bool {
	_, peers := tlstest.Node(r.T, identity...)
	probe := interop.Replica{Host: r.Host, Ports: r.Ports, Security: wireclient.Security{Peers: peers}}
	_, err := probe.Call(wire.RequestGetBrokerRuntimeInfo, nil, "")
	return err == nil
}

func certificateSettings(files tlsconfig.Files) []string {
	return []string{"peregrine.nodeCertPath=" + files.Cert, "peregrine.nodeKeyPath=" + files.Key, "peregrine.nodeTrustCertPath=" + files.CA}
}

func TestNodeCertificatesFailOverAndRotate(t *testing.T) {
	t.Parallel()
	old, next := tlstest.NewAuthority(t), tlstest.NewAuthority(t)
	g := newIdentityGroup(t, old, interop.Conf{"peregrine.controllerAllow": interop.Loopback}).Start()
	sender := startSteadySender(g)

	// The master loses its disk, and returns by a snapshot.
	first := sender.awaitHealthy()
	g.FailOver(first)
	interop.Must(t, os.RemoveAll(first.Store()))
	first.Start()

	// Each probe succeeds only once a node has read the files of its round.
	probe := func(r *interop.Replica, issuer, trusted *tlstest.Authority) bool {
		files := issuer.Issue(tlsconfig.NodeName)
		both := &interop.Replica{T: t, Conf: interop.Conf{"ca": files.Cert + ".ca"}}
		replaceFile(both, "ca", issuer.File, trusted.File)
		files.CA = both.Conf["ca"]
		return isNodeAt(r, certificateSettings(files)...)
	}
	round := func(change func(*interop.Replica), isDone func(*interop.Replica) bool) {
		for _, r := range g.Replicas {
			change(r)
			interop.Await(t, fmt.Sprint("the new files of ", r), func() error { return interop.Unless(isDone(r), "not in use") })
			sender.awaitHealthy()
		}
	}
	const trust = "peregrine.nodeTrustCertPath"
	round(func(r *interop.Replica) {
		replaceFile(r, trust, old.File, next.File)
	}, func(r *interop.Replica) bool {
		return probe(r, next, old)
	})
	round(func(r *interop.Replica) { renew(r, next) }, func(r *interop.Replica) bool { return probe(r, next, next) })
	round(func(r *interop.Replica) { replaceFile(r, trust, next.File) }, func(r *interop.Replica) bool { return !probe(r, old, next) })

	electAsNode(g, g.Others(g.AwaitInSync())[0])
	sender.finish()
}

// electAsNode requires that a cluster without users takes an election only with a node's identity.
func electAsNode(g *interop.Group, r *interop.Replica) {
	var text string
	for key, value := range r.Conf {
		text += key + "=" + value + "\n"
	}
	interop.Must(g.T, os.WriteFile(r.Dir+"/node.conf", []byte(text), 0o600))
	args := []string{"controller", "elect", "broker-a", fmt.Sprint(r.ID()), "--yes", "-a", g.Controllers[0]}
	interop.Await(g.T, "the denial", func() error {
		out, err := interop.Command(r.Dir, r.Binary, args...).CombinedOutput()
		return interop.Unless(err != nil && strings.Contains(string(out), "--as-node"), "%s", out)
	})
	interop.Await(g.T, "the election", func() error {
		out, _ := interop.Command(r.Dir, r.Binary, append(args, "--as-node", "node.conf")...).CombinedOutput()
		return interop.Unless(g.AwaitInSync() == r, "%s", out)
	})
}

// The cluster begins without an identity, and goes through all the rounds of
// docs/reference/security.md.
func TestClusterSecretRotates(t *testing.T) {
	t.Parallel()
	const secret, previous = "peregrine.clusterSecret", "peregrine.previousClusterSecret"
	old, next := strings.Repeat("old", 11), strings.Repeat("next", 8)
	g := newIdentityGroup(t, nil).Start()
	sender := startSteadySender(g)
	for _, round := range []interop.Conf{
		{previous: old},
		{secret: old, previous: ""},
		{secret: next, previous: old},
		{previous: ""},
	} {
		for _, r := range g.Replicas {
			r.Stop()
			r.Start(round)
			sender.awaitHealthy()
		}
	}
	for _, r := range g.Replicas {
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
	interop.Must(t, err)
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
	interop.Must(t, err)
	for name, input := range map[string][]byte{"silent": nil, "hello": clientHello(t, config)} {
		t.Run(name, func(t *testing.T) {
			g := newIdentityGroup(t, tlstest.NewAuthority(t))
			floods := loop.NewGroup(t.Context())
			defer floods.Stop()
			var count atomic.Int64
			for i, r := range g.Replicas {
				for _, addr := range []string{g.Controllers[i], interop.Address(r.Ports.Broker + 1)} {
					floods.Go(func(ctx context.Context) { flood(ctx, addr, input, &count) })
				}
			}
			startSteadySender(g.Start()).finish()
			t.Logf("the stranger has connected %d times", count.Load())
		})
	}
}

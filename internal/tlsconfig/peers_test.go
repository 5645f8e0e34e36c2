package tlsconfig_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
)

func nodeFiles(f tlsconfig.Files) string {
	return "peregrine.nodeCertPath=" + f.Cert + " peregrine.nodeKeyPath=" + f.Key + " peregrine.nodeTrustCertPath=" + f.CA
}

// handshakeAsNode reports whether each side has taken the other for a node.
func handshakeAsNode(t *testing.T, accept, connect func(net.Conn) (net.Conn, error)) (byServer, byClient bool) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	testutil.Must(t, err)
	defer client.Close()
	server, err := listener.Accept()
	testutil.Must(t, err)
	isNode := func(conn net.Conn, err error) bool { return err == nil && tlsconfig.IsNode(conn.(*tls.Conn)) }
	result := make(chan bool)
	go func() { result <- isNode(connect(client)) }()
	byServer = isNode(accept(server))
	server.Close()
	return byServer, <-result
}

func connecting(p *tlsconfig.Peers) func(net.Conn) (net.Conn, error) {
	return func(socket net.Conn) (net.Conn, error) { return p.Connect(context.Background(), socket) }
}

func TestNodesNeedACommonIdentity(t *testing.T) {
	t.Parallel()
	ca := tlstest.NewAuthority(t)
	const old = tlstest.ClusterSecret
	previous := " " + strings.Replace(old, "cluster", "previousCluster", 1)
	certificate := nodeFiles(ca.Issue(tlsconfig.NodeName))
	password := strings.Repeat("word", 8)
	inner := `innerClientAuthenticationCredentials={"accessKey":"i","secretKey":"` + password + `"}`
	for _, c := range []struct {
		a, b string
		want bool
	}{
		{old, old + " tls.server.mode=disabled", true},
		{old, old + " " + strings.Join(tlstest.MutualSettings(ca.Issue("server")), " "), true},
		{old, old + "new", false},
		{old, "", false},
		{old, old + "new" + previous, true},
		{old + "new", old + "new" + previous, true},
		{old, certificate + previous, true},
		{old, certificate, false},
		{certificate, nodeFiles(ca.Issue(tlsconfig.NodeName)), true},
		{certificate, nodeFiles(tlstest.NewAuthority(t).Issue(tlsconfig.NodeName)), false},
		{old, previous, true},
		{inner, inner, false},
		{inner, "peregrine.clusterSecret=" + password, false},
	} {
		_, a := tlstest.Node(t, strings.Fields(c.a)...)
		ports, b := tlstest.Node(t, strings.Fields(c.b)...)
		shared := func(socket net.Conn) (net.Conn, error) { return ports.Negotiate(socket) }
		got := fmt.Sprintln(handshakeAsNode(t, shared, connecting(a))) + fmt.Sprintln(handshakeAsNode(t, a.Accept, connecting(b)))
		if strings.Contains(got, fmt.Sprint(!c.want)) {
			t.Errorf("%s\nwith %s:\n%s", c.a, c.b, got)
		}
	}
}

// The impostor has seen the name of the identity, and has a certificate for another purpose.
func TestImpostorIsNoNode(t *testing.T) {
	t.Parallel()
	ca := tlstest.NewAuthority(t)
	for _, settings := range []string{tlstest.ClusterSecret, nodeFiles(ca.Issue(tlsconfig.NodeName))} {
		_, node := tlstest.Node(t, strings.Fields(settings)...)
		genuine, err := node.ClientConfig()
		testutil.Must(t, err)
		for _, files := range []tlsconfig.Files{{}, ca.Issue("application"), tlstest.NewAuthority(t).Issue(tlsconfig.NodeName)} {
			forged := tlstest.Client(t, files)
			forged.NextProtos = genuine.NextProtos
			forged.InsecureSkipVerify = true
			as := func(side func(net.Conn, *tls.Config) *tls.Conn) func(net.Conn) (net.Conn, error) {
				return func(socket net.Conn) (net.Conn, error) {
					conn := side(socket, forged)
					return conn, conn.Handshake()
				}
			}
			asClient, _ := handshakeAsNode(t, node.Accept, as(tls.Client))
			if _, asServer := handshakeAsNode(t, as(tls.Server), connecting(node)); asClient || asServer {
				t.Errorf("%s: %v passes as a client: %v, as a server: %v", settings, files, asClient, asServer)
			}
		}
	}
}

// The server would tell which of the names is right, so each of them is a guess of the secret.
func TestOneHandshakeTestsFewGuesses(t *testing.T) {
	t.Parallel()
	_, node := tlstest.Node(t, tlstest.ClusterSecret)
	for wrong, want := range map[int]bool{7: true, 8: false, 1500: false} {
		guessing, err := node.ClientConfig()
		testutil.Must(t, err)
		for i := range wrong {
			guessing.NextProtos = append(guessing.NextProtos, fmt.Sprintf("peregrine-node/%016x", i))
		}
		_, told := handshakeAsNode(t, node.Accept, func(socket net.Conn) (net.Conn, error) {
			conn := tls.Client(socket, guessing)
			return conn, conn.Handshake()
		})
		if told != want {
			t.Errorf("with %d wrong names, the right one was selected: %v", wrong, told)
		}
	}
}

func TestNodeCertificatesAreRenewed(t *testing.T) {
	t.Parallel()
	old, next := tlstest.NewAuthority(t).Issue(tlsconfig.NodeName), tlstest.NewAuthority(t).Issue(tlsconfig.NodeName)
	_, a := tlstest.Node(t, strings.Fields(nodeFiles(old))...)
	_, b := tlstest.Node(t, strings.Fields(nodeFiles(next))...)
	for to, from := range map[string]string{old.Cert: next.Cert, old.Key: next.Key, old.CA: next.CA} {
		testutil.Must(t, os.WriteFile(to, read(t, from), 0o600))
	}
	testutil.Eventually(t, "the new files", func() bool {
		accepted, _ := handshakeAsNode(t, a.Accept, connecting(b))
		return accepted
	})
}

func TestUnsafeIdentitiesAreRefused(t *testing.T) {
	ca := tlstest.NewAuthority(t)
	for _, c := range [][2]string{
		{"peregrine.clusterSecret=hunter2", "at least 32"},
		{"peregrine.previousClusterSecret=hunter2", "at least 32"},
		{"peregrine.clusterSecretFile=/dev/null", "fewer than 32"},
		{"peregrine.nodeKeyPath=key", "together"},
		{nodeFiles(ca.Issue("other")), "not peregrine-node"},
		{nodeFiles(ca.Issue(tlsconfig.NodeName)) + " tls.server.trustCertPath=" + ca.File, "of their own"},
	} {
		cfg, _, err := config.Load(strings.Fields(c[0]), func(string) string { return "" }, os.ReadFile)
		if err == nil {
			_, err = tlsconfig.NewPeers(cfg, true, slog.New(slog.DiscardHandler))
		}
		if got := fmt.Sprint(err); !strings.Contains(got, c[1]) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: %s", c[0], got)
		}
	}
}

func TestFilesWithAByteOrderMarkGiveTheSameIdentity(t *testing.T) {
	t.Parallel()
	ca := tlstest.NewAuthority(t)
	_, secret, _ := strings.Cut(tlstest.ClusterSecret, "=")
	for encoding, marked := range testutil.WithByteOrderMarks(secret + "\r\n") {
		secretFile := filepath.Join(t.TempDir(), "secret")
		testutil.Must(t, os.WriteFile(secretFile, []byte(marked), 0o600))
		files := ca.Issue(tlsconfig.NodeName)
		for _, path := range []string{files.Cert, files.Key} {
			testutil.Must(t, os.WriteFile(path, []byte(testutil.WithByteOrderMarks(string(read(t, path)))[encoding]), 0o600))
		}
		for settings, ofPeer := range map[string]string{
			"peregrine.clusterSecretFile=" + secretFile: tlstest.ClusterSecret,
			nodeFiles(files): nodeFiles(ca.Issue(tlsconfig.NodeName)),
		} {
			_, node := tlstest.Node(t, strings.Fields(settings)...)
			_, peer := tlstest.Node(t, strings.Fields(ofPeer)...)
			byServer, byClient := handshakeAsNode(t, node.Accept, connecting(peer))
			testutil.Equal(t, encoding+": the nodes accept each other with "+settings, byServer && byClient, true)
		}
	}
}

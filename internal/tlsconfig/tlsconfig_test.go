package tlsconfig_test

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
)

func read(t *testing.T, path string) []byte {
	data, err := os.ReadFile(path)
	testutil.Must(t, err)
	return data
}

// connect describes a connection to s: the server's name and TLS version, "plaintext", or the
// errors of both sides. A nil config means plaintext.
func connect(s *tlsconfig.Server, config *tls.Config) string {
	client, server := net.Pipe()
	served := make(chan error, 1)
	go func() {
		defer server.Close()
		_ = server.SetDeadline(time.Now().Add(time.Second)) // a pipe has no buffer, so an alert can block both sides
		conn, err := s.Negotiate(server)
		if err == nil {
			_, err = io.CopyN(conn, conn, 2)
		}
		served <- err
	}()
	defer client.Close()
	conn := client
	if config != nil {
		conn = tls.Client(client, config)
	}
	go func() { _, _ = conn.Write([]byte("hi")) }()
	echo, err := io.ReadAll(conn)
	if serverErr := <-served; serverErr != nil || string(echo) != "hi" {
		return fmt.Sprintf("failed: %v; client: %v", serverErr, err)
	}
	if config == nil {
		return "plaintext"
	}
	state := conn.(*tls.Conn).ConnectionState()
	return state.PeerCertificates[0].Subject.CommonName + " " + tls.VersionName(state.Version)
}

func expect(t *testing.T, what, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) || strings.HasPrefix(got, "failed") != strings.HasPrefix(want, "failed") {
		t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func TestPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := tlstest.NewAuthority(t)
		mutual := strings.Join(tlstest.MutualSettings(ca.Issue("broker")), " ")
		stranger := tlstest.NewAuthority(t).Issue("stranger")
		stranger.CA = ca.File
		clients := map[string]*tls.Config{
			"plain": nil, "trusting": {InsecureSkipVerify: true}, "anonymous": tlstest.Client(t, tlsconfig.Files{CA: ca.File}),
			"known": tlstest.Client(t, ca.Issue("app")), "stranger": tlstest.Client(t, stranger),
			"1.2": {InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12},
			"1.1": {InsecureSkipVerify: true, MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS11},
		}
		for _, c := range []struct{ settings, client, want string }{
			{"", "plain", "plaintext"},
			{"", "trusting", "localhost TLS 1.3"},
			{"", "1.2", "localhost TLS 1.2"},
			{"tls.protocols=TLSv1.1,TLSv1.2", "1.1", "failed: tls: client offered only unsupported versions"},
			{"tls.protocols=TLSv1.1,TLSv1.2", "trusting", "TLS 1.2"},
			{"tls.protocols=TLSv1.3", "1.2", "failed"},
			{"tls.ciphers=TLS_AES_128_GCM_SHA256", "1.2", "failed"},
			{"tls.ciphers=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "trusting", "TLS 1.2"},
			{"tls.ciphers=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "trusting", "failed: tls: no cipher suite"},
			{"tls.server.mode=disabled", "plain", "plaintext"},
			{"tls.server.mode=disabled", "trusting", "failed: " + tlsconfig.ErrDisabled.Error()},
			{"tls.server.mode=enforcing", "plain", "failed: " + tlsconfig.ErrRequired.Error()},
			{mutual, "known", "broker TLS 1.3"},
			{mutual + " tls.protocols=TLSv1.2", "known", "broker TLS 1.2"},
			{mutual, "anonymous", "failed: tls: client didn't provide a certificate"},
			{mutual, "stranger", "failed: tls: failed to verify certificate"},
			{mutual + " tls.server.authClient=false", "stranger", "broker"},
			{mutual + " tls.server.authClient=false", "anonymous", "failed"},
			{mutual + " tls.server.need.client.auth=optional", "anonymous", "broker"},
			{mutual + " tls.server.need.client.auth=optional", "stranger", "failed: tls: failed to verify certificate"},
		} {
			expect(t, c.settings+" "+c.client, connect(tlstest.Server(t, strings.Fields(c.settings)...), clients[c.client]), c.want)
		}
	})
}

func TestOutgoingConnectionsVerifyAsConfigured(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mutual := tlstest.MutualSettings(tlstest.NewAuthority(t).Issue("broker"))
		server, other := tlstest.Server(t, mutual...), "tls.client.trustCertPath="+tlstest.NewAuthority(t).File
		for _, c := range []struct{ settings, host, want string }{
			{"", "elsewhere", "broker"},
			{"peregrine.tlsVerifyHostname=true", "127.0.0.1", "broker"},
			{"peregrine.tlsVerifyHostname=true", "elsewhere", "failed"},
			{other, "127.0.0.1", "failed"},
			{other + " tls.client.authServer=false", "elsewhere", "broker"},
			{"tls.client.trustCertPath=", "127.0.0.1", "failed"},
		} {
			settings := tlstest.Settings(t, slices.Concat(mutual, strings.Fields(c.settings))...)
			current, err := tlsconfig.Outgoing(settings, new(testutil.Log).Logger())
			testutil.Must(t, err)
			config := current()
			config.ServerName = c.host
			expect(t, c.settings+" "+c.host, connect(server, config), c.want)
		}
	})
}

func TestBrokenSettingsAreErrors(t *testing.T) {
	ca := tlstest.NewAuthority(t)
	files := ca.Issue("broker")
	write := func(parts ...[]byte) string {
		path := filepath.Join(t.TempDir(), "file.pem")
		testutil.Must(t, os.WriteFile(path, bytes.Join(parts, nil), 0o600))
		return path
	}
	for setting, want := range map[string]string{
		"tls.server.keyPath=" + ca.Issue("other").Key: "does not match",
		"tls.server.keyPath=":                         "given together",
		"tls.server.keyPath=" + write([]byte("-----BEGIN ENCRYPTED PRIVATE KEY-----\n")): "openssl pkey",
		"tls.server.certPath=" + write(read(t, files.Cert), read(t, ca.File)[:100]):      "truncated",
		"tls.server.trustCertPath=" + write():                                            "no certificate",
		"tls.server.trustCertPath=/missing":                                              "no such file",
		"tls.client.certPath=" + files.Key:                                               "tls.client.certPath",
		"tls.protocols=TLSv1.1":                                                          "no version",
		"tls.protocols=1.3":                                                              "unknown version",
		"tls.ciphers=TLS_RSA_WITH_RC4_128_SHA":                                           "insecure",
	} {
		settings, logger := tlstest.Settings(t, append(tlstest.MutualSettings(files), setting)...), new(testutil.Log).Logger()
		_, serverErr := tlsconfig.NewServer(settings, logger)
		_, clientErr := tlsconfig.Outgoing(settings, logger)
		expect(t, setting, fmt.Sprint(cmp.Or(serverErr, clientErr)), want)
	}
}

func TestReload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		oldCA, newCA, log := tlstest.NewAuthority(t), tlstest.NewAuthority(t), new(testutil.Log)
		files, renewed := oldCA.Issue("old"), newCA.Issue("new")
		oldClient, newClient := tlstest.Client(t, oldCA.Issue("app")), tlstest.Client(t, newCA.Issue("app"))
		oldClient.InsecureSkipVerify, oldClient.ClientSessionCache = true, tls.NewLRUClientSessionCache(1)
		settings := tlstest.Settings(t, tlstest.MutualSettings(files)...)
		s, err := tlsconfig.NewServer(settings, log.Logger())
		testutil.Must(t, err)
		outgoing, err := tlsconfig.Outgoing(settings, new(testutil.Log).Logger())
		testutil.Must(t, err)
		step := func(what string, err error, client *tls.Config, want string) {
			t.Helper()
			testutil.Must(t, err)
			time.Sleep(tlsconfig.ReloadInterval)
			expect(t, what, connect(s, client), want)
		}
		step("at first", nil, oldClient, "old")
		step("a certificate without its key", os.Rename(renewed.Cert, files.Cert), oldClient, "old")
		step("still", nil, oldClient, "old")
		step("a missing key", os.Remove(files.Key), oldClient, "old")
		step("both", os.Rename(renewed.Key, files.Key), oldClient, "new")
		step("before the new authority", nil, newClient, "failed")
		step("the new authority", os.Rename(newCA.File, files.CA), newClient, "new")
		step("the old authority", nil, oldClient, "failed")
		expect(t, "an outgoing connection", connect(s, outgoing()), "new")
		step("an empty authority", os.Truncate(files.CA, 0), newClient, "new")
		if log.Count("the old ones stay in use") != 3 || log.Count("reloaded TLS files") != 2 {
			t.Error(log)
		}
	})
}

func TestStalledHandshakesAreBoundedAndDoNotLockOthersOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const excess = 100
		s := tlstest.Server(t)
		var ended atomic.Int64
		for range tlsconfig.HandshakesMax + excess {
			client, server := net.Pipe()
			go func() {
				if _, err := s.Negotiate(server); err != nil {
					ended.Add(1)
				}
			}()
			_, err := client.Write([]byte{tlsconfig.FirstByte})
			testutil.Must(t, err)
			synctest.Wait()
		}
		if ended.Load() != excess {
			t.Errorf("%d handshakes were evicted, want %d", ended.Load(), excess)
		}
		expect(t, "an honest client", connect(s, &tls.Config{InsecureSkipVerify: true}), "localhost")
		time.Sleep(tlsconfig.HandshakeTimeout)
		if synctest.Wait(); ended.Load() != tlsconfig.HandshakesMax+excess {
			t.Errorf("only %d handshakes have ended", ended.Load())
		}
	})
}

func TestHandshakeInputIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := tlstest.NewAuthority(t)
		config := tlstest.Client(t, ca.Issue("app"))
		config.Certificates[0].Certificate = slices.Repeat(config.Certificates[0].Certificate, 300)
		expect(t, "a long chain", connect(tlstest.Server(t, tlstest.MutualSettings(ca.Issue("broker"))...), config),
			"failed: the client sent more than")
	})
}

func TestListener(t *testing.T) {
	socket, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	l := tlstest.Server(t, "tls.server.mode=enforcing").Listener(socket)
	defer l.Close()
	pair := func() (client, server net.Conn) {
		client, err := net.Dial("tcp", l.Addr().String())
		testutil.Must(t, err)
		server, err = l.Accept() // although the client is silent
		testutil.Must(t, err)
		t.Cleanup(func() { client.Close(); server.Close() })
		return client, server
	}
	client, server := pair()
	_, err = client.Write([]byte("hi"))
	testutil.Must(t, err)
	if _, err := server.Write([]byte("secret")); !errors.Is(err, tlsconfig.ErrRequired) {
		t.Error("writing to a plaintext client:", err)
	}
	client, server = pair()
	go func() {
		secure := tls.Client(client, &tls.Config{InsecureSkipVerify: true})
		_, _ = secure.Write([]byte("hi"))
		secure.Close()
	}()
	if got, err := io.ReadAll(server); string(got) != "hi" || server.(*tlsconfig.Conn).TLS() == nil {
		t.Errorf("read %q: %v", got, err)
	}
}

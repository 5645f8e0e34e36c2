//go:build integration

package interop

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// ClusterSecret is the secret with which the nodes of a test authenticate each other.
const ClusterSecret = "0123456789abcdef0123456789abcdef"

// ACLSettings turn access control on, and create the user root with the password root-secret.
var ACLSettings = map[string]string{"authenticationEnabled": "true", "authorizationEnabled": "true",
	"initAuthenticationUser": `{"username":"root","password":"root-secret"}`}

// DialSigned returns a connection that signs its requests as user. It is closed when the test ends.
func DialSigned(t *testing.T, addr, user, password string) *RawClient {
	security := wireclient.Security{Credentials: wire.Credentials{AccessKey: user, SecretKey: password}}
	conn, err := security.Dial(context.Background(), addr, wire.EncodingJSON)
	Must(t, err)
	t.Cleanup(func() { conn.Close() })
	return &RawClient{conn}
}

// CheckRejected runs a scenario that must fail with the given text.
func CheckRejected(t *testing.T, c Client, broker Broker, want string, arguments ...string) {
	t.Helper()
	r := c.Start(t, broker, NewRun(), arguments...)
	defer r.LogOnFailure()
	r.Finish()
	events := r.Of(arguments[len(arguments)-1])
	if failed := OfKind(events, "failed"); len(failed) != 1 || !strings.Contains(failed[0].Error, want) || len(OfKind(events, "sent")) > 0 {
		t.Errorf("%s without valid credentials: %+v", c.Name, events)
	}
}

// SigningMqadmin returns a function that runs a command as "user:password", or anonymously, and
// checks that its output contains some texts.
func SigningMqadmin(t *testing.T, version, namesrv string, options ...string) func(credentials, line string, want ...string) {
	home := t.TempDir()
	tools, err := StartMqadmin(Need(t, "acl", func() (string, error) { return Tools.ClientClassPath(version) }), home, options...)
	Must(t, err)
	t.Cleanup(tools.Close)
	return func(credentials, line string, want ...string) {
		t.Helper()
		user, password, _ := strings.Cut(credentials, ":")
		file := fmt.Appendf(nil, "accessKey: %q\nsecretKey: %q\n", user, password)
		Must(t, os.WriteFile(filepath.Join(home, "conf", "tools.yml"), file, 0o600))
		out, stderr, err := tools.Run(append(strings.Fields(line), "-n", namesrv)...)
		Must(t, err)
		for _, text := range want {
			if !strings.Contains(out+stderr, text) {
				t.Errorf("%s as %q: no %q in\n%s%.1000s", line, user, text, out, stderr)
			}
		}
	}
}

// JavaTLS returns the properties of a Java client that verifies the broker and has a certificate.
func JavaTLS(ca *tlstest.Authority) []string {
	files := ca.Issue("java")
	return []string{"-Dtls.enable=true", "-Dtls.test.mode.enable=false", "-Dtls.client.authServer=true",
		"-Dtls.client.trustCertPath=" + files.CA, "-Dtls.client.certPath=" + files.Cert, "-Dtls.client.keyPath=" + files.Key}
}

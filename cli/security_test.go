package cli

import (
	"crypto/tls"
	"crypto/x509"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestSecurityInit(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "sécure")
	for _, c := range [][2]string{
		{"--hosts a,b", "failed: one host or three"},
		{"--hosts a:100,a:101,b", "failed: two nodes would use"},
		{"--hosts a;b", "failed: expected HOST"},
		{"--hosts 127.0.0.1,127.0.0.1,::1", "n2/broker.conf"},
		{"", "failed: not empty"},
	} {
		expectOutput(t, c[0], run("security init "+dir+" "+c[0]), c[1])
	}
	err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode()&0o077 != 0 {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range [][2]string{
		{"", "nodes prove who they are"},
		{"peregrine.apachePeers=10.0.0.1", "every process at 10.0.0.1"},
		{"cleanFileForciblyEnable=true", "a full disk deletes"},
		{"peregrine.clusterSecretFile=", "must verify its peers"},
		{"peregrine.clusterSecretFile= tls.server.mode=permissive authenticationEnabled=false authorizationEnabled=false", "the whole log"},
	} {
		if got := run("doctor -c " + dir + "/n0/broker.conf " + c[0]); !strings.Contains(got, c[1]) {
			t.Errorf("doctor with %q lacks %q:\n%s", c[0], c[1], got)
		}
	}
}

func TestSecurityRenew(t *testing.T) {
	dir, other := t.TempDir(), t.TempDir()
	expectOutput(t, "an empty directory", run("security renew "+dir), "failed: reading the authority")
	run("security init --hosts a,b,c --names balancer --days 2 " + dir)
	expectOutput(t, "too long", run("security renew --days 3650 "+dir), "failed: the authority expires")
	expectOutput(t, "a renewal", run("security renew "+dir), "n2/server.pem is valid until")

	pair, err := tls.LoadX509KeyPair(dir+"/n1/server.pem", dir+"/n1/server.key")
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	authority, _ := os.ReadFile(dir + "/ca.pem")
	roots.AppendCertsFromPEM(authority)
	for _, name := range []string{"b", "balancer", "127.0.0.1"} {
		_, err := pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: name, CurrentTime: time.Now().AddDate(2, 0, 0)})
		if err != nil {
			t.Error(err)
		}
	}

	run("security init " + other)
	if err := os.Rename(other+"/ca.pem", dir+"/n1/server.pem"); err != nil {
		t.Fatal(err)
	}
	expectOutput(t, "a planted authority", run("security renew "+dir), "failed: is not a certificate from this ca.pem")
}

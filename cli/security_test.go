package cli

import (
	"io/fs"
	"path/filepath"
	"strings"
	"testing"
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

package acl

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// A restore from a tier leaves acl.sealed, and Apache RocketMQ leaves the database "users".
func TestEachTraceOfAccessControlStopsAnOpenStart(t *testing.T) {
	for _, trace := range []string{"acl.json", "acl.sealed", "users"} {
		store := t.TempDir()
		if err := os.MkdirAll(filepath.Join(store, "config", trace), 0o750); err != nil {
			t.Fatal(err)
		}
		check := func(conf string) error {
			arguments := config.Arguments{Flags: map[string]string{"config": "broker.conf", "store": store}}
			cfg, report, err := arguments.Load(func(string) string { return "" }, func(string) ([]byte, error) { return []byte(conf), nil })
			if err != nil {
				t.Fatal(err)
			}
			return CheckStillSecured(sysio.OS{}, cfg, report.Origins)
		}
		for _, conf := range []string{"# empty", "authenticationEnabled=", "authenticationEnabled"} {
			testutil.Contains(t, trace+" with "+conf, fmt.Sprint(check(conf)), trace, "authenticationEnabled=false")
		}
		if err := check("authenticationEnabled=false"); err != nil {
			t.Errorf("%s with the key set to false: %v", trace, err)
		}
	}
}

package node

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/testutil"
)

func TestSecuredStoreDoesNotStartOpen(t *testing.T) {
	accounts := filepath.Join(t.TempDir(), "plain_acl.yml")
	if err := os.WriteFile(accounts, []byte("accounts:\n  - {accessKey: someone, secretKey: a-long-password}\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for key, other := range map[string]string{"authenticationEnabled": "aclEnable", "aclEnable": "authenticationEnabled"} {
		store := t.TempDir()
		run := func(settings ...string) error {
			settings = append(settings, "listenPort=0", "peregrine.namesrvListen=off", "peregrine.grpcListen=off", "peregrine.http=off",
				"mappedFileSizeCommitLog=16777216", "maxHashSlotNum=1000", "maxIndexNum=20000", "peregrine.aclFile="+accounts)
			n, err := Start(config.Arguments{Flags: map[string]string{"store": store}, Settings: settings}, io.Discard)
			if err != nil {
				return err
			}
			return n.Stop()
		}
		for _, settings := range [][]string{nil, nil, {key + "=true"}, {other + "=false", key + "=false"}, {key + "=true"}} {
			if err := run(settings...); err != nil {
				t.Fatalf("%v: %v", settings, err)
			}
		}
		testutil.Contains(t, "a start without "+key, fmt.Sprint(run()), "has needed a password", key+"=false")
		testutil.Contains(t, "a start with only the other key", fmt.Sprint(run(other+"=false")), key+"=false")
	}
}

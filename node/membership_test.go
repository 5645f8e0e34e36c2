package node

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/config"
)

func TestAReplicasStoreKeepsItsPlaceInTheCluster(t *testing.T) {
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "controller/raft-n1/raft.db"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "brokerIdentity"), []byte("DefaultCluster#broker-a#2"), 0o644); err != nil {
		t.Fatal(err)
	}
	for setting, want := range map[string]string{
		"peregrine.hosts=a,b,c":       "<nil>",
		"enableControllerMode=false":  "<nil>",
		"brokerRole=ASYNC_MASTER":     "<nil>",
		"brokerName=broker-a":         "describes a lone broker",
		"peregrine.hosts=b,a,c":       "restore the order",
		"peregrine.hosts=x,y,z;a,b,c": "belongs to another broker",
	} {
		settings := []string{"storePathRootDir=" + dir, "brokerIP1=b", setting}
		cfg, report, err := config.Load(settings, func(string) string { return "" }, os.ReadFile)
		if err == nil {
			err = CheckMembership(cfg, report.Origins)
		}
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", setting, err, want)
		}
	}
}

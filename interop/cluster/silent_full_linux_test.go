//go:build full

package cluster

import (
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// It does not run in parallel, because it checks a time limit.
func TestCommandsWorkWhileAMachineIsSilent(t *testing.T) {
	interop.PeregrineOnly(t)
	network := interop.NewNamespaces(t)
	g := interop.NewGroupOn(t, network.Add, interop.Conf{"peregrine.haAllow": network.Subnet + "0/24"}).Start()
	k := &brokerNames{CommandLine: interop.CommandLine{T: t, Namesrv: strings.Join(g.NameServers, ";")}}
	k.awaitOK("health --max-disk 100")
	k.awaitOK("cluster diff")
	silent := g.Replicas[0]
	network.Silence(network.MachineOf(silent))
	k.awaitOK("group create G") // the failover may be needed first

	for _, c := range []struct {
		line         string
		code         int
		namesMachine bool
	}{
		{"topic create T", 0, false}, {"produce T m", 0, false}, {"consume T -g G", 0, false}, {"group lag G", 0, false},
		{"group seek G --to beginning --yes", 0, false}, {"config set fileReservedTime=9 --yes", 0, false}, {"topic list", 0, false},
		{"group delete G --yes", 0, true}, {"topic delete T --yes", 0, true},
		{"controller status", 0, true}, {"cluster replicas", 1, true}, {"health --max-disk 100", 1, true},
	} {
		began := time.Now()
		out, errs, code := k.Try(c.line + " --timeout 5s") // the default, which Try would raise
		took := time.Since(began)
		t.Logf("%s: %v\n%s%s", c.line, took, out, errs)
		if code != c.code {
			t.Errorf("%s: exit code %d, want %d", c.line, code, c.code)
		}
		if took > 3*time.Second {
			t.Errorf("%s took %v, want at most 3s", c.line, took)
		}
		if c.namesMachine && !strings.Contains(out+errs, silent.Host+":") {
			t.Errorf("%s does not name %s", c.line, silent.Host)
		}
	}
}

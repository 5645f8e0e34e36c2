//go:build full

package cluster

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// It does not run in parallel, because it checks a time limit.
func TestCommandsWorkWhileAMachineIsSilentOrCutOff(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, c := range []struct {
		name               string
		isSilent, isMaster bool
	}{{"silent master", true, true}, {"cut-off master", false, true}, {"cut-off slave", false, false}} {
		t.Run(c.name, func(t *testing.T) {
			network := interop.NewNamespaces(t)
			g := interop.NewGroupOn(t, network.Add, interop.Conf{"peregrine.haAllow": network.Subnet + "0/24"}).Start()
			k := &brokerNames{CommandLine: interop.CommandLine{T: t, Namesrv: strings.Join(g.NameServers, ";")}}
			k.awaitOK("health --max-disk 100")
			k.awaitOK("cluster diff")
			lost := g.AwaitInSync()
			if !c.isMaster {
				lost = g.Others(lost)[0]
			}
			if c.isSilent {
				network.Silence(network.MachineOf(lost))
			} else {
				network.Cut(func(l interop.Link) bool { return l.From == lost || l.To == lost })
			}
			at := slices.Index(g.Replicas, lost)
			for _, first := range []int{at, at + 1} { // the lost node's name server is the first, and then the last
				k.Namesrv = strings.Join(slices.Concat(g.NameServers[first:], g.NameServers[:first]), ";")
				k.awaitOK("group create G") // the failover may be needed first
				interop.Await(t, "the controller's report of the loss", func() error {
					if out, _, _ := k.Try("cluster replicas --timeout 5s"); !strings.Contains(out, "no heartbeats") {
						return errors.New(out)
					}
					return nil
				})
				checkCommandsWithout(t, k, lost, c.isSilent)
			}
		})
	}
}

func checkCommandsWithout(t *testing.T, k *brokerNames, lost *interop.Replica, isSilent bool) {
	for _, c := range []struct {
		line         string
		code         int
		namesMachine bool
	}{
		{"topic create T", 0, false}, {"produce T m", 0, false}, {"consume T -g G", 0, false}, {"group lag G", 0, false},
		{"group seek G --to beginning --yes", 0, false}, {"config set fileReservedTime=9 --yes", 0, false}, {"topic list", 0, false},
		{"group why G", 0, false}, {"group delete G --yes", 0, isSilent}, {"topic delete T --yes", 0, isSilent},
		{"controller status", 0, true}, {"cluster replicas", 1, true}, {"health --max-disk 100", 1, true},
	} {
		began := time.Now()
		out, errs, code := k.Try(c.line + " --timeout 5s") // the default, which Try would raise
		took := time.Since(began)
		t.Logf("%s: %v\n%s%s", c.line, took, out, errs)
		if code != c.code {
			t.Errorf("%s: exit code %d, want %d", c.line, code, c.code)
		}
		limit := 3 * time.Second
		if !isSilent && strings.HasPrefix(c.line, "config set") {
			limit += 4 * time.Second // for so long, a slave that is cut off looks for the controllers
		}
		if took > limit {
			t.Errorf("%s took %v, want at most %v", c.line, took, limit)
		}
		if strings.Contains(out+errs, "cluster retire") {
			t.Errorf("%s offers to retire a broker that serves", c.line)
		}
		if c.namesMachine && !strings.Contains(out+errs, lost.Host+":") {
			t.Errorf("%s does not name %s", c.line, lost.Host)
		}
	}
}

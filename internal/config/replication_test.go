package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestThreeReplicasKeepTwoCopiesByDefault(t *testing.T) {
	const (
		three    = "enableControllerMode=true controllerDLegerPeers=n0-h:1;n1-h:2;n2-h:3 "
		embedded = "enableControllerInNamesrv=true controllerDLegerGroup=g controllerDLegerSelfId=n0 "
	)
	for settings, want := range map[string]string{ // totalReplicas, allAckInSyncStateSet, minInSyncReplicas
		three + embedded:                                "3 true 2",
		three + "totalReplicas=3":                       "3 true 2",
		three:                                           "3 true 2",
		three + embedded + "totalReplicas=2":            "2 true 1",
		three + embedded + "minInSyncReplicas=1":        "3 true 1",
		three + embedded + "allAckInSyncStateSet=false": "3 false 1",
		three + embedded + "inSyncReplicas=2":           "3 false 1",

		embedded + "enableControllerMode=true controllerDLegerPeers=n0-h:1": "1 true 1",
		"enableControllerMode=true controllerAddr=h:1 totalReplicas=3":      "3 true 1",
	} {
		c, _, err := Cmdline.Load(strings.Fields(settings), func(string) string { return "" }, nil)
		if err != nil {
			t.Fatal(err)
		}
		equal(t, settings, fmt.Sprint(c.TotalReplicas, c.AllAckInSyncStateSet, c.MinInSyncReplicas), want)
		if _, timeout := c.ControllerHeartbeat(); c.SlaveLagMax() >= timeout || c.MasterLease() >= timeout {
			t.Errorf("%s: a slave may lag for %v, and a lease lasts for %v", settings, c.SlaveLagMax(), c.MasterLease())
		}
	}
}

func TestTheControllerDecidesTheDefaults(t *testing.T) {
	for _, c := range []struct {
		settings string
		told     []int
		want     Copies
	}{
		{"", []int{3}, Copies{3, true, 2}},
		{"", []int{1, 2}, Copies{2, true, 1}},
		{"", []int{3, 0, 2}, Copies{3, true, 2}},
		{"", []int{3, 4, 3}, Copies{3, true, 2}},
		{"", []int{1, 2, 1}, Copies{1, true, 1}},
		{"totalReplicas=3", []int{0}, Copies{3, true, 1}},
		{"totalReplicas=3", []int{1}, Copies{3, true, 2}},
		{"totalReplicas=1", []int{3}, Copies{1, true, 1}},
		{"allAckInSyncStateSet=true", []int{3}, Copies{3, true, 2}},
		{"allAckInSyncStateSet=false", []int{3}, Copies{3, false, 1}},
		{"minInSyncReplicas=1", []int{3}, Copies{3, true, 1}},
		{"inSyncReplicas=2", []int{3}, Copies{3, false, 1}},
	} {
		cfg, _ := mustLoad(t, "enableControllerMode=true\ncontrollerAddr=h:1\n"+c.settings)
		changed := *cfg // as by UPDATE_BROKER_CONFIG
		for _, n := range c.told {
			cfg.ExpectReplicas(n)
		}
		equal(t, fmt.Sprint(c.settings, c.told), changed.Copies(), c.want)
	}
}

func TestOnlyASyncMasterWithoutInSyncReplicasBeginsToWaitForASlave(t *testing.T) {
	for settings, want := range map[string]string{ // slaves to wait for, before and after, and the key as it is shown
		"brokerRole=SYNC_MASTER":                                                "0 1 2",
		"brokerRole=SYNC_MASTER\ninSyncReplicas=1":                              "0 0 1",
		"brokerRole=SYNC_MASTER\ninSyncReplicas=3":                              "2 2 3",
		"brokerRole=ASYNC_MASTER":                                               "0 0 1",
		"brokerRole=SYNC_MASTER\nenableControllerMode=true\ncontrollerAddr=h:1": "0 0 1",
	} {
		c, _ := mustLoad(t, settings)
		changed := *c // as by UPDATE_BROKER_CONFIG
		before := c.SlaveAcks()
		c.ExpectSlave(true)
		equal(t, settings, fmt.Sprint(before, changed.SlaveAcks(), changed.InForce().InSyncReplicas), want)
	}
}

func TestHAAllowTakesHostNames(t *testing.T) {
	c, _ := mustLoad(t, "peregrine.haAllow=10.0.0.0/8, mq-0.mq;::1")
	if prefixes, hosts, _ := c.HAAllowList(); len(prefixes) != 2 || len(hosts) != 1 || hosts[0] != "mq-0.mq" {
		t.Errorf("prefixes %v, hosts %v", prefixes, hosts)
	}
	for _, mistake := range []string{"10.0.0.256", "10.0.0.0/33", "mq:10912"} {
		if _, _, err := load("peregrine.haAllow=" + mistake); err == nil {
			t.Errorf("%s was accepted", mistake)
		}
	}
}

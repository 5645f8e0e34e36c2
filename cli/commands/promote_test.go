package commands

import (
	"testing"

	"peregrine/wire"
)

const oldRegionAddr = "10.1.0.1:10911"

// promoting is a second region with three former learners, whose new controller has not elected a
// master yet. The second replica has the longest log. The old region refuses connections.
type promoting struct {
	*fakeCluster
	line string
}

func newPromoting(t *testing.T) *promoting {
	p := &promoting{newFakeCluster(t), "promote --yes --controller " + directoryAddr + " --old " + oldRegionAddr}
	for _, addr := range []string{addr1, addr2, addr3} {
		b := p.add("a", addr)
		b.settings["totalReplicas"] = "3"
		b.epochs = []wire.EpochEntry{{Epoch: 4}}
	}
	p.brokers[1].logEnd = 2000
	p.useController(0)
	return p
}

func (p *promoting) setAll(key, value string) {
	for _, b := range p.brokers {
		b.settings[key] = value
	}
}

func TestPromoteResumes(t *testing.T) {
	const secondName = "10.0.0.4:10911"
	expectResumes(t, func(t *testing.T) (*fakeCluster, func() string) {
		p := newPromoting(t)
		p.add("b", secondName)
		p.useController(0)
		return p.fakeCluster, func() string { return p.line }
	}, outcome{succeeds, "This region serves", []string{"elect " + addr2, "elect " + secondName}})
}

func TestPromoteElectsTheBestLog(t *testing.T) {
	for name, c := range map[string]struct {
		setUp           func(*promoting)
		elected, output string
	}{
		"the longest": {func(*promoting) {}, addr2, "from log offset 2000"},
		"a later epoch beats a longer log": {func(p *promoting) {
			p.brokers[2].epochs = []wire.EpochEntry{{Epoch: 4}, {Epoch: 5, StartOffset: 999}}
		}, addr3, "from log offset 1000"},
		"an epoch without records does not count": {func(p *promoting) {
			p.brokers[2].epochs = []wire.EpochEntry{{Epoch: 4}, {Epoch: 5, StartOffset: 1000}}
		}, addr2, "from log offset 2000"},
		"a learner with an equal log is passed over": {func(p *promoting) {
			p.setAll("totalReplicas", "2")
			p.brokers[0].settings["asyncLearner"] = "true"
			p.brokers[0].logEnd = 2000
		}, addr2, "from log offset 2000"},
		"three replicas are enough for five controllers": {func(p *promoting) { p.setAll("totalReplicas", "5") }, addr2, "serves"},
		"a silent old region gets a warning": {func(p *promoting) { p.network.Block(oldRegionAddr) }, addr2,
			"No answer from " + oldRegionAddr},
	} {
		runVirtual(t, name, func(t *testing.T) {
			p := newPromoting(t)
			c.setUp(p)
			p.expect(p.line, outcome{succeeds, c.output, []string{"elect " + c.elected}})
		})
	}
}

func TestPromoteRefuses(t *testing.T) {
	failure := wire.Reply{Code: wire.ResponseSystemError, Remark: "out of order"}
	for want, setUp := range map[string]func(*promoting){
		"--old is missing":                   func(p *promoting) { p.line = "promote --yes --controller " + directoryAddr },
		`invalid broker address "mq0"`:       func(p *promoting) { p.line += ",mq0" },
		"pass --yes":                         func(p *promoting) { p.line += " --yes=false" },
		"knows no such broker":               func(p *promoting) { p.line += " --broker other" },
		"a promotion needs new controllers":  func(p *promoting) { p.useController(7) },
		"replica 3 of a is down":             func(p *promoting) { p.brokers[2].stop() },
		"a has 2 of 3 replicas":              func(p *promoting) { p.brokers = p.brokers[:2] },
		"all replicas of a are learners":     func(p *promoting) { p.setAll("asyncLearner", "true") },
		"the learner " + addr2 + " has more": func(p *promoting) { p.brokers[1].settings["asyncLearner"] = "true" },
		"out of order":                       func(p *promoting) { p.override(addr2, wire.RequestGetBrokerEpochCache, failure) },
		"old region is still running":        func(p *promoting) { p.add("old", oldRegionAddr) },
		"10.1.0.2:10911 of the old region": func(p *promoting) {
			p.line += ",10.1.0.2:10911"
			p.add("old", "10.1.0.2:10911")
		},
		"the controllers have no leader": func(p *promoting) {
			p.override(directoryAddr, wire.RequestControllerGetMetadataInfo, wire.Reply{Header: wire.GetMetaDataResponseHeader{}})
		},
	} {
		runVirtual(t, want, func(t *testing.T) {
			p := newPromoting(t)
			setUp(p)
			p.expect(p.line, outcome{ending: fails, output: want})
		})
	}
}

func TestPromoteSaysThatTheRegionServesOnlyIfItDoes(t *testing.T) {
	elected := []string{"elect " + addr2}
	for name, c := range map[string]struct {
		setUp func(*promoting)
		want  outcome
	}{
		"dry run": {func(p *promoting) {
			p.line += " --dry-run"
			p.brokers[1].info["brokerActive"] = "false" // as on every replica before the first election
		}, outcome{succeeds, "from log offset 2000", nil}},
		"the master denies the request": {func(p *promoting) {
			p.override(addr2, wire.RequestGetBrokerRuntimeInfo, wire.Reply{Code: wire.ResponseNoPermission, Remark: "no permission"})
		}, outcome{fails, "no permission", elected}},
		"the master is not active": {func(p *promoting) { p.brokers[1].info["brokerActive"] = "false" },
			outcome{waits, addr2 + " does not serve a yet", elected}},
		"the response to the election is lost": {func(p *promoting) {
			p.override(directoryAddr, wire.RequestControllerElectMaster, wire.Reply{None: true})
		}, outcome{fails, "repeat the command", elected}},
		"the replica is the master already": {func(p *promoting) {
			p.override(directoryAddr, wire.RequestControllerElectMaster, wire.Reply{Code: wire.ResponseControllerMasterStillExist})
		}, outcome{succeeds, "This region serves", elected}},
	} {
		runVirtual(t, name, func(t *testing.T) {
			p := newPromoting(t)
			c.setUp(p)
			p.expect(p.line, c.want)
		})
	}
}

package controller

import (
	"testing"

	"peregrine/wire"
)

func TestLearnerIsNeverElected(t *testing.T) {
	c := new(Controller)
	c.unclean.Store(true)
	replicas := map[int64]replica{1: {}, 2: {Learner: true}}
	for name, g := range map[string]*group{
		"first":   {Replicas: replicas},
		"unclean": {Replicas: replicas, MasterEpoch: 3, Set: []int64{1}},
		"member":  {Replicas: replicas, MasterEpoch: 3, Set: []int64{1, 2}},
	} {
		for _, designated := range []int64{0, 2} {
			if _, err := c.plan("a", g, view{alive: []int64{2}}, designated); err == nil {
				t.Errorf("%s, designating %d: the learner wins", name, designated)
			}
		}
		cmd, err := c.plan("a", g, view{alive: []int64{2, 1}}, 0)
		if err != nil || g.elect(cmd) != nil || g.Master != 1 {
			t.Errorf("%s: the master is %d: %v", name, g.Master, err)
		}
	}
}

// A master that counted them would wait for a second copy, which no learner provides.
func TestLearnersAreNoExpectedReplicas(t *testing.T) {
	k := startCluster(t, 1)
	k.startBroker(0)
	k.startBroker(0, "asyncLearner=true")
	k.startBroker(0, "asyncLearner=true")
	if c := k.nodes[0]; c.expectedReplicas(c.state.get("a")) != 1 {
		t.Errorf("%+v", c.state.get("a"))
	}
}

func TestNewControllersSkipEpochs(t *testing.T) {
	for logEpoch, want := range map[int32]int32{0: 1, 6: wire.PromotionEpochs + 7} {
		g := &group{Replicas: map[int64]replica{1: {}}}
		cmd, err := new(Controller).plan("a", g, view{alive: []int64{1}, logEpoch: logEpoch}, 1)
		if err != nil || g.elect(cmd) != nil || g.MasterEpoch != want {
			t.Errorf("epoch %d follows %d: %v", g.MasterEpoch, logEpoch, err)
		}
	}
}

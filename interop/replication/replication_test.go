//go:build integration

package replication

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

var syncMaster = interop.Conf{"brokerRole": "SYNC_MASTER", "brokerId": "0", "totalReplicas": "2", "inSyncReplicas": "2"}

// createMetadata makes a topic, a group and an offset that leave no trace in the log.
func createMetadata(r *interop.Replica, name string) {
	r.T.Helper()
	r.CreateTopic(name, 3)
	_, err := r.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q,"retryMaxTimes":77}`, name))
	interop.Must(r.T, err)
	r.Commit(name, interop.TrafficTopic, 7)
}

// awaitMetadata waits for what createMetadata has made on another replica.
func awaitMetadata(r *interop.Replica, name string) {
	r.T.Helper()
	r.AwaitOffset(name, interop.TrafficTopic, 7)
	awaitTables(r, name)
}

func awaitTables(r *interop.Replica, name string) {
	r.T.Helper()
	for code, want := range map[wire.RequestCode]string{wire.RequestGetTopicConfig: `"readQueueNums":3`,
		wire.RequestGetSubscriptionGroupConfig: `"retryMaxTimes":77`} {
		interop.Await(r.T, want, func() error {
			a, err := interop.Call(r.Addr(), int(code), interop.Conf{"topic": name, "group": name}, nil)
			return interop.Unless(strings.Contains(string(a.Body), want), "%+v, %v", a, err)
		})
	}
}

// classicPair adds an empty slave to a master that has several files, and kills the master under
// traffic. inspect runs while both are up.
func classicPair(t *testing.T, apacheMaster, apacheSlave bool, inspect func(nameServer string, master, slave *interop.Replica)) {
	ns := interop.StartNameServer(t)
	// A SYNC_MASTER cannot acknowledge a change without its slave. Apache RocketMQ does.
	master := interop.NewReplica(t, apacheMaster, syncMaster, interop.Conf{"namesrvAddr": ns, "slaveTimeout": "1000"})
	if !apacheMaster {
		master.Conf = interop.Merged(master.Conf, interop.AsyncMaster)
	}
	interop.AwaitMaster(ns, master.Start())
	master.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	createMetadata(master, "Early")
	c, err := master.Dial()
	interop.Must(t, err)
	defer c.Close()
	for range 5 {
		cmd, err := c.Send(interop.SendHeader("Early", 0, "WAIT\x01false\x02"), make([]byte, interop.ReplicaFileBytes/3))
		if err != nil || cmd.Code != 0 {
			t.Fatalf("%+v, %v", cmd, err)
		}
	}
	master.Commit("Early", "Early", 3) // a start would move back an offset in the empty TrafficTopic
	if !apacheMaster {
		master.Stop()
		interop.AwaitMaster(ns, master.Start(syncMaster))
	}
	slave := interop.NewReplica(t, apacheSlave, interop.ClassicSlave, interop.Conf{"namesrvAddr": ns}).Start()
	interop.AwaitEqualLogs(t, master, slave)
	slave.AwaitOffset("Early", "Early", 3)
	awaitTables(slave, "Early")
	inspect(ns, master, slave)

	tr := interop.NewTraffic(t).FollowRoute(ns)
	tr.AwaitRoll()
	tr.AwaitConsumers()
	master.Kill()
	tr.Stop()
	tr.Consumed = nil // without a controller, consumers see messages before the slave has them
	tr.CheckAgainst(slave)

	// The slave goes on where it was.
	master.Start()
	more := interop.NewTraffic(t)
	more.LastID.Store(tr.LastID.Load())
	more.FollowRoute(ns).AwaitRoll()
	more.Stop()
	interop.AwaitEqualLogs(t, master, slave)
	more.CheckAgainst(slave)
	for _, r := range []*interop.Replica{slave, master} {
		if !r.Apache {
			r.Stop()
			r.VerifyStore()
		}
	}
}

func TestMasterAndSlave(t *testing.T) {
	t.Parallel()
	classicPair(t, false, false, func(string, *interop.Replica, *interop.Replica) {})
}

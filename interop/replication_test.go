//go:build integration

package interop

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/wire"
)

var (
	syncMaster   = conf{"brokerRole": "SYNC_MASTER", "brokerId": "0", "totalReplicas": "2", "inSyncReplicas": "2"}
	asyncMaster  = conf{"brokerRole": "ASYNC_MASTER", "brokerId": "0", "totalReplicas": "1", "inSyncReplicas": "1"}
	classicSlave = conf{"brokerRole": "SLAVE", "brokerId": "1", "slaveReadEnable": "true"}
)

// startNameServer returns the address of a new peregrine name server.
func startNameServer(t *testing.T, settings ...string) string {
	peregrineOnly(t)
	port := freePort(t)
	args := []string{"namesrv", "--port", fmt.Sprint(port), "--bind", loopback, "--http", "off"}
	launch(t, t.TempDir(), nil, append(args, settings...)...)
	return address(port)
}

// awaitMaster waits until a name server names r as the master.
func awaitMaster(nameServer string, r *replica) {
	r.t.Helper()
	await(r.t, fmt.Sprint("a route to ", r), func() error {
		var route wire.TopicRouteData
		a, err := call(nameServer, requestRouteInfoByTopic, conf{"topic": templateTopic}, nil)
		return unless(err == nil && wire.DecodeBody(a.Body, &route) == nil && len(route.BrokerDatas) == 1 &&
			route.BrokerDatas[0].BrokerAddrs[0] == r.addr(), "%s, %v", a.Body, err)
	})
}

func (r *replica) commit(group, topic string, offset int64) {
	r.t.Helper()
	_, err := r.call(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic,
		CommitOffset: offset}, "")
	must(r.t, err)
}

func (r *replica) awaitOffset(group, topic string, want int64) {
	r.t.Helper()
	await(r.t, fmt.Sprintf("the offset of %s on %v", group, r), func() error {
		cmd, err := r.call(wire.RequestQueryConsumerOffset, wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic}, "")
		if err != nil {
			return err
		}
		got, _ := cmd.GetExt("offset")
		return unless(string(got) == fmt.Sprint(want), "%s, want %d", got, want)
	})
}

// createMetadata makes a topic, a group and an offset that leave no trace in the log.
func (r *replica) createMetadata(name string) {
	r.t.Helper()
	r.createTopic(name, 3)
	_, err := r.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q,"retryMaxTimes":77}`, name))
	must(r.t, err)
	r.commit(name, trafficTopic, 7)
}

// awaitMetadata waits for what createMetadata has made on another replica.
func (r *replica) awaitMetadata(name string) {
	r.t.Helper()
	r.awaitOffset(name, trafficTopic, 7)
	r.awaitTables(name)
}

func (r *replica) awaitTables(name string) {
	r.t.Helper()
	for code, want := range map[wire.RequestCode]string{wire.RequestGetTopicConfig: `"readQueueNums":3`,
		wire.RequestGetSubscriptionGroupConfig: `"retryMaxTimes":77`} {
		await(r.t, want, func() error {
			a, err := call(r.addr(), int(code), conf{"topic": name, "group": name}, nil)
			return unless(strings.Contains(string(a.Body), want), "%+v, %v", a, err)
		})
	}
}

// classicPair adds an empty slave to a master that has several files, and kills the master under
// traffic. inspect runs while both are up.
func classicPair(t *testing.T, apacheMaster, apacheSlave bool, inspect func(nameServer string, master, slave *replica)) {
	ns := startNameServer(t)
	// A SYNC_MASTER cannot acknowledge a change without its slave. Apache RocketMQ does.
	master := newReplica(t, apacheMaster, syncMaster, conf{"namesrvAddr": ns, "slaveTimeout": "1000"})
	if !apacheMaster {
		master.conf = merged(master.conf, asyncMaster)
	}
	awaitMaster(ns, master.start())
	master.createTopic(trafficTopic, trafficQueues)
	master.createMetadata("Early")
	c, err := master.dial()
	must(t, err)
	defer c.Close()
	for range 5 {
		cmd, err := c.Send(SendHeader("Early", 0, "WAIT\x01false\x02"), make([]byte, replicaFileBytes/3))
		if err != nil || cmd.Code != 0 {
			t.Fatalf("%+v, %v", cmd, err)
		}
	}
	master.commit("Early", "Early", 3) // a start would move back an offset in the empty trafficTopic
	if !apacheMaster {
		master.stop()
		awaitMaster(ns, master.start(syncMaster))
	}
	slave := newReplica(t, apacheSlave, classicSlave, conf{"namesrvAddr": ns}).start()
	awaitEqualLogs(t, master, slave)
	slave.awaitOffset("Early", "Early", 3)
	slave.awaitTables("Early")
	inspect(ns, master, slave)

	tr := newTraffic(t).followRoute(ns)
	tr.awaitRoll()
	tr.awaitConsumers()
	master.kill()
	tr.stop()
	tr.consumed = nil // without a controller, consumers see messages before the slave has them
	tr.checkAgainst(slave)

	// The slave goes on where it was.
	master.start()
	more := newTraffic(t)
	more.lastID.Store(tr.lastID.Load())
	more.followRoute(ns).awaitRoll()
	more.stop()
	awaitEqualLogs(t, master, slave)
	more.checkAgainst(slave)
	for _, r := range []*replica{slave, master} {
		if !r.apache {
			r.stop()
			r.verifyStore()
		}
	}
}

func TestMasterAndSlave(t *testing.T) {
	t.Parallel()
	classicPair(t, false, false, func(string, *replica, *replica) {})
}

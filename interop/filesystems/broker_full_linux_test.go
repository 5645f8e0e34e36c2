//go:build full

package filesystems

import (
	"testing"

	"peregrine/interop"
)

var flushModes = []string{"SYNC_FLUSH", "ASYNC_FLUSH"}

// loneBroker is a broker without slaves. Its store is on a volume, and its output is elsewhere.
type loneBroker struct {
	*interop.Replica
	volume *volume
	// traffic is the latest traffic. Its history includes that of all earlier traffic.
	traffic *interop.Traffic
}

// startLoneBroker returns a running broker that has the topic for the traffic.
func startLoneBroker(t *testing.T, fileSystem, flushMode string) *loneBroker {
	r := interop.NewReplica(t, false, interop.Conf{
		"flushDiskType":           flushMode,
		"peregrine.namesrvListen": interop.Address(interop.FreeBrokerPort(t)),
	})
	b := &loneBroker{Replica: r, volume: newVolume(t, fileSystem, r.Store()), traffic: interop.NewTraffic(t)}
	b.Start()
	b.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	return b
}

// startTraffic starts a producer, and consumers that read each queue from its beginning. It returns
// once a send has been acknowledged. The previous traffic must have been stopped.
func (b *loneBroker) startTraffic() {
	b.T.Helper()
	previous := b.traffic
	b.traffic = interop.NewTraffic(b.T)
	b.traffic.History = previous.History
	b.traffic.LastID.Store(previous.LastID.Load())
	b.traffic.FollowRoute(b.Conf["peregrine.namesrvListen"])
	b.traffic.AwaitAck(b.Replica)
}

// finish requires that the running traffic fills another file of the log, that the broker serves
// everything in the history, and that a clean stop leaves a consistent store.
func (b *loneBroker) finish() {
	b.T.Helper()
	b.traffic.AwaitRoll()
	b.traffic.AwaitConsumers()
	b.traffic.CheckAgainst(b.Replica)
	b.Stop()
	b.VerifyStore()
}

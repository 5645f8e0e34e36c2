//go:build full

package filesystems

import (
	"bytes"
	"flag"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

var powerCuts = flag.Int("powercut.count", 4, "number of power cuts in each case of TestPowerCut")

// With no key set, a power cut of all machines loses no message that was acknowledged or consumed,
// and the brokers take sends again by themselves. With ASYNC_FLUSH it may lose the end of the log,
// but only back to the last sync, and only what no broker has any more.
//
// Every second cut leaves the boot id unchanged. A broker then assumes that only its process has
// died and that the page cache has survived. That is wrong after a volume was detached, and it must
// recover even so.
//
// The cases do not run in parallel, because all brokers of the suite see the same boot id.
func TestPowerCut(t *testing.T) {
	interop.PeregrineOnly(t)
	asyncFlush := interop.Conf{"flushDiskType": "ASYNC_FLUSH"}
	for _, fileSystem := range fileSystems {
		for _, c := range []struct {
			name     string
			layout   func(*testing.T, interop.Conf) *site
			settings interop.Conf
		}{
			{"one broker", oneBroker, nil},
			{"master and slave", masterAndSlave, nil},
			{"three nodes", threeNodes, nil},
			{"one broker with ASYNC_FLUSH", oneBroker, asyncFlush},
			{"master and slave with ASYNC_FLUSH", masterAndSlave, asyncFlush},
		} {
			t.Run(fileSystem+"/"+c.name, func(t *testing.T) { c.layout(t, c.settings).testPowerCuts(fileSystem) })
		}
	}
}

// site is the replicas of one broker name, which lose their power together.
type site struct {
	t           *testing.T
	replicas    []*interop.Replica // with fixed roles, the first is the master
	devices     []*device          // of each replica
	group       *interop.Group     // nil without a controller
	nameServers []string
	// traffic is the latest traffic. Its history includes that of all earlier traffic.
	traffic *interop.Traffic
}

func oneBroker(t *testing.T, settings interop.Conf) *site {
	nameServer := interop.Address(interop.FreeBrokerPort(t))
	r := interop.NewReplica(t, false, settings, interop.Conf{"peregrine.namesrvListen": nameServer})
	return &site{t: t, replicas: []*interop.Replica{r}, nameServers: []string{nameServer}}
}

func masterAndSlave(t *testing.T, settings interop.Conf) *site {
	s := oneBroker(t, interop.Merged(settings, interop.Conf{"brokerRole": "SYNC_MASTER", "totalReplicas": "2", "inSyncReplicas": "2"}))
	slave := interop.NewReplica(t, false, settings, interop.ClassicSlave, interop.Conf{"namesrvAddr": s.nameServers[0]})
	s.replicas = append(s.replicas, slave)
	return s
}

func threeNodes(t *testing.T, settings interop.Conf) *site {
	g := interop.NewGroup(t, interop.Loopback, settings)
	return &site{t: t, replicas: g.Replicas, group: g, nameServers: g.NameServers}
}

func (s *site) testPowerCuts(fileSystem string) {
	t := s.t
	for _, r := range s.replicas {
		s.devices = append(s.devices, newDevice(t, fileSystem, r.Store()))
	}
	t.Cleanup(s.kill) // before the devices go
	s.traffic = interop.NewTraffic(t)
	master := s.start()
	master.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)

	isAsync := master.Conf["flushDiskType"] == "ASYNC_FLUSH"
	lostInAll := 0
	// A cut can come just after a sync, so ASYNC_FLUSH gets more cuts until it loses a message.
	const furtherCutsMax = 10
	for cut := 1; cut <= *powerCuts || (isAsync && lostInAll == 0 && cut <= *powerCuts+furtherCutsMax); cut++ {
		s.startTraffic(master)
		synced := awaitSync(master)
		time.Sleep(rand.N(time.Second)) // cut at any point between two syncs
		s.cutPower()
		if cut%2 == 1 {
			changeBootID(t)
		}
		var survivors [][]interop.Placement
		for _, r := range s.replicas {
			survivors = append(survivors, wholeMessages(r))
		}
		master = s.start()

		lostInAll += s.logCounts(cut, master, survivors)
		if isAsync {
			s.forgetLostEnd(master, synced, survivors)
		}
		s.traffic.CheckAgainst(master)
		if t.Failed() {
			t.Fatalf("power cut %d has broken a promise; the log had been synced up to offset %d", cut, synced)
		}
	}
	if isAsync && lostInAll == 0 {
		t.Error("ASYNC_FLUSH has lost no message, so these power cuts could not show a missing sync")
	}
	s.finish(master)
}

// start starts the replicas in any order. It returns the master once all slaves follow it.
func (s *site) start() (master *interop.Replica) {
	for _, i := range rand.Perm(len(s.replicas)) {
		s.replicas[i].Start()
	}
	master = s.replicas[0]
	if s.group != nil {
		master = s.group.AwaitInSync()
	}
	interop.Await(s.t, "a send", func() error {
		_, err := master.Send("Probe", "", "")
		return err
	})
	if s.group != nil {
		return s.group.AwaitInSync() // the election may have come after the first answer
	}
	return master
}

// startTraffic starts producers, and consumers that read the queues from their beginning. It
// returns once a send has been acknowledged. The previous traffic must have been stopped.
func (s *site) startTraffic(master *interop.Replica) {
	previous := s.traffic
	s.traffic = interop.NewTraffic(s.t)
	s.traffic.History = previous.History
	s.traffic.LastID.Store(previous.LastID.Load())
	s.traffic.FollowRoute(s.nameServers...)
	for range 3 {
		s.traffic.StickTo(master)
	}
	s.traffic.AwaitAck(master)
}

// cutPower cuts the power of all devices, ends the brokers and the traffic, and mounts what is
// left. The devices fail some milliseconds apart, as the power supplies of several machines do.
func (s *site) cutPower() {
	for _, i := range rand.Perm(len(s.devices)) {
		s.devices[i].cutPower()
		time.Sleep(rand.N(interop.TrafficPause))
	}
	for _, d := range s.devices {
		d.awaitCut()
	}
	s.kill()
	s.traffic.Stop()
	for _, d := range s.devices {
		d.restorePower()
	}
}

// kill accepts that a broker has already exited because of a failed sync.
func (s *site) kill() {
	for _, r := range s.replicas {
		if r.Process != nil {
			r.Process.Kill()
		}
	}
}

// wholeMessages returns the messages of the traffic in a log that has not been recovered, up to the
// first torn record. A record whose second block is lost can still be parsed, but ends in zeros.
func wholeMessages(r *interop.Replica) (log []interop.Placement) {
	_, records := r.ReadLog()
	for _, v := range records {
		if bytes.HasSuffix(v.Properties, []byte{0}) {
			break
		}
		if string(v.Topic) == interop.TrafficTopic {
			log = append(log, interop.PlacementOf(&v))
		}
	}
	return log
}

// idsIn returns the set of the messages in a log.
func idsIn(log []interop.Placement) map[uint64]bool {
	ids := map[uint64]bool{}
	for _, p := range log {
		ids[p.ID()] = true
	}
	return ids
}

// logCounts logs what a cut has done, and returns how many acknowledged messages the master lacks.
func (s *site) logCounts(cut int, master *interop.Replica, survivors [][]interop.Placement) (lost int) {
	stored := idsIn(s.traffic.Stored(master))
	for _, a := range s.traffic.Acked {
		if !stored[a.ID()] {
			lost++
		}
	}
	consumed := idsIn(s.traffic.Consumed)
	lostConsumed := 0
	for id := range consumed {
		if !stored[id] {
			lostConsumed++
		}
	}
	var onDisks []string
	for _, log := range survivors {
		onDisks = append(onDisks, strconv.Itoa(len(log)))
	}
	s.t.Logf("power cut %d has lost %d of %d acknowledged and %d of %d consumed messages; the disks had %s",
		cut, lost, len(s.traffic.Acked), lostConsumed, len(consumed), strings.Join(onDisks, " and "))
	return lost
}

// forgetLostEnd removes from the history the messages that ASYNC_FLUSH was allowed to lose or to
// move. These are after the offset synced, and also after what was left of the master's log. So the
// checker still objects to a gap in the log, and to the loss of a synced message.
//
// A message that was left on any disk may have moved, but the master must have it.
func (s *site) forgetLostEnd(master *interop.Replica, synced int64, survivors [][]interop.Placement) {
	log := s.traffic.Stored(master)
	stored := idsIn(log)
	for _, p := range slices.Concat(survivors...) {
		if !stored[p.ID()] {
			s.t.Fatalf("the master lacks %+v, which has survived the power cut", p)
		}
	}
	lostFrom := synced
	if own := survivors[0]; len(own) > 0 {
		lostFrom = max(synced, own[len(own)-1].Phy+1)
	}
	history := &s.traffic.History
	history.Acked = slices.DeleteFunc(history.Acked, func(a interop.Acknowledgement) bool { return a.Phy >= lostFrom })
	history.Consumed = slices.DeleteFunc(history.Consumed, func(p interop.Placement) bool { return p.Phy >= lostFrom })
}

// finish requires that new traffic fills another file of the log, that all replicas have the same
// log with everything in the history, and that a clean stop leaves consistent stores.
func (s *site) finish(master *interop.Replica) {
	s.startTraffic(master)
	s.traffic.AwaitRoll()
	s.traffic.AwaitConsumers()
	s.traffic.CheckAgainst(master)
	interop.AwaitEqualLogs(s.t, s.replicas...)
	for _, r := range slices.Backward(s.replicas) {
		r.Stop()
		r.VerifyStore()
	}
}

// awaitSync waits until the broker reports that the present end of its log is synced, and returns
// that offset.
func awaitSync(r *interop.Replica) int64 {
	r.T.Helper()
	target, err := r.LogEnd()
	interop.Must(r.T, err)
	interop.Await(r.T, "a sync of the log", func() error {
		response, err := r.Call(wire.RequestGetBrokerRuntimeInfo, nil, "")
		interop.Must(r.T, err)
		var info wire.KVTable
		interop.Must(r.T, wire.DecodeBody(response.Body, &info))
		synced, err := strconv.ParseInt(info.Table["peregrineSynced"], 10, 64)
		interop.Must(r.T, err)
		return interop.Unless(synced >= target, "the log is synced up to offset %d, want %d", synced, target)
	})
	return target
}

// changeBootID makes the machine look restarted until the test ends. It mounts a file over the
// kernel's boot id, which affects only the suite's own mount namespace.
func changeBootID(t *testing.T) {
	t.Helper()
	const bootID = "/proc/sys/kernel/random/boot_id"
	interop.RequireRoot(t)
	id, err := os.ReadFile("/proc/sys/kernel/random/uuid")
	interop.Must(t, err)
	file := filepath.Join(t.TempDir(), "boot_id")
	interop.Must(t, os.WriteFile(file, id, 0o444))
	interop.Must(t, syscall.Mount(file, bootID, "", syscall.MS_BIND, ""))
	t.Cleanup(func() { interop.Must(t, syscall.Unmount(bootID, syscall.MNT_DETACH)) })
}

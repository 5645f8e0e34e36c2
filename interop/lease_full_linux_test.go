//go:build full

package interop

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/wire"
)

// routedMaster returns the master that a name server lists, or "".
func routedMaster(nameServer string) (string, error) {
	c, err := DialRaw(nameServer)
	if err != nil {
		return "", err
	}
	defer c.Close()
	var info wire.ClusterInfo
	cmd, err := callOK(c, wire.RequestGetBrokerClusterInfo, nil, "")
	if err == nil {
		err = wire.DecodeBody(cmd.Body, &info)
	}
	return info.BrokerAddrTable["broker-a"].BrokerAddrs[0], err
}

func (r *replica) readyz() string {
	response, err := http.Get("http://" + r.conf["peregrine.http"] + "/readyz?format=json")
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	return fmt.Sprint(response.StatusCode, " ", string(body))
}

// The settings are the defaults, as in deploy/cluster.
func TestLeaseAndTwoCopies(t *testing.T) {
	t.Parallel()
	r := startFaultRun(t, peregrineBinary(t), nil)
	for _, node := range r.replicas { // a rolling restart, which opens the HTTP ports
		node.conf["peregrine.http"] = address(freePort(t))
		node.stop()
		r.restart(node)
		r.awaitInSync()
	}

	r.awaitInSync().createTopic("Probe", 1)

	// The master is cut off from the other nodes, but not from its clients.
	old := r.awaitInSync()
	r.traffic.awaitAck(old)
	r.network.cut(func(l link) bool { return touches(l, old) })
	await(t, "the end of the lease", func() error { got := old.readyz(); return unless(strings.Contains(got, "no_lease"), "%s", got) })
	await(t, "the withdrawal", func() error {
		master, err := routedMaster(address(old.ports.nameServer))
		return unless(master == "" && err == nil, "%q, %v", master, err)
	})
	if _, err := old.send("Probe", "", ""); !strings.Contains(fmt.Sprint(err), "lost its lease") {
		t.Errorf("a send got %v", err)
	}
	r.traffic.awaitAck(r.others(old)...)
	r.network.cut(nil)

	// The slaves lose the HA port, and then the master's machine is lost.
	old = r.awaitInSync()
	r.traffic.awaitAck(old)
	r.network.cut(func(l link) bool { return l.ha })
	await(t, "a rejection", func() error {
		_, err := old.send("Probe", "", "")
		// Within seconds the controller replaces this master, with one that cannot serve either.
		isReplaced := strings.Contains(fmt.Sprint(err), "this broker is not the master")
		return unless(isReplaced || strings.Contains(fmt.Sprint(err), "in-sync replicas not enough"), "%v", err)
	})
	if _, set, err := r.state(); len(set) < 2 {
		t.Errorf("the set is %v: %v", set, err)
	}
	old.kill()
	r.network.cut(nil)
	r.traffic.awaitAck(r.others(old)...)
	r.restart(old)

	// A slave falls silent.
	master := r.awaitInSync()
	slave := r.others(master)[0]
	r.traffic.awaitAck(master)
	freeze(t, slave.process.Pid())
	began := time.Now()
	r.traffic.awaitAck(master)
	t.Logf("a silent slave stopped the sends for %v", time.Since(began))
	slave.signal(syscall.SIGCONT)

	// The nodes reach only each other's HA ports, so the controllers have no leader.
	master = r.awaitInSync()
	r.traffic.awaitAck(master)
	r.network.cut(func(l link) bool { return !l.ha })
	time.Sleep(5 * time.Second)
	r.traffic.awaitAck(master)
	r.network.cut(nil)
	r.finish()
}

func TestMasterWithAFullDiskHandsOver(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	g := newGroup(t, loopback, conf{"slaveReadEnable": "true"})
	for _, r := range g.replicas {
		must(t, os.Mkdir(r.store(), 0o755))
		if err := syscall.Mount("peregrine-test", r.store(), "tmpfs", 0, "size=100m"); err != nil {
			t.Fatalf("mounting a tmpfs requires root: %v", err)
		}
		t.Cleanup(func() { _ = syscall.Unmount(r.store(), syscall.MNT_DETACH) })
	}
	full := g.start().awaitInSync()
	full.createTopic(trafficTopic, trafficQueues)
	traffic := newTraffic(t).followRoute(g.nameServers...)
	traffic.awaitAck(full)

	filler := filepath.Join(full.store(), "filler")
	_ = os.WriteFile(filler, make([]byte, 100<<20), 0o644) // until the disk is full
	began := time.Now()
	traffic.awaitAck(g.others(full)...)
	t.Logf("the successor took sends after %v", time.Since(began))
	time.Sleep(3 * time.Second) // the former master reopens its store meanwhile
	must(t, os.Remove(filler))
	if master := g.awaitInSync(); !slices.Contains(g.others(full), master) {
		t.Error("the role has gone back")
	}
	traffic.awaitConsumers()
	traffic.stop()
	for _, r := range g.replicas {
		traffic.checkAgainst(r)
	}
}

// A master appends the offsets only about once a second, so the last commit is still in its memory.
func TestPlannedHandoverKeepsTheLastOffset(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	g := newGroup(t, loopback).start()
	g.awaitInSync().createTopic("T", 1)
	const group = `{"groupName":"g"}`
	await(t, "the group", func() error {
		_, err := g.awaitInSync().call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, group)
		return err
	})
	var offset int64
	for round := range 4 {
		old := g.awaitInSync()
		for range 3 {
			await(t, "a send", func() error { _, err := old.send("T", "", ""); return err })
		}
		for range 3 {
			offset++
			await(t, "a commit", func() error {
				h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T", CommitOffset: offset}
				_, err := old.call(wire.RequestUpdateConsumerOffset, h, "")
				return err
			})
		}
		if round%2 == 0 {
			await(t, "the election", func() error { return g.elect(g.others(old)[0]) })
		} else {
			old.stop()
			old.start()
		}
		var got []byte
		await(t, "the successor", func() error {
			next := g.awaitInSync()
			if _, err := next.send("T", "", ""); err != nil {
				return err
			}
			h := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T"}
			cmd, err := next.call(wire.RequestQueryConsumerOffset, h, "")
			if err == nil {
				got, _ = cmd.GetExt("offset")
			}
			return err
		})
		if string(got) != fmt.Sprint(offset) {
			t.Errorf("round %d: the offset is %s, want %d", round, got, offset)
		}
	}
}

// An idle slave of Apache RocketMQ reports less often than the lease of this master lasts.
func TestIdleSetWithAnApacheSlaveOutlivesTheController(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	classPath := need(t, "controller", func() (string, error) { return bed.tools.ServerClassPath(apacheVersion) })
	c, err := StartApacheController(classPath, t.TempDir())
	must(t, err)
	t.Cleanup(c.Kill)
	g, master, slave := startPair(t, startNameServer(t), c.Addr(), false, true, conf{"controllerHeartBeatTimeoutMills": "6000"})
	master.createTopic("T", 1)
	slave.start()
	g.awaitInSync()
	await(t, "a send", func() error { _, err := master.send("T", "", ""); return err })
	c.Kill()
	time.Sleep(20 * time.Second)
	_, err = master.send("T", "", "")
	must(t, err)
	if log, _ := os.ReadFile(master.process.LogFile); strings.Contains(string(log), "lost its lease") {
		t.Error("the master has paused")
	}

	slave.kill()
	await(t, "the end of the lease", func() error {
		_, err := master.send("T", "", "")
		return unless(strings.Contains(fmt.Sprint(err), "lost its lease"), "%v", err)
	})
}

//go:build full

package replication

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

	"peregrine/interop"
	"peregrine/wire"
)

func readyz(r *interop.Replica) string {
	response, err := http.Get("http://" + r.Conf["peregrine.http"] + "/readyz?format=json")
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
	r := startFaultRun(t, interop.PeregrineBinary(t), nil)
	for _, node := range r.Replicas { // a rolling restart, which opens the HTTP ports
		node.Conf["peregrine.http"] = interop.Address(interop.FreeBrokerPort(t))
		node.Stop()
		r.restart(node)
		r.AwaitInSync()
	}

	r.AwaitInSync().CreateTopic("Probe", 1)

	// The master is cut off from the other nodes, but not from its clients.
	old := r.AwaitInSync()
	r.traffic.AwaitAck(old)
	r.network.Cut(func(l interop.Link) bool { return touches(l, old) })
	interop.Await(t, "the end of the lease", func() error {
		got := readyz(old)
		return interop.Unless(strings.Contains(got, "no_lease"), "%s", got)
	})
	interop.Await(t, "the withdrawal", func() error {
		master, err := interop.RoutedMaster(interop.Address(old.Ports.NameServer))
		return interop.Unless(master == "" && err == nil, "%q, %v", master, err)
	})
	if _, err := old.Send("Probe", "", ""); !strings.Contains(fmt.Sprint(err), "lost its lease") {
		t.Errorf("a send got %v", err)
	}
	r.traffic.AwaitAck(r.Others(old)...)
	r.network.Cut(nil)

	// The slaves lose the HA port, and then the master's machine is lost.
	old = r.AwaitInSync()
	r.traffic.AwaitAck(old)
	r.network.Cut(func(l interop.Link) bool { return l.HA })
	interop.Await(t, "a rejection", func() error {
		_, err := old.Send("Probe", "", "")
		// Within seconds the controller replaces this master, with one that cannot serve either.
		isReplaced := strings.Contains(fmt.Sprint(err), "no master is in reach")
		return interop.Unless(isReplaced || strings.Contains(fmt.Sprint(err), "in-sync replicas not enough"), "%v", err)
	})
	if _, set, err := r.State(); len(set) < 2 {
		t.Errorf("the set is %v: %v", set, err)
	}
	old.Kill()
	r.network.Cut(nil)
	r.traffic.AwaitAck(r.Others(old)...)
	r.restart(old)

	// A slave falls silent.
	master := r.AwaitInSync()
	slave := r.Others(master)[0]
	r.traffic.AwaitAck(master)
	interop.FreezeProcess(t, slave.Process.Pid())
	began := time.Now()
	r.traffic.AwaitAck(master)
	t.Logf("a silent slave stopped the sends for %v", time.Since(began))
	slave.Signal(syscall.SIGCONT)

	// The nodes reach only each other's HA ports, so the controllers have no leader.
	master = r.AwaitInSync()
	r.traffic.AwaitAck(master)
	r.network.Cut(func(l interop.Link) bool { return !l.HA })
	time.Sleep(5 * time.Second)
	r.traffic.AwaitAck(master)
	r.network.Cut(nil)
	r.finish()
}

func TestMasterWithAFullDiskHandsOver(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	interop.RequireRoot(t)
	g := interop.NewGroup(t, interop.Loopback, interop.Conf{"slaveReadEnable": "true"})
	for _, r := range g.Replicas {
		interop.Must(t, os.Mkdir(r.Store(), 0o755))
		if err := syscall.Mount("peregrine-test", r.Store(), "tmpfs", 0, "size=100m"); err != nil {
			t.Fatalf("mounting a tmpfs: %v", err)
		}
		t.Cleanup(func() { _ = syscall.Unmount(r.Store(), syscall.MNT_DETACH) })
	}
	full := g.Start().AwaitInSync()
	full.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	traffic := interop.NewTraffic(t).FollowRoute(g.NameServers...)
	traffic.AwaitAck(full)

	filler := filepath.Join(full.Store(), "filler")
	_ = os.WriteFile(filler, make([]byte, 100<<20), 0o644) // until the disk is full
	began := time.Now()
	traffic.AwaitAck(g.Others(full)...)
	t.Logf("the successor took sends after %v", time.Since(began))
	time.Sleep(3 * time.Second) // the former master reopens its store meanwhile
	interop.Must(t, os.Remove(filler))
	if master := g.AwaitInSync(); !slices.Contains(g.Others(full), master) {
		t.Error("the role has gone back")
	}
	traffic.AwaitConsumers()
	traffic.Stop()
	for _, r := range g.Replicas {
		traffic.CheckAgainst(r)
	}
}

// A master appends the offsets only about once a second, so the last commit is still in its memory.
func TestPlannedHandoverKeepsTheLastOffset(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback).Start()
	g.AwaitInSync().CreateTopic("T", 1)
	const group = `{"groupName":"g"}`
	interop.Await(t, "the group", func() error {
		_, err := g.AwaitInSync().Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, group)
		return err
	})
	var offset int64
	for round := range 4 {
		old := g.AwaitInSync()
		for range 3 {
			interop.Await(t, "a send", func() error { _, err := old.Send("T", "", ""); return err })
		}
		for range 3 {
			offset++
			interop.Await(t, "a commit", func() error {
				h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T", CommitOffset: offset}
				_, err := old.Call(wire.RequestUpdateConsumerOffset, h, "")
				return err
			})
		}
		if round%2 == 0 {
			interop.Await(t, "the election", func() error { return g.Elect(g.Others(old)[0]) })
		} else {
			old.Stop()
			old.Start()
		}
		var got []byte
		interop.Await(t, "the successor", func() error {
			next := g.AwaitInSync()
			if _, err := next.Send("T", "", ""); err != nil {
				return err
			}
			h := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T"}
			cmd, err := next.Call(wire.RequestQueryConsumerOffset, h, "")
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
	interop.PeregrineOnly(t)
	classPath := interop.Need(t, "controller", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	c, err := interop.StartApacheController(classPath, t.TempDir())
	interop.Must(t, err)
	t.Cleanup(c.Kill)
	g, master, slave := startPair(t, interop.StartNameServer(t), c.Addr(), false, true,
		interop.Conf{"controllerHeartBeatTimeoutMills": "6000"})
	master.CreateTopic("T", 1)
	slave.Start()
	g.AwaitInSync()
	interop.Await(t, "a send", func() error { _, err := master.Send("T", "", ""); return err })
	c.Kill()
	time.Sleep(20 * time.Second)
	_, err = master.Send("T", "", "")
	interop.Must(t, err)
	if log, _ := os.ReadFile(master.Process.LogFile); strings.Contains(string(log), "lost its lease") {
		t.Error("the master has paused")
	}

	slave.Kill()
	interop.Await(t, "the end of the lease", func() error {
		_, err := master.Send("T", "", "")
		return interop.Unless(strings.Contains(fmt.Sprint(err), "lost its lease"), "%v", err)
	})
}

//go:build full

package filesystems

import (
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/exit"
	"peregrine/interop"
	"peregrine/wire"
)

func TestMasterWithAFrozenFileSystemSendsItsClientsAway(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Run("page fault", func(t *testing.T) { freezeMastersDisk(t, "ASYNC_FLUSH", false) })
	t.Run("page fault and garbage collection", func(t *testing.T) { freezeMastersDisk(t, "ASYNC_FLUSH", true) })
	t.Run("system call", func(t *testing.T) { freezeMastersDisk(t, "SYNC_FLUSH", false) })
}

// startOnOwnFileSystem returns a group with the topic T, whose first replica's disk can be frozen.
func startOnOwnFileSystem(t *testing.T, flush string, master int) (g *interop.Group, freezeDisk func() (thaw func())) {
	g = interop.NewGroup(t, interop.Loopback, interop.Conf{"flushDiskType": flush})
	g.Replicas[0].Conf["peregrine.http"] = interop.Address(interop.FreeBrokerPort(t))
	freezeDisk = newVolume(t, "ext4", g.Replicas[0].Store()).freeze
	elected := g.Replicas[master]
	if g.Start().AwaitInSync() != elected {
		interop.Must(t, g.Elect(elected))
	}
	interop.Await(t, "the elected master", func() error { return interop.Unless(g.AwaitInSync() == elected, "another one") })
	elected.CreateTopic("T", 1)
	for range 40 {
		interop.Await(t, "a send", func() error { return sendToT(elected) })
	}
	return g, freezeDisk
}

func sendToT(r *interop.Replica) error {
	_, err := r.Call(wire.RequestSendMessageV2, interop.SendHeader("T", 0, ""), string(make([]byte, interop.ReplicaFileBytes/16)))
	return err
}

func freezeMastersDisk(t *testing.T, flush string, collects bool) {
	t.Parallel()
	g, freezeDisk := startOnOwnFileSystem(t, flush, 0)
	victim := g.Replicas[0]
	idle := map[string]net.Conn{}
	for _, addr := range []string{victim.Addr(), g.NameServers[0]} {
		conn := interop.DialSigned(t, addr, "", "")
		// A silent one would expire.
		_, _ = interop.CallOK(conn, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "T"}, "")
		idle[addr] = conn.NetConn()
	}

	thaw := freezeDisk()
	defer thaw()
	began := time.Now()
	go sendToT(victim)
	if collects {
		time.Sleep(time.Second)
		go interop.GetOK("http://" + victim.Conf["peregrine.http"] + "/debug/pprof/heap?gc=1")
	}
	for addr, conn := range idle {
		_ = conn.SetReadDeadline(began.Add(25 * time.Second))
		if _, err := io.ReadAll(conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("%s keeps its client", addr)
		}
	}
	for addr := range idle {
		interop.Await(t, "the end of the listener", func() error {
			conn, err := net.Dial("tcp", addr)
			if err == nil {
				conn.Close()
			}
			return interop.Unless(errors.Is(err, syscall.ECONNREFUSED), "%s: %v", addr, err)
		})
	}
	t.Logf("the clients were sent away after %v", time.Since(began))
	interop.Await(t, "a send to the successor", func() error { return sendToT(g.Replicas[1]) })

	thaw()
	_ = victim.Process.Wait(interop.AwaitMax)
	if code := victim.Process.ExitCode(); code != exit.Network {
		t.Errorf("exit code %d", code)
	}
	victim.Start()
	g.AwaitInSync()
	interop.AwaitEqualLogs(t, g.Replicas...)
}

// Here a worker or the replication meets the frozen disk, and no event loop. Whether the node hangs
// depends on its next garbage collection.
func TestNodeWithAFrozenFileSystemForwardsOrRefuses(t *testing.T) {
	interop.PeregrineOnly(t)
	for master, role := range []string{"master", "slave"} {
		t.Run(role, func(t *testing.T) {
			t.Parallel()
			g, freezeDisk := startOnOwnFileSystem(t, "ASYNC_FLUSH", master)
			thaw := freezeDisk()
			defer thaw()
			// Other changes go to the catalog first, and fail if the frozen node leads it.
			go g.Replicas[master].Call(wire.RequestUpdateAndCreateTopic, interop.TopicHeader(wire.RetryPrefix+"G", 1), "")
			interop.Await(t, "a set without it", func() error {
				_, set, err := g.State()
				return interop.Unless(err == nil && len(set) == 2, "%v, %v", set, err)
			})
			interop.Must(t, interop.Retry(25*time.Second, func() error {
				route, err := interop.Call(g.NameServers[0], int(wire.RequestGetRouteInfoByTopic), interop.Conf{"topic": "T"}, nil)
				if errors.Is(err, syscall.ECONNREFUSED) {
					t.Log("it has sent its clients away")
					return nil
				}
				successor, _, _ := g.State()
				isListed := successor != nil && strings.Contains(strings.ReplaceAll(string(route.Body), `"`, ""), "0:"+successor.Addr())
				return errors.Join(err, interop.Unless(isListed, "route %s", route.Body), sendToT(g.Replicas[0]))
			}))
		})
	}
}

// A pause of the whole process, such as that of a virtual machine, is no hang.
func TestStoppedReplicaContinues(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback).Start()
	master := g.AwaitInSync()
	time.Sleep(2 * time.Second) // until its watchdog is armed
	interop.FreezeProcess(t, master.Process.Pid())
	time.Sleep(13 * time.Second)
	master.Signal(syscall.SIGCONT)
	time.Sleep(2 * time.Second)
	g.AwaitInSync()
}

//go:build full

package interop

import (
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/exit"
	"peregrine/wire"
)

// mountOwnFileSystem mounts a new ext4 at dir, and returns a function that freezes it.
func mountOwnFileSystem(t *testing.T, dir string) (freeze func() (thaw func())) {
	must(t, haveAll("mkfs.ext4", "fsfreeze"))
	home := t.TempDir()
	image := filepath.Join(home, "image")
	must(t, os.MkdirAll(dir, 0o755))
	must(t, runCommand(command(home, "mkfs.ext4", "-q", image, "2G")))
	must(t, runCommand(command(home, "mount", "-o", "loop", image, dir)))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return func() func() {
		must(t, runCommand(command(home, "fsfreeze", "--freeze", dir)))
		return sync.OnceFunc(func() { must(t, runCommand(command(home, "fsfreeze", "--unfreeze", dir))) })
	}
}

func TestMasterWithAFrozenFileSystemSendsItsClientsAway(t *testing.T) {
	peregrineOnly(t)
	t.Run("page fault", func(t *testing.T) { freezeMastersDisk(t, "ASYNC_FLUSH", false) })
	t.Run("page fault and garbage collection", func(t *testing.T) { freezeMastersDisk(t, "ASYNC_FLUSH", true) })
	t.Run("system call", func(t *testing.T) { freezeMastersDisk(t, "SYNC_FLUSH", false) })
}

// startOnOwnFileSystem returns a group with the topic T, whose first replica's disk can be frozen.
func startOnOwnFileSystem(t *testing.T, flush string, master int) (g *group, freezeDisk func() (thaw func())) {
	g = newGroup(t, loopback, conf{"flushDiskType": flush})
	g.replicas[0].conf["peregrine.http"] = address(freePort(t))
	freezeDisk = mountOwnFileSystem(t, g.replicas[0].store())
	elected := g.replicas[master]
	if g.start().awaitInSync() != elected {
		must(t, g.elect(elected))
	}
	await(t, "the elected master", func() error { return unless(g.awaitInSync() == elected, "another one") })
	elected.createTopic("T", 1)
	for range 40 {
		await(t, "a send", func() error { return sendToT(elected) })
	}
	return g, freezeDisk
}

func sendToT(r *replica) error {
	_, err := r.call(wire.RequestSendMessageV2, SendHeader("T", 0, ""), string(make([]byte, replicaFileBytes/16)))
	return err
}

func freezeMastersDisk(t *testing.T, flush string, collects bool) {
	t.Parallel()
	g, freezeDisk := startOnOwnFileSystem(t, flush, 0)
	victim := g.replicas[0]
	idle := map[string]net.Conn{}
	for _, addr := range []string{victim.addr(), g.nameServers[0]} {
		conn := dialSigned(t, addr, "", "")
		_, _ = callOK(conn, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "T"}, "") // a silent one would expire
		idle[addr] = conn.NetConn()
	}

	thaw := freezeDisk()
	defer thaw()
	began := time.Now()
	go sendToT(victim)
	if collects {
		time.Sleep(time.Second)
		go getOK("http://" + victim.conf["peregrine.http"] + "/debug/pprof/heap?gc=1")
	}
	for addr, conn := range idle {
		_ = conn.SetReadDeadline(began.Add(25 * time.Second))
		if _, err := io.ReadAll(conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("%s keeps its client", addr)
		}
	}
	for addr := range idle {
		await(t, "the end of the listener", func() error {
			conn, err := net.Dial("tcp", addr)
			if err == nil {
				conn.Close()
			}
			return unless(errors.Is(err, syscall.ECONNREFUSED), "%s: %v", addr, err)
		})
	}
	t.Logf("the clients were sent away after %v", time.Since(began))
	await(t, "a send to the successor", func() error { return sendToT(g.replicas[1]) })

	thaw()
	_ = victim.process.Wait(replicaWait)
	if code := victim.process.ExitCode(); code != exit.Network {
		t.Errorf("exit code %d", code)
	}
	victim.start()
	g.awaitInSync()
	awaitEqualLogs(t, g.replicas...)
}

// Here a worker or the replication meets the frozen disk, and no event loop. Whether the node hangs
// depends on its next garbage collection.
func TestNodeWithAFrozenFileSystemForwardsOrRefuses(t *testing.T) {
	peregrineOnly(t)
	for master, role := range []string{"master", "slave"} {
		t.Run(role, func(t *testing.T) {
			t.Parallel()
			g, freezeDisk := startOnOwnFileSystem(t, "ASYNC_FLUSH", master)
			thaw := freezeDisk()
			defer thaw()
			// Other changes go to the catalog first, and fail if the frozen node leads it.
			go g.replicas[master].call(wire.RequestUpdateAndCreateTopic, TopicHeader(wire.RetryPrefix+"G", 1), "")
			await(t, "a set without it", func() error {
				_, set, err := g.state()
				return unless(err == nil && len(set) == 2, "%v, %v", set, err)
			})
			must(t, retry(25*time.Second, func() error {
				route, err := call(g.nameServers[0], int(wire.RequestGetRouteInfoByTopic), conf{"topic": "T"}, nil)
				if errors.Is(err, syscall.ECONNREFUSED) {
					t.Log("it has sent its clients away")
					return nil
				}
				successor, _, _ := g.state()
				isListed := successor != nil && strings.Contains(strings.ReplaceAll(string(route.Body), `"`, ""), "0:"+successor.addr())
				return errors.Join(err, unless(isListed, "route %s", route.Body), sendToT(g.replicas[0]))
			}))
		})
	}
}

// A pause of the whole process, such as that of a virtual machine, is no hang.
func TestStoppedReplicaContinues(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	g := newGroup(t, loopback).start()
	master := g.awaitInSync()
	time.Sleep(2 * time.Second) // until its watchdog is armed
	freeze(t, master.process.Pid())
	time.Sleep(13 * time.Second)
	master.signal(syscall.SIGCONT)
	time.Sleep(2 * time.Second)
	g.awaitInSync()
}

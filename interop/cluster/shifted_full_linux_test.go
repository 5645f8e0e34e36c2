//go:build full

package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// Apache RocketMQ 5.1.0 uses up a queue offset for a rejected send, and gives out an offset again
// after its restart. Every queue that is built from its log must get Apache's offsets.
func TestLiveMigrationOfAShiftedQueue(t *testing.T) {
	const messages, messageBytesMax = 120, 8192
	interop.PeregrineOnly(t)
	classPath := interop.Need(t, "controller", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	c, err := interop.StartApacheController(classPath, t.TempDir())
	interop.Must(t, err)
	t.Cleanup(c.Kill)
	cli := interop.CommandLine{T: t, Namesrv: c.NameServer()}
	settings := interop.Conf{"namesrvAddr": c.NameServer(), "registerNameServerPeriod": "10000", "fileReservedTime": "48",
		"maxMessageSize": fmt.Sprint(messageBytesMax), "mappedFileSizeConsumeQueue": "2000"}
	newSlave := func(id int, more ...interop.Conf) *interop.Replica {
		return interop.NewReplica(t, false, settings, interop.ClassicSlave, interop.Conf{"brokerId": fmt.Sprint(id)}).Start(more...)
	}
	theirs := interop.NewReplica(t, true, settings)
	theirs.Release = "5.1.0"
	interop.AwaitMaster(c.NameServer(), theirs.Start())
	theirs.CreateTopic("T", 1)

	// This slave has given out the claimed offsets before Apache restarts.
	ours := newSlave(1)
	inAnHour := interop.Properties("TIMER_DELAY_SEC", "3600")
	send := func(from, to int) {
		_, err := theirs.Send("T", inAnHour, "timer")
		interop.Must(t, err)
		for i := from; i < to; i++ {
			_, err := theirs.Send("T", "", fmt.Sprint(i))
			interop.Must(t, err)
		}
	}
	send(0, 10)
	for _, properties := range []string{"", inAnHour} {
		if _, err := theirs.Send("T", properties, strings.Repeat("x", messageBytesMax)); err == nil {
			t.Fatal("Apache has stored a message above maxMessageSize")
		}
	}
	send(10, 100)
	awaitTimers(ours, 2)
	theirs.Stop()
	interop.AwaitMaster(c.NameServer(), theirs.Start())
	send(100, messages)
	theirs.Commit("G", "T", 50)
	awaitTimers(ours, 3)
	awaitNumbered(ours, "a slave that was following", messages)

	for _, storeType := range []string{"default", "defaultRocksDB"} {
		late := newSlave(2, interop.Conf{"storeType": storeType})
		awaitNumbered(late, "a new slave with storeType="+storeType, messages)
		late.Kill()
		awaitNumbered(late.Start(), "that slave after kill -9", messages)
		late.Stop()
	}

	interop.Await(t, "the dry run", func() error {
		out, errs, code := cli.Try("cluster migrate --dry-run")
		return interop.Unless(code == 0 && strings.Contains(out, ours.Addr()+" is 0 bytes behind"), "exit code %d: %s%s", code, out, errs)
	})
	migrate := &interop.RunningCommand{T: t}
	command := interop.Command(t.TempDir(), ours.Binary, "cluster", "migrate", "--yes", "-n", c.NameServer())
	migrate.Process, err = interop.StartProcess("migrate", filepath.Join(t.TempDir(), "stderr"), command, func(text []byte) {
		t.Logf("> %s", text)
		migrate.Out.Write(text)
	})
	interop.Must(t, err)
	t.Cleanup(migrate.Kill)
	migrate.Says("stop the master")
	theirs.Stop()
	migrate.Says("restart " + ours.Addr())
	paused := pauseSettings(ours)
	ours.Stop()
	ours.Start(interop.AsyncMaster, paused)
	migrate.Succeeds()
	awaitNumbered(ours, "the new master", messages)
	awaitTimers(ours, 3)
	ours.AwaitOffset("G", "T", 50)
	ours.Stop()

	theirs.Apache = false
	interop.AwaitMaster(c.NameServer(), theirs.Start())
	awaitNumbered(theirs, "a takeover in place", messages)
	slave := newSlave(3)
	awaitNumbered(slave, "a slave of the broker that took over", messages)
	slave.Stop()

	for _, rebuilder := range []string{"a start", "dump --repair"} {
		theirs.Stop()
		interop.Must(t, os.RemoveAll(filepath.Join(theirs.Store(), "consumequeue", "T")))
		if rebuilder == "dump --repair" {
			out, err := interop.Command(t.TempDir(), theirs.Binary, "dump", "--store", theirs.Store(), "--repair", "--yes",
				"mappedFileSizeCommitLog="+theirs.Conf["mappedFileSizeCommitLog"], "mappedFileSizeConsumeQueue=2000",
				"maxHashSlotNum="+theirs.Conf["maxHashSlotNum"], "maxIndexNum="+theirs.Conf["maxIndexNum"]).CombinedOutput()
			t.Logf("%s", out)
			interop.Must(t, err)
		}
		awaitNumbered(theirs.Start(), "a queue that was rebuilt by "+rebuilder, messages)
	}
}

// awaitNumbered waits until topic T has count messages, each with its offset as its body. The
// replica must not have skipped a record.
func awaitNumbered(r *interop.Replica, what string, count int64) {
	r.T.Helper()
	interop.Await(r.T, what, func() error {
		c, err := r.Dial()
		if err != nil {
			return err
		}
		defer c.Close()
		end, err := c.ReadQueue("T", 0, 0, func(v *message.View) error {
			return interop.Unless(string(v.Body) == fmt.Sprint(v.QueueOffset, "."), "offset %d has the message %s", v.QueueOffset, v.Body)
		})
		if err != nil {
			return err
		}
		return interop.Unless(end == count, "%d messages, want %d", end, count)
	})
	testutil.Equal(r.T, what+": skipped records", runtimeValue(r, "peregrineSkippedRecords"), "0")
}

func awaitTimers(r *interop.Replica, want int) {
	r.T.Helper()
	interop.Await(r.T, "the pending timers", func() error {
		got := runtimeValue(r, "timerCongestNum")
		return interop.Unless(got == fmt.Sprint(want), "%s, want %d", got, want)
	})
}

func runtimeValue(r *interop.Replica, key string) string {
	var info wire.KVTable
	response, err := r.Call(wire.RequestGetBrokerRuntimeInfo, nil, "")
	interop.Must(r.T, err)
	interop.Must(r.T, wire.DecodeBody(response.Body, &info))
	return info.Table[key]
}

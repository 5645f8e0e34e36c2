//go:build full

package storage

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// Apache RocketMQ cannot read the messages that retention has moved out of the log. Once those are
// consumed, docs/migrate/go-back.md must work, and peregrine must be able to take the store again.
//
// All messages of the topic Quiet are moved. The topic Mixed also has later messages in the log.
func TestGoingBackAfterMessagesWereMoved(t *testing.T) {
	const fileBytes = 1 << 20
	x := newTakeover(t, map[string]string{"mappedFileSizeCommitLog": fmt.Sprint(fileBytes), "maxMessageSize": fmt.Sprint(fileBytes / 2),
		"fileReservedTime": "1", "cleanResourceInterval": "500"})
	const commits = "-Dcommit=true"

	x.run(false, syscall.SIGTERM, func() {
		for _, topic := range []string{"Quiet", "Mixed", "Filler"} {
			x.createTopic(topic, 1)
		}
		for _, topic := range []string{"Quiet", "Mixed"} {
			x.consume(fmt.Sprintf("%sGroup %s 0 0", topic, topic), commits)
			x.send(topic, 0, "", 4)
		}
		for range 3 * fileBytes / 100_000 {
			if cmd, err := x.c.Send(interop.SendHeader("Filler", 0, ""), make([]byte, 100_000)); err != nil || cmd.Code != 0 {
				x.Fatal(cmd, err)
			}
		}
		x.awaitDoctor(canGoBack)
	})
	x.must(interop.AgeLog(x.broker.StoreDir(), 2*fileBytes, fileBytes))

	x.run(false, syscall.SIGTERM, func() {
		interop.Await(t, "the deletion of the expired files", func() error {
			x.call(wire.RequestDeleteExpiredCommitLog, nil, "")
			second := filepath.Join(x.broker.StoreDir(), "commitlog", fmt.Sprintf("%020d", fileBytes))
			return interop.Unless(!interop.FileExists(second), "%s is still there", second)
		})
		x.awaitDoctor(!canGoBack)

		x.consume("MixedGroup Mixed 1 5", commits)
		x.send("Mixed", 0, "", 3)
		x.awaitDoctor(!canGoBack)

		// Takeover.java would add a message to the log, so this group uses the command line.
		commands := interop.CommandLine{T: t, Namesrv: x.broker.NameServer()}
		commands.Is("consume Quiet --group QuietGroup --count 4", "offset", "1 2 3 4")
		x.awaitDoctor(canGoBack)
		commands.OK("config set --broker broker-a peregrine.timerHandOver=true --yes")
	})
	x.verify()

	x.run(true, syscall.SIGTERM, func() {
		interop.CommandLine{T: t, Namesrv: x.broker.NameServer()}.OK("health --wait 60s --max-disk 100")
		x.consume("QuietGroup Quiet 5 5", commits)
		x.consume("MixedGroup Mixed 6 9", commits)
		x.send("Mixed", 0, "", 2)
	})

	x.run(false, syscall.SIGTERM, func() {
		x.consume("QuietGroup Quiet 6 6")
		x.consume("MixedGroup Mixed 10 12")
		interop.CommandLine{T: t, Namesrv: x.broker.NameServer()}.OK("health --max-disk 100")
	})
	x.verify()
	if losses, err := os.ReadFile(filepath.Join(x.broker.StoreDir(), "peregrine.losses")); !os.IsNotExist(err) {
		t.Errorf("the broker has listed losses: %v\n%s", err, losses)
	}
}

const canGoBack = true

// awaitDoctor waits until doctor, with the broker.conf of the running broker, says whether the
// store can go back to Apache RocketMQ.
func (x *takeover) awaitDoctor(want bool) {
	x.Helper()
	p := x.broker.(*interop.Peregrine)
	settings := interop.Merged(x.values, interop.Conf{"storePathRootDir": p.StoreDir(), "bindAddress": interop.Loopback,
		"brokerIP1": interop.Loopback, "listenPort": fmt.Sprint(p.Ports.Broker), "peregrine.namesrvListen": p.NameServer(),
		"peregrine.grpcListen": p.GRPCAddr(), "peregrine.http": p.HTTPAddr()})
	conf, err := (&interop.Apache{Options: interop.ApacheOptions{Dir: x.dir}}).WriteConf("doctor.conf", settings)
	x.must(err)
	interop.Await(x.T, fmt.Sprint("doctor to say that going back is possible: ", want), func() error {
		time.Sleep(500 * time.Millisecond)
		out, err := interop.Command(x.dir, x.binary, "doctor", "-c", conf).CombinedOutput()
		if !strings.Contains(string(out), "of log files") {
			x.Fatalf("doctor has not examined the store: %v\n%s", err, out)
		}
		return interop.Unless(strings.Contains(string(out), "going back") != want, "%s", out)
	})
}

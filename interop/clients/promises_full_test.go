//go:build integration && full

package clients

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// Each promise of docs/reference/promises.md has a test that runs with all clients. The tests of
// the promise that a group skips nothing are in members_full_test.go.

// sendLine is the command with which the client sends a body to T. A due time of 0 means no delay.
func (r *memberRun) sendLine(body string, dueUnixSeconds int64) string {
	return fmt.Sprintf("send %s T %s %d", r.kind, body, dueUnixSeconds)
}

// produce sends the bodies m0 and so on with the client's producer, and returns them.
func (r *memberRun) produce(count int) (bodies []string) {
	for n := range count {
		body := fmt.Sprint("m", n)
		r.do("%s", r.sendLine(body, 0))
		bodies = append(bodies, body)
	}
	return bodies
}

// expectFailedSend checks that the client does not report a success to its application.
func (r *memberRun) expectFailedSend(body string, dueUnixSeconds int64) {
	r.t.Helper()
	answer := r.try(r.sendLine(body, dueUnixSeconds))
	r.t.Log(answer)
	if !strings.HasPrefix(answer, "failed ") {
		r.t.Errorf("the client reports a success for the message %q", body)
	}
}

// A kill leaves the page cache intact. TestPowerCut in interop/filesystems shows that the broker
// has also synced what it acknowledges.
func TestPromiseAcknowledgedMessageSurvivesAKill(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 2")
		bodies := r.produce(20)
		interop.Must(r.t, r.broker.Stop(syscall.SIGKILL))
		interop.Must(r.t, r.broker.Start())
		r.join("a", "*")
		r.awaitAll("a", bodies)
	}, allClients...)
}

var expiringAtOnce = interop.Conf{"mappedFileSizeCommitLog": "1048576", "maxMessageSize": "65536", "fileReservedTime": "0"}

// deleteFirstLogFile needs the settings expiringAtOnce.
func (r *memberRun) deleteFirstLogFile() {
	r.admin("topic create filler --queues 1")
	firstLogFile := filepath.Join(r.broker.StoreDir(), "commitlog", "00000000000000000000")
	interop.Await(r.t, "retention", func() error {
		r.admin("produce filler " + strings.Repeat("x", 60_000))
		r.call(wire.RequestDeleteExpiredCommitLog, nil, "")
		return interop.Unless(!interop.FileExists(firstLogFile), "the first log file is still there")
	})
}

func TestPromiseBacklogSurvivesRetention(t *testing.T) {
	eachClient(t, expiringAtOnce, func(r *memberRun) {
		r.admin("topic create T --queues 2")
		r.join("before", "*")
		r.awaitAll("before", r.put("t", "consumed", 2, 2))
		r.expectOutput("group lag G", "total lag: 0")
		r.do("stop before")

		backlog := r.put("t", "backlog", 20, 2)
		r.deleteFirstLogFile()

		r.join("after", "*")
		r.awaitAll("after", backlog)
	}, allClients...)
}

func TestPromiseSyncMasterAcknowledgesOnlyWhatItsSlaveHas(t *testing.T) {
	var withSlave []string
	for _, client := range allClients {
		withSlave = append(withSlave, client+"-slave")
	}
	// The clients give up after 3 s. They must get the master's answer earlier, or a client that
	// takes that answer for a success would pass.
	eachClient(t, interop.Conf{"slaveTimeout": "1000"}, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		bodies := r.produce(20)

		interop.FreezeProcess(r.t, r.slave.Process.Pid())
		r.expectFailedSend("unreplicated", 0)
		interop.Must(r.t, r.broker.Stop(syscall.SIGKILL))
		interop.Must(r.t, r.slave.Process.Cmd.Process.Signal(syscall.SIGCONT))

		c, err := interop.DialRaw(r.slave.Addr())
		interop.Must(r.t, err)
		defer c.Close()
		var copied []string
		_, err = c.ReadQueue("T", 0, 0, func(v *message.View) error {
			copied = append(copied, string(v.Body))
			return nil
		})
		interop.Must(r.t, err)
		missing := slices.DeleteFunc(bodies, func(body string) bool { return slices.Contains(copied, body) })
		testutil.Equal(r.t, "the acknowledged messages that the slave lacks", strings.Join(missing, " "), "")
		interop.Must(r.t, r.broker.Start()) // the cleanup expects a running broker
	}, withSlave...)
}

func TestPromiseDelayIsHonouredOrRejected(t *testing.T) {
	const lateMax = 15 * time.Second // for a busy machine
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --type DELAY --queues 1")
		r.join("a", "*")
		// A consumer that is still starting would hide an early delivery.
		r.do("%s", r.sendLine("first", time.Now().Unix()+1))
		r.awaitAll("a", []string{"first"})

		r.expectFailedSend("too-far", time.Now().AddDate(0, 1, 0).Unix())

		due := time.Now().Add(6 * time.Second).Truncate(time.Second)
		r.do("%s", r.sendLine("delayed", due.Unix()))
		r.awaitAll("a", []string{"delayed"})
		if late := time.Since(due); late < 0 || late > lateMax {
			r.t.Errorf("the message came %v after its time, want 0 to %v", late, lateMax)
		}
		r.expect("a T", true, "first", "delayed")
	}, allClients...)
}

func TestPromiseCorruptRecordIsListedAndNotDelivered(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		r.put("t", "pay10", 3, 1)
		r.admin("health")
		time.Sleep(3 * time.Second) // the broker trusts what it has written in the last two seconds
		replaceInLog(r.t, r.broker, "pay101", "pay901")

		r.join("a", "*")
		r.awaitAll("a", []string{"pay100", "pay102"})
		r.awaitAll("a", r.put("t", "next", 1, 1))
		got := slices.Compact(slices.Sorted(slices.Values(r.received("a"))))
		testutil.Equal(r.t, "the delivered messages", got, []string{"next0", "pay100", "pay102"})

		commandLine := interop.CommandLine{T: r.t, Namesrv: r.broker.NameServer()}
		interop.Await(r.t, "the listed loss", func() error {
			stdout, stderr, code := commandLine.Try("health")
			isListed := strings.Contains(stdout+stderr, "skipping corrupt")
			return interop.Unless(code != 0 && isListed, "exit code %d: %s%s", code, stdout, stderr)
		})
	}, allClients...)
}

// quickChecks leaves transactionCheckMax unset.
var quickChecks = interop.BrokerConfig{Name: "quick", Values: map[string]string{"transactionTimeOut": "100",
	"transactionCheckInterval": "100"}}

func TestMessagesComeAtTheirTimeWithTheirBytes(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	for _, c := range javaAndGoClients(t, "promises") {
		t.Run(c.Name, func(t *testing.T) {
			broker := interop.StartBroker(t, quickChecks, true)
			r := c.Start(t, broker, interop.NewRun(), "intact", "postponed", "late-commit")
			defer r.LogOnFailure()
			r.AwaitReady("intact")
			time.Sleep(3 * time.Second) // the broker trusts what it has written in the last two seconds
			replaceInLog(t, broker, "pay 101", "pay 901")
			interop.Must(t, r.Process.WriteLine("continue"))
			r.Finish()

			for _, scenario := range []string{"intact", "postponed", "late-commit"} {
				interop.ReportProblems(t, interop.CheckCompleted(r.Of(scenario)))
			}
			testutil.Equal(t, "the intact messages", sortedTags(r.Of("intact")), "m0 m2")
			testutil.Equal(t, "the committed messages", sortedTags(r.Of("late-commit")), "late")
			checkPostponed(t, r.Of("postponed"))
		})
	}
}

// replaceInLog changes the page cache under the running broker.
func replaceInLog(t *testing.T, broker interop.Broker, old, changed string) {
	f, err := os.OpenFile(filepath.Join(broker.StoreDir(), "commitlog", "00000000000000000000"), os.O_RDWR, 0)
	interop.Must(t, err)
	defer f.Close()
	start, err := io.ReadAll(io.LimitReader(f, 1<<20))
	interop.Must(t, err)
	_, err = f.WriteAt([]byte(changed), int64(bytes.Index(start, []byte(old))))
	interop.Must(t, err)
}

func sortedTags(events []interop.Event) string {
	var tags []string
	for _, e := range interop.OfKind(events, "got") {
		tags = append(tags, e.Tag)
	}
	slices.Sort(tags)
	return strings.Join(tags, " ")
}

// checkPostponed compares the time from the send to the delivery with the delay in each tag.
func checkPostponed(t *testing.T, events []interop.Event) {
	const tolerance = 1000 // the client takes the born time after it has computed a point in time
	for _, e := range interop.OfKind(events, "got") {
		want, err := strconv.ParseInt(e.Tag, 10, 64)
		interop.Must(t, err)
		if got := e.StoredMs - e.BornMs; got < want-tolerance || (want == 0 && got >= 2000) {
			t.Errorf("a message with a delay of %d ms was delivered after %d ms", want, got)
		}
	}
}

func TestJavaSDKCommitsAfterTheUsualChecks(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "quick", Values: map[string]string{"transactionTimeOut": "500",
		"transactionCheckInterval": "100"}}, true).(*interop.Peregrine)
	interop.PrepareSDKScenarios(t, broker.Addr(), []string{"transaction"})
	r := interop.JavaSDK(t).Start(t, broker, "", "endpoint="+broker.GRPCAddr(), "unknownChecks=17", "transaction")
	defer r.LogOnFailure()
	r.Finish()
	checkSDKScenario(t, "transaction", r.Of("transaction"))
}

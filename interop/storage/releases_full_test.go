//go:build full

package storage

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

const releaseMessageBytesMax = 2 << 20

// servedMessage is what a pull at Offset returns.
type servedMessage struct {
	Offset, Position, Stored int64
	Body, Properties         string
}

// Each release writes a store in two runs. 5.1.0 shifts a queue with each rejected send, and the
// restart ends the first shift.
func TestStoresOfOtherReleases(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, release := range []string{"4.4.0", "4.9.4", "5.1.0", "5.3.3"} {
		t.Run(release, func(t *testing.T) {
			x := newTakeover(t, map[string]string{
				"mappedFileSizeCommitLog": "8388608", "mapedFileSizeCommitLog": "8388608", // 4.4 has the second spelling
				"maxMessageSize": fmt.Sprint(releaseMessageBytesMax), "messageDelayLevel": "1s 1s 45s",
				"transactionCheckInterval": "3600000", "waitTimeMillsInSendQueue": "20000", "osPageCacheBusyTimeOutMills": "20000",
			})
			x.release = release
			x.checkRelease()
		})
	}
}

func (x *takeover) checkRelease() {
	var want map[string][]servedMessage
	var open *wire.EndTransactionRequestHeader
	x.run(true, syscall.SIGTERM, func() {
		for _, topic := range []string{"Plain", "Delayed", "Committed", "Later"} {
			x.createTopic(topic, 1)
		}
		x.sendMixedTraffic(1)
		lengthenLog(x.T, x.broker, x.c)
	})
	x.run(true, syscall.SIGTERM, func() {
		want = x.sendMixedTraffic(2)
		open = x.beginTransaction("Later", "open")
		x.sendAroundARejection("Later", interop.Properties("DELAY", "3"))
	})

	expectSame := func(start string, isFullScan bool) {
		testutil.Equal(x.T, start+": full scan", strings.Contains(x.broker.Logs(), "verifying the whole log"), isFullScan)
		for topic, messages := range want {
			if diff := cmp.Diff(messages, x.pullAll(topic)); diff != "" {
				x.Errorf("%s: topic %s (-Apache +peregrine):\n%s", start, topic, diff)
			}
		}
		for _, m := range want["Plain"] {
			x.call(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: m.Position}, "")
		}
		x.expectPopped(start, want["Plain"])
	}
	x.run(false, syscall.SIGKILL, func() {
		expectSame("takeover", false)
		x.call(wire.RequestEndTransaction, open, "")
		x.awaitServed("Later", 5)
		x.send("Plain", 0, "", 1)
		old := len(want["Plain"])
		want["Plain"] = append(want["Plain"], x.awaitServed("Plain", old+1)[old])
	})
	x.run(false, syscall.SIGTERM, func() { expectSame("kill", false) })
	x.run(false, syscall.SIGTERM, func() { expectSame("restart", false) })
	out, err := exec.Command(x.binary, "dump", "--store", x.broker.StoreDir(), "--repair", "--fill", "--yes",
		"mappedFileSizeCommitLog=8388608", "messageDelayLevel="+x.values["messageDelayLevel"]).CombinedOutput()
	if err != nil {
		x.Fatalf("dump --repair: %v\n%s", err, out)
	}
	testutil.Equal(x.T, "a shifted queue in\n"+string(out), strings.Contains(string(out), "Shifted queues"), x.release == "5.1.0")
	x.must(os.Remove(filepath.Join(x.broker.StoreDir(), "peregrine.state")))
	x.run(false, syscall.SIGTERM, func() { expectSame("scan", true) })
}

// sendMixedTraffic sends the traffic of the first or second run, and returns all messages by topic.
func (x *takeover) sendMixedTraffic(run int) map[string][]servedMessage {
	x.sendAroundARejection("Plain", interop.Properties("TAGS", "a", "KEYS", "k"))
	x.send("Plain", 0, "", 3)
	x.sendAroundARejection("Plain", interop.Properties("TAGS", "b"))
	x.sendAroundARejection("Delayed", interop.Properties("DELAY", "1"))
	for i, decision := range []int32{message.SysFlagTransactionCommit, message.SysFlagTransactionRollback} {
		end := x.beginTransaction("Committed", fmt.Sprint("id", run, i))
		end.CommitOrRollback = decision
		x.call(wire.RequestEndTransaction, end, "")
		x.sendTooLarge(halfHeader("Committed", "rejected"))
	}
	plain := x.awaitServed("Plain", 11*run)
	for _, level := range []int32{2, -1} { // a retry and a dead letter
		x.call(wire.RequestConsumerSendMsgBack, &wire.ConsumerSendMsgBackRequestHeader{Group: "G", Offset: plain[3].Position,
			DelayLevel: level, MaxReconsumeTimes: new(int32(16))}, "")
	}
	x.createTopic("%DLQ%G", 1) // early releases create it without the permission to read
	served := map[string][]servedMessage{"Plain": plain}
	for topic, n := range map[string]int{"Delayed": 4, "Committed": 1, "%RETRY%G": 1, "%DLQ%G": 1} {
		served[topic] = x.awaitServed(topic, n*run)
	}

	// Some releases save the progress of delayed messages only every ten seconds, and not when they
	// stop.
	x.must(interop.Retry(time.Minute, func() error {
		saved, err := os.ReadFile(filepath.Join(x.broker.StoreDir(), "config", "delayOffset.json"))
		if want := fmt.Sprintf("1:%d,2:%d", 4*run, run); !strings.Contains(string(saved), want) {
			return fmt.Errorf("delayOffset.json has %q, want %s; error %v", saved, want, err)
		}
		return nil
	}))
	return served
}

// sendAroundARejection stores four messages. The broker rejects another message after the first.
func (x *takeover) sendAroundARejection(topic, properties string) {
	x.send(topic, 0, properties, 1)
	x.sendTooLarge(interop.SendHeader(topic, 0, properties))
	for range 3 {
		x.send(topic, 0, properties, 1)
	}
}

func (x *takeover) sendTooLarge(h *wire.SendMessageHeader) {
	cmd, err := x.c.Send(h, make([]byte, releaseMessageBytesMax+1))
	x.must(err)
	testutil.Equal(x.T, "response to a message that is too large", wire.ResponseCode(cmd.Code), wire.ResponseMessageIllegal)
}

func halfHeader(topic, id string) *wire.SendMessageHeader {
	h := interop.SendHeader(topic, 0, interop.Properties("UNIQ_KEY", id, "TRAN_MSG", "true", "PGROUP", "PG"))
	h.SysFlag = message.SysFlagTransactionPrepared
	return h
}

// beginTransaction sends a half message, and returns the request that commits it.
func (x *takeover) beginTransaction(topic, id string) *wire.EndTransactionRequestHeader {
	cmd, err := x.c.Send(halfHeader(topic, id), []byte(id))
	x.must(err)
	var sent wire.SendMessageResponseHeader
	x.must(wire.DecodeHeader(cmd, &sent))
	_, phy, err := message.ParseOffsetMsgID([]byte(sent.MsgID))
	x.must(err)
	return &wire.EndTransactionRequestHeader{ProducerGroup: "PG", TranStateTableOffset: sent.QueueOffset, CommitLogOffset: int64(phy),
		MsgID: id, CommitOrRollback: message.SysFlagTransactionCommit}
}

// pullAll pulls queue 0 one message at a time, because Apache RocketMQ may deliver a record with
// another offset than that of its place in the queue.
func (x *takeover) pullAll(topic string) (all []servedMessage) {
	h := interop.PullHeader(topic, 0, 0)
	h.MaxMsgNums = 1
	for {
		cmd, err := x.c.Pull(h)
		x.must(err)
		if cmd.Code != 0 {
			return all
		}
		var response wire.PullMessageResponseHeader
		var v message.View
		x.must(wire.DecodeHeader(cmd, &response))
		x.must(message.ParseView(cmd.Body, &v))
		h.QueueOffset = response.NextBeginOffset
		offset := min(int64(v.QueueOffset), h.QueueOffset-1) // the next offset may follow a gap
		all = append(all, servedMessage{offset, int64(v.PhyOffset), int64(v.StoreTimestamp), string(v.Body), string(v.Properties)})
	}
}

func (x *takeover) awaitServed(topic string, n int) (all []servedMessage) {
	x.Helper()
	x.must(interop.Retry(90*time.Second, func() error {
		if all = x.pullAll(topic); len(all) != n {
			return fmt.Errorf("%s has %d messages, want %d", topic, len(all), n)
		}
		return nil
	}))
	return all
}

// expectPopped checks that a new group pops the messages of the topic Plain, each with its offset.
func (x *takeover) expectPopped(group string, messages []servedMessage) {
	got, want := map[int64]int64{}, map[int64]int64{}
	for _, m := range messages {
		want[m.Offset] = m.Position
	}
	for len(got) < len(want) {
		cmd := x.call(wire.RequestPopMessage, wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: "Plain", QueueID: -1,
			MaxMsgNums: 32, InvisibleTime: 3600_000, PollTime: 5000, BornTime: time.Now().UnixMilli()}, "")
		var v message.View
		for body := cmd.Body; len(body) > 0; body = body[v.Size:] {
			x.must(message.ParseView(body, &v))
			got[int64(v.QueueOffset)] = int64(v.PhyOffset)
		}
	}
	testutil.Equal(x.T, "log offsets by queue offset that group "+group+" pops", fmt.Sprint(got), fmt.Sprint(want))
}

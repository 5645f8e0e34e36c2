//go:build full

package clients

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// trimMax covers Apache's one-minute delay before its first retention pass.
const trimMax = 3 * time.Minute

// Once retention has deleted a topic's oldest messages, a new group starts where its
// ConsumeFromWhere setting specifies.
func TestNewGroupsOnATrimmedTopic(t *testing.T) {
	t.Parallel()
	configs := interop.BrokerConfigs()
	for i, c := range javaAndGoClients(t, "trimmed") {
		s := configs[(i+1)%len(configs)]
		t.Run(c.Name+"/"+s.Name, func(t *testing.T) {
			t.Parallel()
			values := map[string]string{"mappedFileSizeCommitLog": "1048576", "maxMessageSize": "262144", "fileReservedTime": "1",
				"cleanResourceInterval": "1000", "deletePhysicFilesInterval": "10",
				"deleteWhen": "00;01;02;03;04;05;06;07;08;09;10;11;12;13;14;15;16;17;18;19;20;21;22;23"}
			maps.Copy(values, s.Values)
			trimmed(t, c, interop.StartBroker(t, interop.BrokerConfig{Name: s.Name, Values: values}, true))
		})
	}
}

func trimmed(t *testing.T, c interop.Client, broker interop.Broker) {
	r := c.Start(t, broker, interop.NewRun(), "trimmed")
	defer r.LogOnFailure()
	r.AwaitReady("trimmed")
	sent := interop.OfKind(r.Of("trimmed"), "sent")
	kept := sent[slices.IndexFunc(sent, func(e interop.Event) bool { return e.Tag != "gone" })]
	position, err := strconv.ParseInt(kept.OffsetID[len(kept.OffsetID)-16:], 16, 64)
	if err != nil {
		t.Fatal(err)
	}
	if err := broker.Stop(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if err := interop.AgeLog(broker.StoreDir(), position, 1<<20); err != nil {
		t.Fatal(err)
	}
	if err := broker.Start(); err != nil {
		t.Fatal(err)
	}
	for queue := range 2 {
		if err := awaitMinOffset(broker.Addr(), kept.Topic, queue, *kept.Offset); err != nil {
			t.Fatal(err)
		}
	}
	pullOutOfRange(t, broker.Addr(), kept.Topic, *kept.Offset, 25)
	if err := r.Process.WriteLine("continue"); err != nil {
		t.Error(err)
	}
	r.Finish()
	interop.ReportProblems(t, interop.CheckTrimmed(r.Of("trimmed")))
	interop.RecordOutcome("trimmed", c.Name, !t.Failed())
}

// pullOutOfRange verifies that pulls outside [from, to] of queue 0 are redirected immediately with
// Apache's code, and that only a pull at the end is held.
func pullOutOfRange(t *testing.T, addr, topic string, from, to int64) {
	t.Helper()
	c, err := interop.DialRaw(addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	const holdMs = 1500
	for _, p := range []struct {
		offset int64
		code   wire.ResponseCode
		next   int64
	}{
		{from - 1, wire.ResponsePullOffsetMoved, from}, {0, wire.ResponsePullOffsetMoved, from}, {-1, wire.ResponsePullOffsetMoved, from},
		{from, wire.ResponseSuccess, to}, {to - 1, wire.ResponseSuccess, to}, {to, wire.ResponsePullNotFound, to},
		{to + 1, wire.ResponsePullOffsetMoved, to}, {to + 1000, wire.ResponsePullOffsetMoved, to},
		{1 << 62, wire.ResponsePullOffsetMoved, to},
	} {
		h := interop.PullHeader(topic, 0, p.offset)
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = holdMs
		began := time.Now()
		cmd, err := c.Pull(h)
		if err != nil {
			t.Fatal(err)
		}
		took := time.Since(began)
		pull := fmt.Sprintf("pull at %d of %d to %d", p.offset, from, to)
		if wire.ResponseCode(cmd.Code) != p.code {
			t.Errorf("%s: code %d, want %d", pull, cmd.Code, p.code)
		}
		for field, want := range map[string]int64{"nextBeginOffset": p.next, "minOffset": from, "maxOffset": to} {
			if got, _ := cmd.GetExt(field); string(got) != fmt.Sprint(want) {
				t.Errorf("%s: %s is %q, want %d", pull, field, got, want)
			}
		}
		held := took >= holdMs*time.Millisecond
		if wantHeld := p.code == wire.ResponsePullNotFound; held != wantHeld {
			t.Errorf("%s: answered after %v, so held is %v, want %v", pull, took, held, wantHeld)
		}
	}
}

// awaitMinOffset polls until the queue's minimum offset is want.
func awaitMinOffset(broker, topic string, queue int, want int64) error {
	fields := map[string]string{"topic": topic, "queueId": strconv.Itoa(queue)}
	for deadline := time.Now().Add(trimMax); ; time.Sleep(100 * time.Millisecond) {
		a, err := interop.Call(broker, interop.RequestGetMinOffset, fields, nil)
		if err == nil && a.ExtFields["offset"] == strconv.FormatInt(want, 10) {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("queue %d of %s begins at %q, want %d (%s %v)", queue, topic, a.ExtFields["offset"], want, a.Remark, err)
		}
	}
}

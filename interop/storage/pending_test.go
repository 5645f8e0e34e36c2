//go:build integration

package storage

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

const (
	pendingTopic    = "Pending"
	pendingMessages = 300
	pendingLevels   = 3
	pendingMax      = 2 * time.Minute // only guards against a hang
)

// Across repeated kills, each delayed message is delivered exactly once, not early, and in order
// within its level. Apache would repeat the last few seconds of deliveries.
func TestPendingDelaysSurviveKills(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	for _, row := range interop.BrokerConfigs() {
		for _, mode := range []string{"ASYNC_FLUSH", "SYNC_FLUSH"} {
			t.Run(row.Name+"/"+mode, func(t *testing.T) {
				t.Parallel()
				values := map[string]string{"messageDelayLevel": "1s 2s 3s", "flushDiskType": mode, "mappedFileSizeCommitLog": "1048576"}
				maps.Copy(values, row.Values)
				pendingDelays(t, interop.StartBroker(t, interop.BrokerConfig{Name: row.Name, Values: values}, true).(*interop.Peregrine))
			})
		}
	}
}

func pendingDelays(t *testing.T, broker *interop.Peregrine) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, seed))
	if err := interop.CreateTopic(broker.Addr(), pendingTopic, 1); err != nil {
		t.Fatal(err)
	}
	c, err := interop.DialRaw(broker.Addr())
	if err != nil {
		t.Fatal(err)
	}
	for i := range pendingMessages {
		cmd, err := c.Send(interop.SendHeader(pendingTopic, 0, fmt.Sprintf("DELAY\x01%d\x02UNIQ_KEY\x01%032X\x02", 1+i%pendingLevels, i)),
			fmt.Append(nil, i))
		if err != nil || cmd.Code != 0 {
			t.Fatalf("send %d: %v %+v", i, err, cmd)
		}
	}
	c.Close()
	for _, least := range []int{0, random.IntN(pendingMessages / 3), pendingMessages/3 + random.IntN(pendingMessages/3)} {
		delivered, err := awaitQueue(broker.Addr(), pendingTopic, least)
		if err != nil {
			t.Fatal(err)
		}
		if err := broker.Stop(syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
		if err := broker.Start(); err != nil {
			t.Fatal(err)
		}
		t.Logf("killed with %d of %d delivered", len(delivered), pendingMessages)
	}
	if _, err := awaitQueue(broker.Addr(), pendingTopic, pendingMessages); err != nil {
		t.Fatal(err)
	}
	interop.AwaitMetrics(t, broker, func(values map[string]float64) bool {
		for level := 1; level <= pendingLevels; level++ {
			if values[fmt.Sprintf(`peregrine_delayed_pending{level="%d"}`, level)] != 0 {
				return false
			}
		}
		return values["peregrine_dispatch_behind_bytes"] == 0
	})
	all, err := awaitQueue(broker.Addr(), pendingTopic, pendingMessages)
	if err != nil {
		t.Fatal(err)
	}
	var next [pendingLevels]int
	for level := range next {
		next[level] = level
	}
	for _, m := range all {
		var i int
		if _, err := fmt.Sscan(m.body, &i); err != nil {
			t.Fatalf("body %q: %v", m.body, err)
		}
		level := i % pendingLevels
		if i != next[level] {
			t.Fatalf("level %d: message %d, want %d", 1+level, i, next[level])
		}
		next[level] += pendingLevels
		if early := m.BornTimestamp + message.Millis(1000*(1+level)) - m.StoreTimestamp; early > 0 {
			t.Errorf("message %d of level %d came %d ms too early", i, 1+level, early)
		}
	}
	if len(all) != pendingMessages {
		t.Errorf("%d messages were delivered, %d sent", len(all), pendingMessages)
	}
}

// The crash scan of delayed messages reads the log from the oldest due message on. A record that is
// larger than its buffer must cost the memory of that record, not of the rest of the log file.
func TestCrashScanMemoryIsBounded(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	// The offsets are never saved, so the scan must find the delivery.
	values := map[string]string{"messageDelayLevel": "5s", "flushDelayOffsetInterval": "3600000", "mappedFileSizeCommitLog": "1073741824"}
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "scan", Values: values}, true).(*interop.Peregrine)
	c, err := interop.DialRaw(broker.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	send := func(topic, properties string, bodyBytes int) {
		t.Helper()
		if cmd, err := c.Send(interop.SendHeader(topic, 0, properties), make([]byte, bodyBytes)); err != nil || cmd.Code != 0 {
			t.Fatalf("send to %s: %v %+v", topic, err, cmd)
		}
	}
	if err := interop.CreateTopic(broker.Addr(), pendingTopic, 1); err != nil {
		t.Fatal(err)
	}
	send(pendingTopic, "DELAY\x011\x02", 10)
	send("Bulk", "", 2<<20)
	for range 400 {
		send("Bulk", "", 512<<10)
	}
	if _, err := awaitQueue(broker.Addr(), pendingTopic, 1); err != nil {
		t.Fatal(err)
	}
	if err := broker.Stop(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := broker.Start(); err != nil {
		t.Fatal(err)
	}

	if err := interop.Retry(pendingMax, func() error {
		if !strings.Contains(broker.Logs(), "skipping delayed messages that were delivered before the crash") {
			return fmt.Errorf("the scan has not found the delivery:\n%s", broker.Logs())
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	if anon, err := sysio.RssAnonOf(broker.Process.Pid()); err != nil || anon > 100<<20 {
		t.Errorf("%d MiB of anonymous memory after the scan, error %v", anon>>20, err)
	}
}

// awaitQueue reads queue 0 of a topic until it has returned the given minimum number of messages.
func awaitQueue(addr, topic string, least int) (all []stored, err error) {
	c, err := interop.DialRaw(addr)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return all, interop.Retry(pendingMax, func() error {
		if _, err := c.ReadQueue(topic, 0, int64(len(all)), func(v *message.View) error {
			all = append(all, stored{*v, string(v.Body)})
			return nil
		}); err != nil {
			return err
		}
		if len(all) < least {
			return fmt.Errorf("found %d of %d messages in %s", len(all), least, topic)
		}
		return nil
	})
}

// Open transactions in an Apache directory are checked and resolved, even across a kill. Those that
// Apache had resolved are unaffected.
func TestOpenTransactionsInApacheFixtures(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	binary, err := interop.Tools.PeregrineBinary(interop.SuiteDir)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"clean-5.5.0", "killed-5.5.0", "clean-4.9.4"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			testutil.Unpack(t, "../../store/testdata/"+name+".tar.gz", dir)
			values := map[string]string{"mappedFileSizeCommitLog": "65536", "mappedFileSizeConsumeQueue": "4000",
				"maxHashSlotNum": "200", "maxIndexNum": "1000",
				"fileReservedTime": "876000", "cleanFileForciblyEnable": "false"}
			broker, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir,
				Settings: interop.QuickTransactions(interop.BrokerConfig{Name: name, Values: values}).Values})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() {
				if err := broker.Stop(syscall.SIGTERM); err != nil {
					t.Error(err)
				}
				if t.Failed() {
					t.Log(broker.Logs())
				}
			})
			undecided := []string{"tx2", "tx5", "tx8"}
			resolveTransactions(t, broker, undecided, map[string]int32{"tx2": message.SysFlagTransactionCommit})
			if err := broker.Stop(syscall.SIGKILL); err != nil {
				t.Fatal(err)
			}
			if err := broker.Start(); err != nil {
				t.Fatal(err)
			}
			resolveTransactions(t, broker, undecided[1:], map[string]int32{"tx5": message.SysFlagTransactionCommit,
				"tx8": message.SysFlagTransactionRollback})
			interop.AwaitMetrics(t, broker, func(values map[string]float64) bool {
				return values["peregrine_transaction_halves_pending"] == 0
			})
			var keys []string
			c, err := interop.DialRaw(broker.Addr())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			for queue := range int32(2) {
				if _, err := c.ReadQueue("FixTx", queue, 0, func(v *message.View) error {
					keys = append(keys, keysOf(v))
					return nil
				}); err != nil {
					t.Fatal(err)
				}
			}
			slices.Sort(keys)
			if want := []string{"tx0", "tx2", "tx3", "tx5", "tx6"}; !slices.Equal(keys, want) {
				t.Errorf("visible: %v, want %v", keys, want)
			}
		})
	}
}

// keysOf returns the KEYS property of a record.
func keysOf(v *message.View) string {
	_, rest, _ := strings.Cut(string(v.Properties), "KEYS\x01")
	keys, _, _ := strings.Cut(rest, "\x02")
	return keys
}

// resolveTransactions joins the fixtures' producer group and expects checks for exactly the
// undecided keys. It ends the transactions listed in ends and waits for their op message.
func resolveTransactions(t *testing.T, broker interop.Broker, undecided []string, ends map[string]int32) {
	t.Helper()
	c, err := interop.DialRaw(broker.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ops := func() string {
		a, err := interop.Call(broker.Addr(), int(wire.RequestGetMaxOffset),
			map[string]string{"topic": "RMQ_SYS_TRANS_OP_HALF_TOPIC", "queueId": "0"}, nil)
		if err != nil || a.Code != 0 {
			t.Fatalf("%+v, %v", a, err)
		}
		return a.ExtFields["offset"]
	}
	before := ops()
	if _, err := interop.CallOK(c, wire.RequestHeartBeat, nil,
		`{"clientID":"decides","producerDataSet":[{"groupName":"PFixTx"}],"consumerDataSet":[]}`); err != nil {
		t.Fatal(err)
	}
	checked := map[string]bool{}
	for len(checked) < len(undecided) {
		cmd, err := c.Receive()
		if err != nil {
			t.Fatalf("only %v were checked: %v", checked, err)
		}
		var h wire.CheckTransactionStateRequestHeader
		var v message.View
		if wire.RequestCode(cmd.Code) != wire.RequestCheckTransactionState {
			t.Fatalf("got %+v, want a transaction check", cmd)
		}
		if err := wire.DecodeHeader(cmd, &h); err != nil {
			t.Fatal(err)
		}
		if err := message.ParseView(cmd.Body, &v); err != nil {
			t.Fatal(err)
		}
		key := keysOf(&v)
		if !slices.Contains(undecided, key) || string(v.Topic) != "FixTx" {
			t.Errorf("unexpected check of %s in %s", key, v.Topic)
		}
		if end, decided := ends[key]; decided && !checked[key] {
			yes := true
			header := wire.EndTransactionRequestHeader{ProducerGroup: "PFixTx", TranStateTableOffset: h.TranStateTableOffset,
				CommitLogOffset: h.CommitLogOffset,
				MsgID:           *h.MsgID, FromTransactionCheck: &yes, CommitOrRollback: end}
			if err := c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestEndTransaction, c.NextOpaque(), wire.FlagOneway,
				wire.LanguageJava, wire.Version, &header, nil)); err != nil {
				t.Fatal(err)
			}
		}
		checked[key] = true
	}
	if err := interop.Retry(pendingMax, func() error {
		if ops() == before {
			return fmt.Errorf("no op message after offset %s", before)
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
}

// stored is a record with a copy of its body.
type stored struct {
	message.View
	body string
}

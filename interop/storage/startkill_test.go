//go:build integration

package storage

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// Each topic has 8 queues; set INTEROP_START_KILL_TOPICS=1250 for 10,000 queues. Each startup is
// killed startKillStep later than the previous one.
const (
	startKillTopics = 40
	startKillStep   = 10 * time.Millisecond
	startKillSteps  = 20
)

// readStateFiles returns the contents of the store's state files by name.
func readStateFiles(store string) (map[string]string, error) {
	texts := map[string]string{}
	for _, name := range []string{"topics.json", "subscriptionGroup.json", "consumerOffset.json", "delayOffset.json"} {
		data, err := os.ReadFile(filepath.Join(store, "config", name))
		if err != nil {
			return nil, err
		}
		texts[name] = string(data)
	}
	return texts, nil
}

// A kill -9 at any point of startup loses nothing from the state files.
func TestKillDuringStartupKeepsStateFiles(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	topics := startKillTopics
	step := startKillStep
	if n, err := strconv.Atoi(os.Getenv("INTEROP_START_KILL_TOPICS")); err == nil {
		topics, step = n, 500*time.Millisecond
	}
	s := interop.BrokerConfig{Name: "start kills", Values: map[string]string{"mappedFileSizeCommitLog": "1048576",
		"mappedFileSizeConsumeQueue":  "4000",
		"defaultTopicQueueNums":       "8",
		"flushConsumerOffsetInterval": "1000", "flushDelayOffsetInterval": "1000", "maxHashSlotNum": "1000", "maxIndexNum": "20000"}}
	maps.Copy(s.Values, interop.BrokerConfigs()[0].Values)
	broker := interop.StartBroker(t, s, true).(*interop.Peregrine)
	c, err := interop.DialRaw(broker.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for i := range topics {
		topic := fmt.Sprintf("StartKill%d", i)
		for queue := range int32(8) {
			if cmd, err := c.Send(interop.SendHeader(topic, queue, ""), []byte("x")); err != nil || cmd.Code != 0 {
				t.Fatalf("send: %v %+v", err, cmd)
			}
		}
		if i == 0 {
			if cmd, err := c.Send(interop.SendHeader(topic, 0, "DELAY\x0118\x02"), []byte("later")); err != nil || cmd.Code != 0 {
				t.Fatalf("send: %v %+v", err, cmd)
			}
			if cmd, err := c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil,
				[]byte(`{"groupName":"GStartKill"}`)); err != nil || cmd.Code != 0 {
				t.Fatalf("group: %v %+v", err, cmd)
			}
		}
		h := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "GStartKill", Topic: topic, QueueID: 0, CommitOffset: 1}
		if cmd, err := c.Call(wire.RequestUpdateConsumerOffset, h, nil); err != nil || cmd.Code != 0 {
			t.Fatalf("commit: %v %+v", err, cmd)
		}
	}
	if err := broker.Stop(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	before, err := readStateFiles(broker.StoreDir())
	if err != nil {
		t.Fatal(err)
	}
	arguments := []string{"serve", "--store", broker.StoreDir(), "--http", "off"}
	for key, value := range s.Values {
		arguments = append(arguments, key+"="+value)
	}
	arguments = append(arguments, "listenPort="+strconv.Itoa(broker.Ports.Broker), "bindAddress="+interop.Loopback,
		"brokerIP1="+interop.Loopback,
		"peregrine.namesrvListen="+broker.NameServer())
	for i := range startKillSteps {
		p, err := interop.StartProcess("peregrine", filepath.Join(t.TempDir(), "peregrine.log"),
			interop.Command(t.TempDir(), broker.Options.Binary, arguments...), nil)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Duration(i+1) * step) // vary the time of the kill
		if err := p.Stop(syscall.SIGKILL, interop.KillGrace); err != nil {
			t.Fatal(err)
		}
		now, err := readStateFiles(broker.StoreDir())
		if err != nil {
			t.Fatalf("killed after %v: %v", time.Duration(i+1)*step, err)
		}
		for name, text := range now {
			if len(text) < len(before[name]) {
				t.Errorf("killed after %v: %s has %d bytes, it had %d", time.Duration(i+1)*step, name, len(text), len(before[name]))
			}
			if name == "topics.json" && strings.Count(text, `"StartKill`) < topics ||
				name == "consumerOffset.json" && strings.Count(text, `"StartKill`) < topics {
				t.Errorf("killed after %v: %s has lost topics", time.Duration(i+1)*step, name)
			}
		}
	}
	if err := broker.Start(); err != nil {
		t.Fatal(err)
	}
}

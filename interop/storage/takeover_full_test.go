//go:build full

package storage

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/store/migrate/rocksdb"
	"peregrine/wire"
)

// takeover runs brokers in turn on one directory.
type takeover struct {
	*testing.T
	dir, binary, classPath string
	release                string // of Apache RocketMQ
	values                 map[string]string
	broker                 interop.Broker
	c                      *interop.RawClient
}

func newTakeover(t *testing.T, values map[string]string) *takeover {
	interop.PeregrineOnly(t)
	t.Parallel()
	values["brokerName"] = "broker-a"
	return &takeover{T: t, dir: t.TempDir(), values: values, release: interop.ApacheVersion,
		binary:    interop.Need(t, "takeover", func() (string, error) { return interop.Tools.PeregrineBinary(interop.SuiteDir) }),
		classPath: interop.Need(t, "takeover", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })}
}

func (x *takeover) must(err error) {
	if x.Helper(); err != nil {
		x.Fatal(err)
	}
}

// run starts a broker, calls use and stops it with signal.
func (x *takeover) run(apache bool, signal syscall.Signal, use func()) {
	var err error
	if apache {
		x.broker, err = interop.StartApacheRelease(x.release, x.dir, x.values)
	} else {
		x.broker, err = interop.StartPeregrine(interop.PeregrineOptions{Binary: x.binary, Dir: x.dir, Settings: x.values})
	}
	x.must(err)
	defer func() {
		if err := x.broker.Stop(signal); err != nil || x.Failed() {
			x.Fatalf("%v\n%s", err, x.broker.Logs())
		}
	}()
	x.c, err = interop.DialRaw(x.broker.Addr())
	x.must(err)
	defer x.c.Close()
	use()
}

func (x *takeover) call(code wire.RequestCode, header any, body string) *wire.Command {
	x.Helper()
	cmd, err := interop.CallOK(x.c, code, header, body)
	x.must(err)
	return cmd
}

func (x *takeover) createTopic(topic string, queues int32) {
	x.call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102", ReadQueueNums: queues,
		WriteQueueNums: queues, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag}, "")
}

// send sends a single message, or a batch of n.
func (x *takeover) send(topic string, queue int32, properties string, n int) {
	x.Helper()
	h, body := interop.SendHeader(topic, queue, properties), []byte("m")
	if h.Batch = n > 1; h.Batch {
		body = nil
		for range n {
			body = message.AppendBatchElement(body, 0, []byte("m"), []byte("a\x01b\x02"))
		}
	}
	if cmd, err := x.c.Send(h, body); err != nil || cmd.Code != 0 {
		x.Fatal(cmd, err)
	}
}

// awaitEnd returns the log offsets of a queue's messages once there are n.
func (x *takeover) awaitEnd(topic string, queue int32, n int) (offsets []int64) {
	x.Helper()
	x.must(interop.Retry(30*time.Second, func() error {
		_, err := x.c.ReadQueue(topic, queue, int64(len(offsets)), func(v *message.View) error {
			offsets = append(offsets, int64(v.PhyOffset))
			return nil
		})
		if err == nil && len(offsets) != n {
			err = fmt.Errorf("%s-%d has %d messages, want %d", topic, queue, len(offsets), n)
		}
		return err
	}))
	return offsets
}

// consume has the Java client continue; see Takeover.java.
func (x *takeover) consume(arguments string, options ...string) {
	x.Helper()
	program := []string{"-Drocketmq.log.root=" + x.dir, "-cp", x.classPath, filepath.Join(interop.Tools.Root, "java", "Takeover.java"),
		x.broker.NameServer()}
	if out, err := interop.Command(x.dir, "java",
		slices.Concat(options, program, strings.Fields(arguments))...).CombinedOutput(); err != nil {
		x.Fatalf("%v\n%s", err, out[max(0, len(out)-4000):])
	}
}

func (x *takeover) verify(settings ...string) {
	x.Helper()
	args := append([]string{"dump", "--verify", "--store", x.broker.StoreDir()}, settings...)
	if out, err := interop.Command(x.dir, x.binary, args...).CombinedOutput(); err != nil {
		x.Fatalf("dump --verify: %v\n%s", err, out)
	}
}

const takeoverACL = `{"subject":"User:app","policies":[{"policyType":"Custom","entries":[
	{"resource":"Topic:Many","actions":["Pub","Sub"],"sourceIps":["10.0.0.0/8"],"decision":"Allow"},
	{"resource":"Group:G*","actions":["All"],"decision":"Deny"}, {"resource":"Topic:*","actions":["Get"],"decision":"Allow"}]},
	{"policyType":"Default","entries":[{"resource":"*","actions":["List"],"decision":"Allow"}]}]}`

// Apache runs three times, which gives the queues tables on several levels. The second run moves
// topics, groups and offsets from separate databases into one.
func TestTakeoverOfRocksDB(t *testing.T) {
	const provider, perRun = "org.apache.rocketmq.auth.%s.provider.Local%sMetadataProvider", 20_000
	x := newTakeover(t, map[string]string{"storeType": "defaultRocksDB", "mappedFileSizeCommitLog": "4194304", "maxMessageSize": "1048576",
		"enableLmq": "true", "enableMultiDispatch": "true", "authenticationEnabled": "false",
		"authenticationMetadataProvider": fmt.Sprintf(provider, "authentication", "Authentication"),
		"authorizationMetadataProvider":  fmt.Sprintf(provider, "authorization", "Authorization")})
	fill := func() {
		for i := range int32(2 * perRun / 500) {
			x.send("Many", i%2, "", 500)
		}
	}
	commit := func(group, topic string, queue int32, offset int64) {
		x.call(wire.RequestUpdateConsumerOffset, &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: queue,
			CommitOffset: offset}, "")
	}
	x.run(true, syscall.SIGTERM, func() {
		x.createTopic("Many", 2)
		for _, topic := range []string{"Gone", "Again"} {
			x.createTopic(topic, 2)
			x.send(topic, 0, "", 5)
			x.send(topic, 1, "", 5)
			x.awaitEnd(topic, 1, 5)
			x.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: topic}, "")
		}
		x.createTopic("Again", 2)
		x.send("Again", 0, "INNER_MULTI_DISPATCH\x01%LMQ%q\x02", 1)
		x.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"G"}`)
		x.call(wire.RequestAuthCreateUser, &wire.UserRequestHeader{Username: "app"},
			`{"username":"app","password":"pw","userType":"Normal"}`)
		x.call(wire.RequestAuthCreateACL, &wire.ACLRequestHeader{Subject: "User:app"}, takeoverACL)
		commit("G", "Many", 0, 1)
		fill()
	})
	x.values["useSingleRocksDBForAllConfigs"] = "true"
	forbidden := &wire.GroupForbiddenRequestHeader{Group: "G", Topic: "Again", Readable: new(false)}
	x.run(true, syscall.SIGTERM, func() {
		fill()
		x.call(wire.RequestUpdateAndGetGroupForbidden, forbidden, "")
		commit("G", "Many", 0, 2*perRun-7)
		commit("G", "Many", 1, 2*perRun)
		commit("%LMQ%g", "%LMQ%q", 0, 1)
	})
	x.run(true, syscall.SIGTERM, func() {
		fill()
		x.createTopic("Late", 1)
		x.send("Late", 0, "", 3)
		x.awaitEnd("Late", 0, 3)
	})

	db, err := rocksdb.Open(sysio.OS{}, x.broker.StoreDir()+"/consumequeue")
	x.must(err)
	units, err := db.Read(rocksdb.DefaultFamily, "\x00\x00\x00\x04\x01Many\x01\x00\x00\x00\x01\x01")
	if t.Log("tables by level:", db.Levels(rocksdb.DefaultFamily)); err != nil || len(units) < perRun ||
		len(db.Levels(rocksdb.DefaultFamily)) < 2 {
		t.Fatalf("%d units: %v", len(units), err)
	}
	x.verify("enableLmq=true", "enableMultiDispatch=true")
	x.run(false, syscall.SIGTERM, func() {
		for offset, phy := range x.awaitEnd("Many", 1, 3*perRun)[:len(units)] {
			if want := int64(binary.BigEndian.Uint64(units[offset].Value)); phy != want {
				t.Fatalf("offset %d is at %d, but at %d in RocksDB", offset, phy, want)
			}
		}
		x.createTopic("Gone", 1)
		x.awaitEnd("Gone", 0, 0)
		x.awaitEnd("Again", 0, 1)
		x.awaitEnd("Again", 1, 0)
		x.awaitEnd("%LMQ%q", 0, 1)
		x.awaitEnd("Late", 0, 3)
		forbidden.Readable = nil
		readable := string(x.call(wire.RequestUpdateAndGetGroupForbidden, forbidden, "").Body)
		light, _ := x.call(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g",
			Topic: "%LMQ%q"}, "").GetExt("offset")
		if !strings.Contains(readable, `"readable":false`) || string(light) != "1" {
			t.Errorf("the forbidden topic is readable: %s; the light group is at %s", readable, light)
		}
		x.consume(fmt.Sprint("G Many ", 2*perRun-7, 3*perRun, 2*perRun, 3*perRun))
	})
	x.verify("enableLmq=true", "enableMultiDispatch=true")

	var got struct{ ACLs []wire.ACLInfo }
	var want wire.ACLInfo
	text, err := os.ReadFile(x.broker.StoreDir() + "/config/acl.json")
	if err != nil || json.Unmarshal(text, &got) != nil || json.Unmarshal([]byte(takeoverACL), &want) != nil ||
		!reflect.DeepEqual(got.ACLs, []wire.ACLInfo{want}) {
		t.Errorf("acl.json (%v): %s", err, text)
	}
}

// Apache rebuilds its queues from a log over two directories, and would truncate it at a record
// without the right CRC.
func TestApacheVerifiesOurPropertyCRCs(t *testing.T) {
	x := newTakeover(t, map[string]string{"enabledAppendPropCRC": "true", "forceVerifyPropCRC": "true", "messageDelayLevel": "1s",
		"mappedFileSizeCommitLog": "65536", "maxMessageSize": "16384", "maxHashSlotNum": "200", "maxIndexNum": "1000"})
	x.values["storePathCommitLog"] = x.dir + "/a," + x.dir + "/b"
	x.run(false, syscall.SIGTERM, func() {
		x.createTopic("T", 1)
		for _, properties := range []string{"", "DELAY\x011\x02", "TIMER_DELAY_MS\x0110\x02", "TRAN_MSG\x01true\x02PGROUP\x01p\x02",
			"a\x01b\x02__CRC32#\x011234567890\x02c\x01d"} {
			x.send("T", 0, properties, 1)
		}
		first := x.awaitEnd("T", 0, 4)[0]
		x.call(wire.RequestConsumerSendMsgBack, &wire.ConsumerSendMsgBackRequestHeader{Group: "G", DelayLevel: 1, Offset: first}, "")
		x.awaitEnd("%RETRY%G", 0, 1)
		for range 20 {
			x.send("T", 0, "", 100)
		}
	})
	x.must(os.RemoveAll(x.broker.StoreDir() + "/consumequeue"))
	x.values["timerWheelEnable"] = "false" // it would deliver the timer again
	x.run(true, syscall.SIGTERM, func() {
		x.awaitEnd("T", 0, 2004)
		x.send("T", 0, "", 100)
		x.awaitEnd("T", 0, 2104)
	})
	x.run(false, syscall.SIGTERM, func() { x.consume("Other T 0 2104") })
	x.verify("storePathCommitLog=" + x.values["storePathCommitLog"])
}

func TestTakeoverOfDLedger(t *testing.T) {
	x := newTakeover(t, map[string]string{"enableDLegerCommitLog": "true", "dLegerPeers": "n0-127.0.0.1:40911", "dLegerSelfId": "n0",
		"mappedFileSizeCommitLog": "65536", "mappedFileSizeConsumeQueue": "4000", "maxHashSlotNum": "200",
		"maxIndexNum": "1000", "fileReservedTime": "876000"})
	testutil.Unpack(t, "../../broker/testdata/kinds/dledger.tar.gz", x.dir)
	x.run(false, syscall.SIGKILL, func() { x.consume("GK KRaft 30 120 0 123") })
	x.run(false, syscall.SIGTERM, func() { x.awaitEnd("KRaft", 1, 124) })
	x.verify()
}

// An index in RocksDB can be rebuilt, but not the state of timers and transactions.
func TestTakeoverOfPendingMessagesInRocksDB(t *testing.T) {
	for key, properties := range map[string]string{
		"indexRocksDBEnable": "KEYS\x01k\x02",
		"timerRocksDBEnable": "TIMER_DELAY_SEC\x012\x02",
		"transRocksDBEnable": "TRAN_MSG\x01true\x02PGROUP\x01p\x02",
	} {
		t.Run(key, func(t *testing.T) {
			const uniqKey = "7F0000010000000000000000000ABCDE"
			x := newTakeover(t, map[string]string{key: "true", "mappedFileSizeCommitLog": "4194304", "maxMessageSize": "1048576"})
			delivered := 1
			switch key {
			case "timerRocksDBEnable":
				x.values["timerStopEnqueue"] = "true" // stops the timer wheel
			case "transRocksDBEnable":
				x.values["transWriteOriginTransHalfEnable"] = "false"
				delivered = 0
			}
			database := filepath.Join(x.dir, "store", "rocksdbstore")
			x.run(true, syscall.SIGTERM, func() {
				x.createTopic("T", 1)
				x.send("T", 0, properties+"UNIQ_KEY\x01"+uniqKey+"\x02", 1)
				if key == "timerRocksDBEnable" {
					// A slow Apache finds the first timer due, and delivers it without RocksDB.
					x.send("T", 0, "TIMER_DELAY_SEC\x013600\x02UNIQ_KEY\x01"+uniqKey+"\x02", 1)
				}
				x.awaitEnd("T", 0, delivered)
				time.Sleep(3 * time.Second) // nothing shows when its batch has reached RocksDB
			})
			if key != "indexRocksDBEnable" {
				out, err := interop.Command(x.dir, x.binary, "dump", "--verify", "--store", x.broker.StoreDir()).CombinedOutput()
				if err == nil || !strings.Contains(string(out), "database has records of "+key) {
					t.Fatalf("dump --verify: %v\n%s", err, out)
				}
				x.must(os.Rename(database, filepath.Join(x.dir, "moved")))
			}

			if key == "timerRocksDBEnable" {
				delete(x.values, "timerStopEnqueue")
				delivered++ // as the error has said
			}
			x.run(false, syscall.SIGTERM, func() { x.awaitEnd("T", 0, delivered) })
		})
	}
}

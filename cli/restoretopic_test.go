package cli

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// firstBackup returns the directory of a backup that covers all later moments.
func (s *testServer) firstBackup(flags string) (dir string) {
	dir = filepath.Join(s.t.TempDir(), "backup")
	s.expect("backup "+dir+flags, exit.OK, "broker-a")
	time.Sleep(time.Second) // a generation counts from the next whole second
	return dir
}

// deleteOrders deletes the topic, takes a backup, and returns the command that restores the topic.
func (s *testServer) deleteOrders(dir, flags string) (restore string) {
	s.t.Helper()
	s.expect("topic delete orders --yes"+flags, exit.OK, "deleted")
	s.expect("backup --rate unlimited "+dir+flags, exit.OK, "broker-a")
	return "topic restore orders --yes --from " + dir
}

func (s *testServer) awaitOutput(line, want string) {
	s.t.Helper()
	testutil.Eventually(s.t, line+" prints "+want, func() bool {
		_, output := s.run(line)
		return strings.Contains(output, want)
	})
}

// messagesOfOrders returns all that a restore must keep of the messages, in a fixed order.
func (s *testServer) messagesOfOrders() string {
	s.t.Helper()
	return sorted(s.values("consume orders --from beginning", "broker}}/{{.queue}}/{{.offset}}/{{.id}}/{{.bornTime}}/{{.body"))
}

// produceAndAwait sends messages to orders, and waits until consumers see total messages there.
func (s *testServer) produceAndAwait(arguments string, total int) {
	s.t.Helper()
	s.expect("produce orders "+arguments, exit.OK, "")
	s.awaitValues("consume orders --from beginning", "topic", strings.TrimSpace(strings.Repeat("orders ", total)))
}

func (s *testServer) sendToOrders(conn *client.Conn, queue int32, body string) (*wire.Command, error) {
	h := &wire.SendMessageHeader{ProducerGroup: []byte("shop"), Topic: []byte("orders"), DefaultTopic: []byte(wire.AutoCreateTopic),
		QueueID: queue, Properties: []byte("UNIQ_KEY\x01" + body + "\x02")}
	return conn.Do(client.Send(h, []byte(body)), time.Minute)
}

// pop returns the bodies of the messages that billing gets from orders, with the acks for them.
func (s *testServer) pop(invisible time.Duration, isOrdered bool) (bodies []string, acks []wire.AckMessageRequestHeader) {
	s.t.Helper()
	response, err := s.conn.Do(client.Request{Code: wire.RequestPopMessage, Header: &wire.PopMessageRequestHeader{ConsumerGroup: "billing",
		Topic: "orders", QueueID: -1, MaxMsgNums: 32, InvisibleTime: invisible.Milliseconds(), Order: isOrdered}}, time.Minute)
	s.check(err)
	var h wire.PopMessageResponseHeader
	var v message.View
	for body := response.Body; len(body) > 0; body = body[v.Size:] {
		s.check(message.ParseView(body, &v))
		s.check(wire.DecodeHeader(response, &h))
		handle := fmt.Sprintf("%d %d %d %d 0 broker-a %d %[1]d", v.QueueOffset, h.PopTime, h.InvisibleTime, h.ReviveQID, v.QueueID)
		bodies = append(bodies, string(v.Body))
		acks = append(acks, wire.AckMessageRequestHeader{ConsumerGroup: "billing", Topic: "orders", QueueID: int32(v.QueueID),
			Offset: int64(v.QueueOffset), ExtraInfo: handle})
	}
	return bodies, acks
}

// popAll returns the sorted bodies of all messages that billing gets now.
func (s *testServer) popAll() string {
	s.t.Helper()
	var all []string
	for {
		bodies, _ := s.pop(time.Hour, false)
		if bodies == nil {
			return sorted(strings.Join(all, " "))
		}
		all = append(all, bodies...)
	}
}

func TestDeletedTopicComesBackOnEachBrokerName(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	startServer(t, "brokerName=broker-b", "peregrine.namesrvListen=off", "namesrvAddr="+s.nameServer)
	s.expect("health --max-disk 100 --min-brokers 2 --wait 30s", exit.OK, "")
	s.expect("topic create orders -q 2 --attribute reserve.time=48h", exit.OK, "created")
	for _, group := range []string{"billing", "gone"} {
		s.expect("group create "+group+" --topic orders", exit.OK, "created")
	}
	s.produceAndAwait("--spread a b c d e f", 6)
	dir := s.firstBackup("")
	s.expect("consume orders --group billing --count 3", exit.OK, "")
	s.produceAndAwait("--spread --key later g h i", 9)
	const lagOfBilling, places = "group lag billing", "broker}}/{{.queue}}/{{.lag"
	settings := s.values("topic list", "topic}}{{.broker}}{{.perm}}{{.attributes")
	messages, lag := s.messagesOfOrders(), s.values(lagOfBilling, places)
	s.expect("topic restore orders --from "+dir, exit.Failed, `has no deletion of topic orders; run "peregrine backup `+dir)
	time.Sleep(time.Second) // the log gets the offsets in batches

	restore := s.deleteOrders(dir, "")
	s.expect("group delete gone --yes", exit.OK, "deleted")
	s.expect(restore+" --dry-run", exit.OK, "broker-b: group gone has been deleted")
	s.expect("topic restore orders --from "+dir, exit.Failed, "pass --yes")
	s.expect("topic describe orders", exit.Failed, "does not exist")
	s.expect(restore, exit.OK, "restored topic orders on broker-a, broker-b")
	// This is what an interruption between the last steps on the two brokers leaves.
	s.expect("topic update orders --perm none --broker broker-b", exit.OK, "updated")
	s.expect(restore, exit.OK, "\nrestored topic orders")

	testutil.Equal(t, "the settings", s.values("topic list", "topic}}{{.broker}}{{.perm}}{{.attributes"), settings)
	testutil.Equal(t, "the messages", s.messagesOfOrders(), messages)
	testutil.Equal(t, "the lag", s.values(lagOfBilling, places), lag)
	s.awaitValues("message key orders later", "topic", "orders orders orders")
	s.produceAndAwait("new", 10)
	s.expect(restore, exit.OK, "had already restored topic orders")
	testutil.Equal(t, "the number of messages", len(strings.Fields(s.messagesOfOrders())), 10)
	for _, line := range []string{"topic describe orders", "group list --all", "group lag billing", "health --max-disk 100"} {
		if code, out := s.run(line); code != exit.OK || strings.Contains(out, "RESTORE") {
			t.Errorf("%s: exit code %d:\n%s", line, code, out)
		}
	}
	testutil.Equal(t, "whether a metric shows the progress", strings.Contains(s.fetch("/metrics"), "RESTORE"), false)
}

func TestPendingMessagesComeBackOnce(t *testing.T) {
	t.Parallel()
	s := startServer(t, "messageDelayLevel=1s 1h", "transactionOpBatchInterval=100")
	s.createOrdersAndBilling("1")
	s.expect("produce orders --delay 1h saved", exit.OK, "")
	dir := s.firstBackup("")
	s.expect("produce orders --delay 1ms delivered", exit.OK, "")
	s.awaitValues("consume orders", "body", "delivered")
	s.expect("produce orders --delay-level 1 delayed", exit.OK, "")
	s.awaitValues("consume orders", "body", "delivered delayed")
	canceled := s.values("produce orders --delay 1h canceled", "id")
	s.awaitOutput("message cancel orders --yes "+canceled, "canceled message")
	for _, id := range []string{"unpaid", "open"} {
		s.beginTransaction(id)
	}
	s.awaitValues("message transactions orders", "id", "unpaid open")
	s.expect("message rollback orders unpaid --yes", exit.OK, "rolled back")
	s.awaitValues("message timers orders", "topic", "orders")
	saved := s.values("message timers orders", "id}}@{{.time")
	sent := time.Now()
	level := s.values("produce orders --delay-level 2 level", "id")
	took := time.Since(sent)
	testutil.Eventually(t, "the rollback in the log", func() bool {
		h := wire.GetMaxOffsetRequestHeader{Topic: "RMQ_SYS_TRANS_OP_HALF_TOPIC"}
		end, _ := s.call(wire.RequestGetMaxOffset, h, "").GetExt("offset")
		return string(end) != "0"
	})
	s.expect("produce orders --delay 2s overdue", exit.OK, "")
	restore := s.deleteOrders(dir, "")
	time.Sleep(2 * time.Second)

	s.expect(restore, exit.OK, "restored")
	s.awaitValues("consume orders", "body", "delivered delayed overdue")
	s.awaitValues("message timers orders", "topic", "orders orders")
	timers := strings.Fields(s.values("message timers orders", "id}}@{{.time"))
	testutil.Equal(t, "the timer", timers[0], saved)
	var due int64
	_, err := fmt.Sscanf(timers[1], level+"@%d", &due)
	if late := time.UnixMilli(due).Sub(sent.Add(time.Hour)); err != nil || late < -time.Millisecond || late > took+2*time.Millisecond {
		t.Errorf("the delayed message is %s, which is %v late: %v", timers[1], late, err)
	}
	s.awaitValues("message transactions orders", "id", "open")
	s.expect("message commit orders open --yes", exit.OK, "committed")
	s.awaitValues("consume orders", "body", "delivered delayed overdue open")
}

func TestGroupThatPopsGetsOnlyWhatItHasNotAcknowledged(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("1")
	dir := s.firstBackup("")
	s.produceAndAwait("failing done1 done2", 3)
	_, acks := s.pop(time.Hour, false)
	for _, ack := range acks[1:] {
		s.call(wire.RequestAckMessage, ack, "")
	}
	s.produceAndAwait("retried", 4)
	s.pop(time.Second, false)
	s.awaitValues("consume %RETRY%billing_orders", "body", "retried")
	s.expect("produce orders unread", exit.OK, "")

	s.expect(s.deleteOrders(dir, ""), exit.OK, "restored")
	testutil.Equal(t, "the messages", s.popAll(), "failing retried unread")
}

func TestOrderedGroupContinuesAtItsUnacknowledgedMessage(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.expect("topic create orders -q 1 --type FIFO", exit.OK, "created")
	s.expect("group create billing --topic orders", exit.OK, "created")
	dir := s.firstBackup("")
	s.produceAndAwait("--sharding-key k first second third", 3)
	_, acks := s.pop(time.Hour, true)
	s.call(wire.RequestAckMessage, acks[0], "")
	s.expect("produce orders --sharding-key k fourth", exit.OK, "")

	s.expect(s.deleteOrders(dir, ""), exit.OK, "restored")
	s.expect("topic describe orders", exit.OK, "FIFO")
	bodies, _ := s.pop(time.Hour, true)
	testutil.Equal(t, "the messages", strings.Join(bodies, " "), "second third fourth")
}

func TestEverySendThatTheDeletionHasOvertakenComesBack(t *testing.T) {
	t.Parallel()
	s := startServer(t, "autoCreateTopicEnable=false")
	s.createOrdersAndBilling("4")
	dir := s.firstBackup("")
	var senders sync.WaitGroup
	acknowledged := make([][]string, 4)
	for queue := range int32(len(acknowledged)) {
		conn := s.dial()
		senders.Go(func() {
			for i := 0; ; i++ {
				body := fmt.Sprint(queue, "-", i)
				if response, err := s.sendToOrders(conn, queue, body); err != nil || response.Code != 0 {
					return
				}
				acknowledged[queue] = append(acknowledged[queue], body)
			}
		})
	}
	s.expect("consume orders --follow --count 100", exit.OK, "")
	restore := s.deleteOrders(dir, "")
	senders.Wait()

	s.expect(restore, exit.OK, "restored")
	for queue, want := range acknowledged {
		got := s.values(fmt.Sprint("consume orders --from beginning -q ", queue), "body")
		testutil.Equal(t, "the messages", got, strings.Join(want, " "))
	}
}

// eagerRetention deletes each log file as soon as it is full.
var eagerRetention = []string{"fileReservedTime=0", "cleanResourceInterval=100", "diskSpaceCleanForciblyRatio=100",
	"diskSpaceWarningLevelRatio=100", "deleteWhen=0;1;2;3;4;5;6;7;8;9;10;11;12;13;14;15;16;17;18;19;20;21;22;23"}

func TestMovedMessagesComeBack(t *testing.T) {
	t.Parallel()
	s := startServer(t, append([]string{"mappedFileSizeCommitLog=1048576", "maxMessageSize=65536"}, eagerRetention...)...)
	s.createOrdersAndBilling("1")
	s.expect("topic create busy -q 1", exit.OK, "")
	s.produceAndAwait("unacknowledged", 1)
	s.pop(time.Hour, false)
	s.expect("produce orders unread", exit.OK, "")
	s.beginTransaction("open")
	s.expect("produce busy --count 80 "+strings.Repeat("x", 30_000), exit.OK, "")
	testutil.Eventually(t, "the deletion of a log file", func() bool {
		return !strings.Contains(s.fetch("/metrics"), "peregrine_retention_log_files_total 0\n")
	})
	s.expect("config set fileReservedTime=48 --yes", exit.OK, "")
	s.expect("produce orders new", exit.OK, "")

	s.expect(s.deleteOrders(s.firstBackup(""), ""), exit.OK, "restored")
	testutil.Equal(t, "the messages", s.popAll(), "new unacknowledged unread")
	s.awaitValues("message transactions orders", "id", "open")
}

func TestShrunkTopicKeepsTheOffsetsInItsOtherQueues(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("2")
	s.produceAndAwait("--spread a b", 2)
	s.expect("consume orders --group billing", exit.OK, "")
	s.expect("topic update orders -q 1 --yes", exit.OK, "updated")
	s.expect(s.deleteOrders(s.firstBackup(""), ""), exit.OK, "restored")
	s.expect("topic update orders -q 2 --yes", exit.OK, "updated")
	testutil.Equal(t, "the messages of billing", s.values("consume orders --group billing", "body"), "")
}

func TestRestoreWarnsOfUnreadMessagesThatAreGone(t *testing.T) {
	t.Parallel()
	s := startServer(t, append([]string{"mappedFileSizeCommitLog=1048576", "maxMessageSize=65536", "cleanFileForciblyEnable=true"},
		eagerRetention...)...)
	s.createOrdersAndBilling("1")
	s.expect("produce orders --count 3 expired", exit.OK, "")
	s.expect("produce busy --count 40 "+strings.Repeat("x", 30_000), exit.OK, "")
	s.awaitValues("consume orders --from beginning", "body", "")
	s.expect("config set fileReservedTime=48 --yes", exit.OK, "")
	s.expect(s.deleteOrders(s.firstBackup(""), ""), exit.OK, "group billing had not reached 3 messages that retention has deleted")
}

func TestRestoredTopicLacksTheTier(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.tier="+t.TempDir())
	s.expect("produce orders kept", exit.OK, "")
	s.expect(s.deleteOrders(s.firstBackup(""), ""), exit.OK, "only in the tier do not come back")
	testutil.Equal(t, "the messages", s.values("consume orders --from beginning", "body"), "kept")
}

func TestQueuesKeepTheirOffsetsAfterRetention(t *testing.T) {
	t.Parallel()
	store := t.TempDir()
	sizes := []string{"mappedFileSizeCommitLog=1048576", "maxMessageSize=65536"}
	t.Run("restore", func(t *testing.T) {
		s := startServerIn(t, store, slices.Concat(sizes, eagerRetention, []string{"haListenPort=" + testutil.FreePort(t),
			"brokerRole=ASYNC_MASTER"})...)
		s.expect("topic create orders -q 1", exit.OK, "")
		s.expect("topic create busy -q 1", exit.OK, "")
		s.expect("produce orders --count 3500 expired", exit.OK, "")
		s.expect("produce busy --count 40 "+strings.Repeat("x", 30_000), exit.OK, "")
		s.awaitValues("consume orders --from beginning", "body", "")
		s.expect("config set fileReservedTime=48 --yes", exit.OK, "")
		s.expect("group create billing --topic orders", exit.OK, "")
		s.produceAndAwait("read unread", 2)
		s.expect("consume orders --group billing --count 1", exit.OK, "read")
		restore := s.deleteOrders(s.firstBackup(""), "")
		slave := startServer(t, append(sizes, "brokerRole=SLAVE", "brokerId=1", "namesrvAddr="+s.nameServer)...)
		s.expect("health --max-disk 100 --min-in-sync 2 --wait 30s", exit.OK, "")
		s.expect(restore, exit.OK, "restored")
		testutil.Equal(t, "the messages", s.values("consume orders --from beginning", "offset}}:{{.body"), "3500:read 3501:unread")
		testutil.Eventually(t, "the queue on the slave", func() bool {
			first, _ := slave.call(wire.RequestGetMinOffset, wire.TopicQueueRequestHeader{Topic: "orders"}, "").GetExt("offset")
			return string(first) == "3500"
		})
	})
	expectCommand(t, "dump --verify --store "+store, exit.OK, "0 findings")
	testutil.Must(t, os.RemoveAll(filepath.Join(store, "consumequeue")))
	s := startServerIn(t, store, sizes...)
	testutil.Equal(t, "the messages of billing", s.values("consume orders --group billing", "offset}}:{{.body"), "3501:unread")
}

func TestBatchRecordsAndCompactedTopicsComeBack(t *testing.T) {
	t.Parallel()
	for _, attribute := range []string{"queue.type=BatchCQ", "cleanup.policy=COMPACTION", "message.type=LITE"} {
		t.Run(attribute, func(t *testing.T) {
			t.Parallel()
			s := startServer(t)
			s.expect("topic create orders -q 1 --attribute "+attribute, exit.OK, "")
			dir := s.firstBackup("")
			var batch []byte
			for _, name := range []string{"a", "b", "c"} {
				batch = message.AppendBatchElement(batch, 0, []byte(name), []byte("UNIQ_KEY\x01"+name+"\x02KEYS\x01"+name+"\x02"))
			}
			if strings.HasSuffix(attribute, "LITE") {
				s.expect("produce orders --lite-topic room a b c", exit.OK, "")
			} else {
				s.do(s.conn, client.Request{Code: wire.RequestSendBatchMessage, Body: batch, Header: &wire.SendMessageHeader{Batch: true,
					ProducerGroup: []byte("shop"), Topic: []byte("orders"), DefaultTopic: []byte(wire.AutoCreateTopic),
					Properties: []byte("UNIQ_KEY\x01abc\x02")}})
			}
			s.awaitValues("consume orders --from beginning", "body", "a b c")
			messages := s.messagesOfOrders()

			s.expect(s.deleteOrders(dir, ""), exit.OK, "restored")
			testutil.Equal(t, "the messages", s.messagesOfOrders(), messages)
			s.expect("topic describe orders --json", exit.OK, attribute[strings.Index(attribute, "=")+1:])
			if strings.HasSuffix(attribute, "LITE") {
				s.awaitValues("lite describe orders room", "topicOffset.maxOffset", "3")
			}
		})
	}
}

func TestTopicThatWasCreatedAgainIsRestoredOnlyIfItIsEmpty(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("2")
	dir := s.firstBackup("")
	s.expect("produce orders -q 0 early", exit.OK, "")
	time.Sleep(10 * time.Millisecond)
	between := time.Now().Format(time.RFC3339Nano)
	time.Sleep(10 * time.Millisecond)
	s.expect("produce orders -q 0 late", exit.OK, "")
	restore := s.deleteOrders(dir, "")
	var millis int64
	_, err := fmt.Sscan(s.values(restore+" --dry-run", "time"), &millis)
	s.check(err)
	time.Sleep(time.Second)

	for _, arguments := range []string{"new", "--delay 1h timer"} {
		s.expect("produce orders "+arguments, exit.OK, "")
		s.awaitOutput(restore+" --dry-run", "already has")
		s.expect(restore, exit.Failed, "topic orders already has messages")
		s.expect("topic describe orders", exit.OK, " rw ")
		s.expect("topic delete orders --yes", exit.OK, "deleted")
	}
	s.expect(restore, exit.Failed, "has deleted topic orders again at")
	s.expect("backup "+dir, exit.OK, "broker-a")
	s.expect("topic create orders --attribute cleanup.policy=COMPACTION", exit.OK, "created")
	exact := restore + " --until " + time.UnixMilli(millis).Format("2006-01-02T15:04:05.000")
	s.expect(exact, exit.Failed, "with another cleanup.policy, which cannot be changed; delete the topic first; nothing was changed")
	s.expect("topic delete orders --yes", exit.OK, "deleted")
	s.expect(exact+" --dry-run", exit.OK, "would restore")
	s.expect("topic create orders -q 8", exit.OK, "created")
	s.expect(restore+" --until 2020-01-01", exit.Failed, "does not cover 2020-01-01 00:00:00; it covers 20")
	s.expect(restore+" --until "+time.UnixMilli(millis).Format("2006-01-02T15:04:05"), exit.OK, "restored")
	testutil.Equal(t, "the messages up to the first deletion", s.values("consume orders --from beginning", "body"), "early late")
	s.expect(restore+" --until "+between, exit.Failed, "already has messages")
	s.expect("topic delete orders --yes", exit.OK, "deleted")
	s.expect(restore+" --until "+between, exit.OK, "restored")
	testutil.Equal(t, "the messages up to a moment", s.values("consume orders --from beginning", "body"), "early")
}

func TestDamagedBackupAndFullDiskChangeNothing(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("1")
	s.produceAndAwait("first rotten third", 3)
	s.expect("consume orders --group billing --count 3", exit.OK, "third")
	dir := s.firstBackup("")
	s.expect("produce orders fourth", exit.OK, "")
	restore := s.deleteOrders(dir, "")

	s.expect("config set diskSpaceCleanForciblyRatio=1 diskSpaceWarningLevelRatio=1 --yes", exit.OK, "")
	s.awaitOutput(restore+" --dry-run", "too full")
	s.expect(restore, exit.Failed, "the disk is too full")
	s.expect("config set diskSpaceCleanForciblyRatio=100 diskSpaceWarningLevelRatio=100 --yes", exit.OK, "")
	s.awaitOutput(restore+" --dry-run", "would restore")

	pieces, _ := filepath.Glob(filepath.Join(dir, "broker-a", "log-*"))
	content, err := os.ReadFile(pieces[0])
	s.check(err)
	s.check(os.WriteFile(pieces[0], bytes.Replace(content, []byte("rotten"), []byte("ROTTEN"), 1), 0o600))
	s.expect(restore, exit.Failed, "the backup is damaged: "+pieces[0])
	s.expect("topic describe orders", exit.Failed, "does not exist")

	s.expect(restore+" --skip-damaged", exit.OK, "a queue had gaps")
	testutil.Equal(t, "the messages", s.values("consume orders --from beginning", "offset}}:{{.body"), "1:first 2:third 3:fourth")
	testutil.Equal(t, "the messages of billing", s.values("consume orders --group billing", "body"), "fourth")
}

func TestClosedTopicTakesNoSends(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.expect("topic create orders -q 1 --perm none", exit.OK, "created")
	response, err := s.sendToOrders(s.conn, 0, "stale")
	s.check(err)
	testutil.Equal(t, "the response", wire.ResponseCode(response.Code), wire.ResponseNoPermission)
}

func TestRestoreStoresNoRecordOfAnotherTopic(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("1")
	s.expect("topic update orders --perm none", exit.OK, "")
	for name, c := range map[string]struct {
		group  string
		record message.Record
	}{
		"a message":         {record: message.Record{Topic: []byte("other")}},
		"a timer":           {record: message.Record{Topic: []byte(message.TimerTopic), Properties: []byte("REAL_TOPIC\x01other\x02")}},
		"a retry":           {group: "billing", record: message.Record{Topic: []byte("%RETRY%billing+other")}},
		"a negative offset": {record: message.Record{Topic: []byte("orders"), QueueOffset: -1}},
		"a rollback":        {record: message.Record{Topic: []byte("orders"), SysFlag: message.SysFlagTransactionRollback}},
	} {
		body := make([]byte, c.record.Size())
		c.record.EncodeTo(body)
		h := wire.RestoreTopicRequestHeader{Topic: "orders", Moment: 1, Total: 1, Group: c.group}
		response, err := s.conn.Do(client.Request{Code: wire.RequestRestoreTopic, Header: h, Body: body}, time.Minute)
		s.check(err)
		testutil.Equal(t, "the response to "+name, string(response.Remark), "record 0 is no message of topic orders")
	}
}

func TestRestoringATopicNeedsTheRightsOfWhatItChanges(t *testing.T) {
	t.Parallel()
	s := startServer(t, "authenticationEnabled=true", "authorizationEnabled=true",
		`initAuthenticationUser={"username":"root","password":"a-long-secret"}`)
	password := filepath.Join(t.TempDir(), "password")
	s.check(os.WriteFile(password, []byte("a-long-secret"), 0o600))
	as := " --secret-key-file " + password + " --access-key "
	for _, line := range []string{"topic create orders -q 1", "group create billing --topic orders", "produce orders kept",
		"user create operator --password-file " + password} {
		s.expect(line+as+"root", exit.OK, "")
	}
	restore := s.deleteOrders(s.firstBackup(as+"root"), as+"root") + as + "operator"

	for _, grant := range []string{"cluster:DefaultCluster -a get,list,update", "topic:orders -a get,update,create",
		"topic:orders -a get,update,create,pub", "group:billing -a get,update"} {
		s.expect(restore, exit.Failed, "no permission")
		s.expect("topic describe orders"+as+"root", exit.Failed, "does not exist")
		s.expect("acl grant operator "+grant+as+"root", exit.OK, "")
	}
	s.expect(restore, exit.OK, "restored")
	s.expect("consume orders --group billing"+as+"root", exit.OK, "kept")
}

// The progress lies among the consumer offsets, which a start lowers to the ends of their queues.
func TestRepeatedRestoreRequestStoresATimerOnce(t *testing.T) {
	t.Parallel()
	store := t.TempDir()
	due := time.Now().Add(time.Hour).UnixMilli()
	timer := message.Record{Topic: []byte(message.TimerTopic),
		Properties: fmt.Appendf(nil, "REAL_TOPIC\x01orders\x02REAL_QID\x010\x02TIMER_OUT_MS\x01%d\x02", due)}
	body := make([]byte, timer.Size())
	timer.EncodeTo(body)
	for _, name := range []string{"before a restart", "after a restart"} {
		t.Run(name, func(t *testing.T) {
			s := startServerIn(t, store)
			s.run("topic create orders --perm none")
			for range 2 {
				s.call(wire.RequestRestoreTopic, wire.RestoreTopicRequestHeader{Topic: "orders", Moment: 1, Total: 2}, string(body))
			}
			end, _ := s.call(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: message.TimerTopic}, "").GetExt("offset")
			testutil.Equal(t, "the number of timers", string(end), "1")
		})
	}
}

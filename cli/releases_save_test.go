package cli

import (
	"archive/tar"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

var (
	saveBinary  = flag.String("save.binary", "", "first save the store that this binary writes; see make save-release")
	saveRelease = flag.String("save.release", "", "the release of that binary")
)

// savedInvisibleTime outlasts a save, which waits a minute for retention.
const savedInvisibleTime = 150 * time.Second

func saveReleaseIfAsked(t *testing.T) {
	if *saveBinary == "" {
		return
	}
	n := newSavedNode(t, *saveRelease)
	n.run = func(args []string) (string, int) {
		cmd := exec.Command(*saveBinary, args...)
		output, _ := cmd.CombinedOutput()
		return string(output), cmd.ProcessState.ExitCode()
	}
	began := time.Now()
	server := n.startRelease("fileReservedTime=0", "deleteCommitLogFilesInterval=0", "peregrine.tierIntervalMs=200")
	n.fill("old")
	n.expireLog()
	n.check(server.Process.Signal(syscall.SIGTERM))
	n.check(server.Wait())

	server = n.startRelease()
	n.await("config set popPollingSize=500 --yes", "")
	n.fill("new")
	// A release appends committed offsets to the log once a second.
	time.Sleep(1500 * time.Millisecond)
	n.check(server.Process.Kill())
	_ = server.Wait() // it reports the kill
	if time.Since(began) > savedInvisibleTime {
		t.Fatal("a popped message has become visible during the save; repeat it on an idle machine")
	}
	n.pack()
	time.Sleep(savedInvisibleTime) // the test expects the popped messages to be visible
}

func (n *savedNode) startRelease(settings ...string) *exec.Cmd {
	var log testutil.Log
	args := append(append([]string{"serve", "messageDelayLevel=1s 1d"}, n.settings...), settings...)
	server := exec.CommandContext(n.t.Context(), *saveBinary, args...)
	server.Stderr = &log
	n.check(server.Start())
	n.t.Cleanup(func() {
		if n.t.Failed() {
			n.t.Log(log.String())
		}
	})
	n.await("cluster replicas", "master")
	return server
}

// fill creates one generation of every kind of state. A release that adds a kind must add it here
// and in compare, for that release and the later ones.
func (n *savedNode) fill(g string) {
	do := func(lines string) {
		for line := range strings.Lines(strings.ReplaceAll(lines, "@", g+"-")) {
			n.await(line, "")
		}
	}
	do(`topic create @orders --queues 1
		topic create @renewed --queues 1
		topic create @deleted --queues 1
		topic create @batch --queues 1 --attribute queue.type=BatchCQ
		topic create @compacted --queues 1 --attribute cleanup.policy=COMPACTION
		topic create @idempotent --queues 1 --attribute idempotence.window=600
		topic create @lite --queues 1 --type LITE
		topic create @delayed --queues 1
		topic create @timers --queues 1
		topic create @halves --queues 1
		topic create @popped --queues 1
		group create @billing --retries 3
		group create @popped
		group create @deleted
		group delete @deleted --yes
		user create @shop --password-file ` + n.passwordFile() + `
		user create @deleted --password-file ` + n.passwordFile() + `
		user delete @deleted --yes
		acl grant @shop topic:@orders group:@billing --actions sub,get
		quota set topic:@orders --produce-messages 500
		produce @orders a{n} --count 3 --tag paid --key k --property region=eu --property INNER_MULTI_DISPATCH=%LMQ%` + g + `
		consume @orders --group @billing --count 1
		produce @renewed first
		produce @deleted gone
		topic delete @renewed --yes
		topic delete @deleted --yes
		topic create @renewed --queues 1
		produce @renewed second
		produce @batch b{n} --count 2
		produce @compacted c{n} --count 2 --key k
		produce @idempotent once
		produce @lite l{n} --count 2 --lite-topic session
		produce @delayed delivered --delay-level 1
		produce @delayed waiting --delay-level 2
		produce @timers delivered --delay 1s
		produce @timers waiting --delay 87000h
		produce @popped p{n} --count 3`)
	n.fillByRequests(g)
	for _, topic := range []string{"-delayed", "-timers"} {
		n.await("consume --raw "+g+topic, "delivered")
	}
}

// fillByRequests creates the state for which there is no command.
func (n *savedNode) fillByRequests(g string) {
	request := func(code wire.RequestCode, header any, body string) {
		n.t.Helper()
		n.call(n.broker, client.Request{Code: code, Header: header, Body: []byte(strings.ReplaceAll(body, "@", g+"-"))})
	}
	var first message.View
	n.check(message.ParseView(n.call(n.broker, pullRequest(g+"-billing", g+"-orders", 0, 0, 1)).Body, &first))
	request(wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: g + "-billing", Offset: int64(first.PhyOffset), DelayLevel: -1}, "")
	request(wire.RequestSetMessageRequestMode, nil, `{"topic":"@popped","consumerGroup":"@popped","mode":"POP","popShareQueueNum":0}`)
	request(wire.RequestLockBatchMQ, nil,
		`{"consumerGroup":"@billing","clientId":"c","mqSet":[{"topic":"@orders","brokerName":"broker-a","queueId":0}]}`)
	n.call(n.nameServer, client.Request{Code: wire.RequestPutKVConfig,
		Header: wire.PutKVConfigRequestHeader{Namespace: "saved", Key: g, Value: "kept"}})

	popped, _ := n.pop(g+"-popped", 2, savedInvisibleTime.Milliseconds())
	request(wire.RequestAckMessage, &wire.AckMessageRequestHeader{ConsumerGroup: g + "-popped", Topic: g + "-popped", Offset: 1,
		ExtraInfo: fmt.Sprintf("0 %d %d %d 0 broker-a 0 1", popped.PopTime, popped.InvisibleTime, popped.ReviveQID)}, "")

	for _, body := range []string{"open", "committed"} {
		var sent wire.SendMessageResponseHeader
		n.check(wire.DecodeHeader(n.call(n.broker, client.Send(&wire.SendMessageHeader{ProducerGroup: []byte("p"),
			Topic: []byte(g + "-halves"), DefaultTopic: []byte("TBW102"), SysFlag: message.SysFlagTransactionPrepared,
			BornTimestamp: time.Now().UnixMilli(),
			Properties:    []byte("UNIQ_KEY\x01" + g + body + "\x02TRAN_MSG\x01true\x02PGROUP\x01p\x02")},
			[]byte(body))), &sent))
		_, at, err := message.ParseOffsetMsgID([]byte(sent.MsgID))
		n.check(err)
		if body == "committed" {
			request(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{ProducerGroup: "p", MsgID: g + body,
				TranStateTableOffset: sent.QueueOffset, CommitLogOffset: int64(at), CommitOrRollback: message.SysFlagTransactionCommit}, "")
		}
	}
}

// expireLog fills the log until retention has deleted all that it has now.
func (n *savedNode) expireLog() {
	n.await("topic create filler --queues 1", "")
	for range 12 {
		n.call(n.broker, client.Send(&wire.SendMessageHeader{ProducerGroup: []byte("p"), Topic: []byte("filler"),
			DefaultTopic: []byte("TBW102")}, make([]byte, 100_000)))
	}
	n.await("topic delete filler --yes", "")
	testutil.EventuallyWithin(n.t, savedInvisibleTime, "retention", func() bool {
		n.call(n.broker, client.Request{Code: wire.RequestDeleteExpiredCommitLog})
		time.Sleep(time.Second)
		_, err := os.Stat(n.dir + "/store/commitlog/00000000000000000000")
		return os.IsNotExist(err)
	})
}

func (n *savedNode) pack() {
	n.check(os.MkdirAll(releasesDir, 0o755))
	file, err := os.Create(n.archive())
	n.check(err)
	stream, err := zstd.NewWriter(file, zstd.WithEncoderLevel(zstd.SpeedBestCompression))
	n.check(err)
	files := tar.NewWriter(stream)
	n.check(files.AddFS(os.DirFS(n.dir)))
	n.check(files.Close())
	n.check(stream.Close())
	n.check(file.Close())
}

//go:build full

package storage

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// The Java push consumer at its defaults reads a queue that was added while its group was away.
// Apache takes the -1 of a queue whose history a group may skip for no offset, and keeps it.
func TestJavaGroupReadsAnAddedQueue(t *testing.T) {
	const defaults = "-Dfrom=CONSUME_FROM_LAST_OFFSET"
	x := newTakeover(t, map[string]string{"accessMessageInMemoryMaxRatio": "1"})
	commit := func(group string, offset int64) {
		x.call(wire.RequestUpdateConsumerOffset, &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T",
			CommitOffset: offset}, "")
	}
	startOf := func(group string) string {
		cmd, err := x.c.Call(wire.RequestQueryConsumerOffset,
			&wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T", QueueID: 1}, nil)
		x.must(err)
		offset, _ := cmd.GetExt("offset")
		return fmt.Sprintf("code %d, offset %q", cmd.Code, offset)
	}
	tools, err := interop.StartMqadmin(x.classPath, t.TempDir())
	x.must(err)
	defer tools.Close()
	checkLate := func() {
		if got, want := startOf("Late"), startOf("Unknown"); got != want {
			t.Errorf("the queue with the offset -1: %s, want %s", got, want)
		}
		x.must(interop.Retry(interop.ClientMax, func() error {
			out, stderr, err := tools.Run("consumerProgress", "-g", "Late", "-t", "T", "-n", x.broker.NameServer())
			if !strings.Contains(out, "Diff Total: 6\n") {
				return fmt.Errorf("consumerProgress: %v\n%s%s", err, out, stderr)
			}
			return nil
		}))
	}

	x.run(false, syscall.SIGTERM, func() {
		x.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"Old"}`)
		x.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"Late"}`)
		x.createTopic("%RETRY%Late", 1) // mqadmin finds the broker by it
		x.createTopic("T", 1)
		x.send("T", 0, "", 1)
		commit("Old", 1)
		x.createTopic("T", 2)
		x.send("T", 1, "", 5)

		// The five count as old once a hundredth of the machine's memory has followed them.
		x.createTopic("Filler", 1)
		x.awaitEnd("T", 1, 5)
		for strings.HasPrefix(startOf("Unknown"), "code 0") {
			if cmd, err := x.c.Send(interop.SendHeader("Filler", 0, ""), make([]byte, 3<<20)); err != nil || cmd.Code != 0 {
				t.Fatal(cmd, err)
			}
		}
		x.consume("Old T 1 1 0 5", defaults)

		startOf("Late")
		commit("Late", 2)
		checkLate()
	})
	x.run(true, syscall.SIGTERM, checkLate)
	x.run(false, syscall.SIGTERM, checkLate)
}

// The Java push consumer gets a gzip body and the messages after it, whichever broker stored it.
func TestJavaConsumerReadsGzipBodies(t *testing.T) {
	x := newTakeover(t, map[string]string{})
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write(bytes.Repeat([]byte("b"), 5<<10))
	x.must(w.Close())

	x.run(true, syscall.SIGTERM, func() {
		x.createTopic("T", 1)
		x.send("T", 0, "", 1)
		h := interop.SendHeader("T", 0, "")
		h.SysFlag = message.SysFlagCompressed // as Apache's proxy passes it on
		if cmd, err := x.c.Send(h, packed.Bytes()); err != nil || cmd.Code != 0 {
			t.Fatal(cmd, err)
		}
		x.send("T", 0, "", 2)
	})
	x.run(false, syscall.SIGTERM, func() {
		addr := x.broker.(*interop.Peregrine).GRPCAddr()
		conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		x.must(err)
		defer conn.Close()
		ctx := metadata.AppendToOutgoingContext(t.Context(), "x-mq-client-id", "c")
		for i, body := range [][]byte{[]byte("a"), packed.Bytes(), []byte("c"), []byte("d")} {
			p := &pb.SystemProperties{MessageId: fmt.Sprint("id", i), MessageType: pb.MessageType_NORMAL, BornTimestamp: timestamppb.Now()}
			if message.IsGzip(body) {
				p.BodyEncoding = pb.Encoding_GZIP
			}
			response, err := pb.NewMessagingServiceClient(conn).SendMessage(ctx,
				&pb.SendMessageRequest{Messages: []*pb.Message{{Topic: &pb.Resource{Name: "T"}, SystemProperties: p, Body: body}}})
			if response.GetStatus().GetCode() != pb.Code_OK {
				t.Fatal(response, err)
			}
		}
		x.consume("G T 0 8")
	})
}

// A transaction that waits in place holds the progress back. Apache must check it and the newest
// copy of a later one, but neither the older copies nor a transaction that has ended.
func TestApacheContinuesWaitingTransactions(t *testing.T) {
	x := newTakeover(t, map[string]string{"transactionTimeOut": "100", "transactionCheckInterval": "200", "transactionCheckMax": "1000",
		"transactionOpBatchInterval": "100"})
	begin := func(group, key string) {
		h := interop.SendHeader("T", 0, interop.Properties("TRAN_MSG", "true", "PGROUP", group, "UNIQ_KEY", key, "KEYS", key))
		h.SysFlag = sysFlagHalf
		if cmd, err := x.c.Send(h, []byte(key)); err != nil || cmd.Code != 0 {
			t.Fatal(cmd, err)
		}
	}

	// answer joins producer groups, and commits what it is asked about, except for skip. It returns
	// the keys of the first n checks.
	answer := func(groups string, n int, skip string) (keys []string) {
		c, err := interop.DialRaw(x.broker.Addr())
		x.must(err)
		defer c.Close()
		x.must(c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestHeartBeat, c.NextOpaque(), wire.FlagOneway, wire.LanguageJava,
			wire.Version, nil, []byte(`{"clientID":"c","producerDataSet":[`+groups+`],"consumerDataSet":[]}`))))
		for range n {
			cmd, err := c.Receive()
			x.must(err)
			var h wire.CheckTransactionStateRequestHeader
			var v message.View
			x.must(wire.DecodeHeader(cmd, &h))
			x.must(message.ParseView(cmd.Body, &v))
			keys = append(keys, keysOf(&v))
			if group, _ := message.GetProperty(v.Properties, message.PropertyProducerGroup); keysOf(&v) != skip {
				x.call(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{ProducerGroup: string(group), MsgID: *h.MsgID,
					TranStateTableOffset: h.TranStateTableOffset, CommitLogOffset: h.CommitLogOffset, FromTransactionCheck: new(true),
					CommitOrRollback: message.SysFlagTransactionCommit}, "")
			}
		}
		slices.Sort(keys)
		return keys
	}
	const here, both = `{"groupName":"Here"}`, `{"groupName":"Here"},{"groupName":"Away"}`

	x.run(false, syscall.SIGTERM, func() {
		x.createTopic("T", 1)
		begin("Away", "waits")
		begin("Here", "ended")
		begin("Here", "copied")
		answer(here, 5, "copied")
		x.awaitEnd("T", 0, 1)
	})
	x.values["transactionCheckInterval"] = "3000" // Apache must have written its op entries by the next round
	x.run(true, syscall.SIGTERM, func() {
		if got := answer(both, 2, ""); !slices.Equal(got, []string{"copied", "waits"}) {
			t.Errorf("Apache checks %q", got)
		}
		begin("Here", "last")
		if got := answer(both, 1, ""); got[0] != "last" {
			t.Errorf("Apache checks %q again", got)
		}
		x.awaitEnd("T", 0, 4)
	})
}

package protocols

import (
	"fmt"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const slowSyncTime = 100 * time.Millisecond

func slowDownSyncs(disk *faultfs.FS) {
	disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Wait: func() { time.Sleep(slowSyncTime) }})
}

// The producer may exit right after the response, and then answers no check of the transaction.
func TestAcknowledgedCommitSurvivesAPowerCut(t *testing.T) {
	t.Parallel()
	// Each function sends a half message, and returns the step that commits it.
	for protocol, begin := range map[string]func(b *Broker) (commit func()){
		"Remoting": func(b *Broker) func() {
			c := Transactional{Client: b.Connect()}
			h := c.Begin("T", 0, "x", "")
			h.CommitOrRollback = message.SysFlagTransactionCommit
			return func() { c.MustCall(wire.RequestEndTransaction, h, "") }
		},
		"gRPC": func(b *Broker) func() {
			c := b.DialGRPC("c")
			c.Send(NewMessage("T", "x", AsHalf))
			r := &pb.EndTransactionRequest{Topic: Named("T"), TransactionId: "x", Resolution: pb.TransactionResolution_COMMIT}
			return func() { Expect(c, pb.Code_OK, c.EndTransaction, r) }
		},
	} {
		t.Run(protocol, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				disk := faultfs.New()
				b := Start(t, WithGRPC(), OnDiskAt(disk, "store"))
				b.AddTopic("T", "TRANSACTION", 1)
				commit := begin(b)
				slowDownSyncs(disk)
				commit()
				afterCut := disk.PowerCut(nil)
				b.Shutdown()
				b = Start(t, OnDiskAt(afterCut, "store"))
				testutil.Equal(t, "the committed messages", b.Store.Queue("T", 0).Next(), 1)
			})
		})
	}
}

func TestRequestsOfOneConnectionShareASync(t *testing.T) {
	t.Parallel()
	// Each function prepares one request, and returns its header.
	for code, prepare := range map[wire.RequestCode]func(c *Client, id string) any{
		wire.RequestConsumerSendMsgBack: func(c *Client, id string) any {
			h := SendBackOf("G", OffsetOf(c.T, c.MustSend(SendHeader("T", 0, ""), []byte(id))), 10)
			c.MustCall(wire.RequestConsumerSendMsgBack, h, "") // creates the retry topic
			return h
		},
		wire.RequestEndTransaction: func(c *Client, id string) any {
			h := Transactional{Client: c}.Begin("T", 0, id, "")
			h.CommitOrRollback = message.SysFlagTransactionCommit
			return h
		},
		wire.RequestRecallMessage: func(c *Client, id string) any {
			return &wire.RecallMessageRequestHeader{Topic: "T", RecallHandle: c.SendTimer("T", id, message.PropertyTimerDelaySec, 3600)}
		},
	} {
		t.Run(code.Row().Name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				disk := faultfs.New()
				b := Start(t, OnDiskAt(disk, "store"), With("recallMessageEnable=true"))
				c := Dial(t, b.Addr, wire.EncodingJSON)
				headers := make([]any, 20)
				for i := range headers {
					headers[i] = prepare(c, fmt.Sprint("m", i))
				}
				slowDownSyncs(disk)
				began := time.Now()
				for _, h := range headers {
					c.Write(wire.AppendRequest(nil, c.Encoding, code, c.Next(), 0, wire.LanguageJava, wire.Version, h, nil))
				}
				for range headers {
					c.ExpectCode(wire.ResponseSuccess)
				}
				if took := time.Since(began); took < slowSyncTime || took > 3*slowSyncTime {
					t.Errorf("%d requests have taken %v with syncs of %v", len(headers), took, slowSyncTime)
				}
			})
		})
	}
}

package broker_test

import (
	"fmt"
	"math"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// queryKey looks up a key and returns the response code and the bodies.
func queryKey(c *Client, topic, key string, unique bool) (wire.ResponseCode, []string) {
	c.T.Helper()
	cmd := c.Call(wire.RequestQueryMessage,
		&wire.QueryMessageRequestHeader{Topic: topic, Key: key, MaxNum: 64, EndTimestamp: math.MaxInt64, UniqueKeyQuery: new(unique)}, nil)
	var bodies []string
	for _, v := range Records(c.T, cmd.Body) {
		bodies = append(bodies, string(v.Body))
	}
	return wire.ResponseCode(cmd.Code), bodies
}

func keyProperties(keys string) string {
	return string(message.AppendProperty(nil, message.PropertyKeys, keys))
}

// awaitIndex returns when everything sent is in the index.
func awaitIndex(b *Broker) {
	b.T.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for b.Parts().Engine.Indexed() < b.Store.Confirmed() {
		if time.Now().After(deadline) {
			b.T.Fatalf("the index did not catch up: %+v", b.Parts().Engine.Stats().Indexer)
		}
		runtime.Gosched()
	}
}

// Messages are found by key, id and offset. After a clean restart that needs no reindexing.
func TestSentMessagesAreFound(t *testing.T) {
	Shapes(t, func(t *testing.T, settings ...string) {
		dir := t.TempDir()
		const n = 100
		ids := make([]string, n)
		for round := range 2 {
			b := Start(t, InDir(dir), With(settings...))
			c := Dial(t, b.Addr, wire.EncodingJSON)
			for i := 0; round == 0 && i < n; i++ {
				cmd := c.MustSend(SendHeader("T", int32(i%4), keyProperties(fmt.Sprintf("k%d common", i))), fmt.Appendf(nil, "body %d", i))
				var h wire.SendMessageResponseHeader
				if err := wire.DecodeHeader(cmd, &h); err != nil {
					t.Fatal(err)
				}
				ids[i] = h.MsgID
			}
			awaitIndex(b)
			for i := range n {
				want := fmt.Sprint("body ", i)
				if code, got := queryKey(c, "T", fmt.Sprint("k", i), false); code != wire.ResponseSuccess || len(got) != 1 ||
					got[0] != want {
					t.Fatalf("round %d: k%d: %d %v", round, i, code, got)
				}
				host, phy, err := message.ParseOffsetMsgID([]byte(ids[i]))
				if err != nil || !host.AddrPort().IsValid() {
					t.Fatal(ids[i], err)
				}
				if cmd := c.Call(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: int64(phy)}, nil); cmd.Code != 0 ||
					string(Records(t, cmd.Body)[0].Body) != want {
					t.Fatalf("round %d: by id: %d %q", round, cmd.Code, cmd.Remark)
				}
			}
			if code, got := queryKey(c, "T", "common", false); code != wire.ResponseSuccess || len(got) != 64 ||
				got[63] != fmt.Sprint("body ", n-1) {
				t.Errorf("round %d: %d, %d messages", round, code, len(got))
			}
			if code, _ := queryKey(c, "T", "no such key", false); code != wire.ResponseQueryNotFound {
				t.Errorf("round %d: a key that was not sent: %d", round, code)
			}
			if s := b.Parts().Engine.Stats().Indexer; round == 1 && s.Records > 1 {
				t.Errorf("%d records were reindexed after a clean shutdown", s.Records)
			}
			if !b.Shutdown() {
				t.Error("the stop is not clean")
			}
		}
	})
}

// If the index cannot be created, messages still flow, the failure is reported, and the next start
// completes the index.
func TestMessagesFlowWithoutAnIndex(t *testing.T) {
	fsys := faultfs.New()
	lift := fsys.Inject(faultfs.Fault{Op: faultfs.OpMkdir | faultfs.OpOpen, Path: "index", Err: syscall.EROFS})
	b := Start(t, OnDiskAt(fsys, "store"), With("mappedFileSizeCommitLog=1048576"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	for i := range 100 {
		c.MustSend(SendHeader("T", 0, keyProperties(fmt.Sprint("k", i))), []byte("x"))
	}
	c.Drain("T", 0, 0, 100)
	for !b.Stats().Indexer.Paused {
		runtime.Gosched()
	}
	if s := b.Stats(); s.Indexer.LagBytes == 0 || s.Indexer.Pauses != 1 || s.Index.Files != 0 {
		t.Errorf("%+v %+v", s.Indexer, s.Index)
	}
	if b.Shutdown() {
		t.Error("the shutdown was clean despite an incomplete index")
	}
	if lines := b.Log.String(); !strings.Contains(lines[max(0, strings.LastIndex(lines, "unclean shutdown")):],
		"the key index had not caught up with the commit log") ||
		!strings.Contains(lines[max(0, strings.LastIndex(lines, "unclean shutdown")):], syscall.EROFS.Error()) {
		t.Errorf("the log does not say why the stop is not clean: %s", lines)
	}
	lift()
	b = Start(t, OnDiskAt(fsys, "store"), With("mappedFileSizeCommitLog=1048576"))
	awaitIndex(b)
	c = Dial(t, b.Addr, wire.EncodingBinary)
	if code, got := queryKey(c, "T", "k42", false); code != wire.ResponseSuccess || len(got) != 1 {
		t.Errorf("%d %v", code, got)
	}
}

package protocols

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	"errors"
	"io"
	"reflect"
	"slices"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

func TestRemotingReadsWhatGRPCCompressed(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "NORMAL", 1)
	c := b.DialGRPC("c")
	pack := func(text []byte, asGzip bool) []byte {
		var packed bytes.Buffer
		var w io.WriteCloser = zlib.NewWriter(&packed)
		if asGzip {
			named := gzip.NewWriter(&packed)
			named.Name = "a header of another length"
			w = named
		}
		w.Write(text)
		w.Close()
		return packed.Bytes()
	}
	compressed := func(body []byte) *pb.Message {
		m := NewMessage("T", "id", func(p *pb.SystemProperties) { p.BodyEncoding = pb.Encoding_GZIP })
		m.Body = body
		return m
	}
	plain := bytes.Repeat([]byte("5 KiB"), 1024)
	gzipped := pack(plain, true)
	large := pack(make([]byte, 9<<20), true)

	Expect(c, pb.Code_MESSAGE_CORRUPTED, c.SendMessage, SendOf(compressed(plain)))
	Expect(c, pb.Code_MESSAGE_CORRUPTED, c.SendMessage, SendOf(compressed(gzipped[:len(gzipped)-1])))
	Expect(c, pb.Code_MESSAGE_BODY_TOO_LARGE, c.SendMessage, SendOf(compressed(large), compressed(large)))

	for i, body := range [][]byte{gzipped, pack(plain, false), slices.Concat(pack(plain[:9], true), pack(plain[9:], true))} {
		c.Send(compressed(body))
		b.Settle()
		v := Records(t, b.Admin.Pull(PullHeader("T", 0, int64(i), "*")).Body)[0]
		r, err := zlib.NewReader(bytes.NewReader(v.Body))
		if err != nil {
			t.Fatalf("body %d: %v", i, err)
		}
		if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, plain) || v.SysFlag != message.SysFlagCompressed {
			t.Errorf("body %d over Remoting: %d bytes, sysFlag %#x, %v", i, len(got), v.SysFlag, err)
		}
		m := c.Receive(ReceiveOf("T", "G"), 1)[0]
		if !bytes.Equal(m.Body, plain) || m.SystemProperties.BodyEncoding != pb.Encoding_IDENTITY {
			t.Errorf("body %d over gRPC: %d bytes, %v", i, len(m.Body), m.SystemProperties.BodyEncoding)
		}
	}
}

// Apache RocketMQ stores gzip bodies under the mark of zlib.
func TestPullConvertsStoredGzip(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write([]byte("content"))
	w.Close()
	compressed := SendHeader("T", 0, "a\x01b\x02")
	compressed.SysFlag = message.SysFlagCompressed
	c.MustSend(SendHeader("T", 0, ""), []byte("before"))
	c.MustSend(compressed, packed.Bytes())
	c.MustSend(compressed, packed.Bytes()[:packed.Len()-1])
	c.MustSend(SendHeader("T", 0, ""), []byte("after"))
	b.Settle()
	want := Records(t, c.Pull(PullHeader("T", 0, 1, "*")).Body)[0]
	if message.IsGzip(want.Body) {
		t.Error("a record of this run, as from Apache's proxy, is not converted")
	}
	b.Shutdown()

	// The start rebuilds the queue, as after a takeover, which leaves units and records in memory.
	if err := errors.Join(disk.Remove("/data/peregrine.state"), disk.Rename("/data/consumequeue", "/data/aside")); err != nil {
		t.Fatal(err)
	}
	b = Start(t, OnDisk(disk))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	response := c.Pull(PullHeader("T", 0, 0, "*"))
	got := Records(t, response.Body)
	if next, _ := response.GetExt("nextBeginOffset"); len(got) != 3 || string(next) != "3" {
		t.Fatalf("%d records up to %s; the response must end with the invalid body", len(got), next)
	}
	r, err := zlib.NewReader(bytes.NewReader(got[1].Body))
	if err != nil {
		t.Fatal(err)
	}
	if content, err := io.ReadAll(r); err != nil || string(content) != "content" || !got[1].CheckCRC() {
		t.Errorf("%q, %v", content, err)
	}
	want.Size = got[1].Size
	want.Body = got[1].Body
	want.BodyCRC = got[1].BodyCRC
	if !reflect.DeepEqual(got[1], want) {
		t.Errorf("got %+v, want %+v", got[1], want)
	}
}

// Any producer can send such a body, and must not slow the consumers of other topics down with it.
func TestGzipBodyNeedsAColdReaderOnlyInItsQueues(t *testing.T) {
	t.Parallel()
	b := Start(t, With("enableLmq=true", "enableMultiDispatch=true"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("Other", 0, ""), []byte("plain"))
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write([]byte("content"))
	w.Close()
	compressed := SendHeader("T", 0, message.PropertyInnerMultiDispatch+"\x01%LMQ%a\x02")
	compressed.SysFlag = message.SysFlagCompressed
	c.MustSend(compressed, packed.Bytes())
	b.Settle()

	c.ExpectAll("Other", "plain")
	if cold := b.Stats().ColdPulls; cold != 0 {
		t.Errorf("%d cold pulls", cold)
	}
	for _, topic := range []string{"T", "%LMQ%a"} {
		if body := c.Drain(topic, 0, 0, 1)[0]; message.IsGzip([]byte(body)) {
			t.Errorf("the body is not converted for %s", topic)
		}
	}
}

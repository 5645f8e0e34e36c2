package bench

import (
	"net"
	"sync"
	"testing"

	"peregrine/bench/generator"
	"peregrine/bench/requests"
	"peregrine/internal/message"
	"peregrine/wire"
)

// cannedQueueEnd is the maximum offset of every queue. All queues hold the same messages.
const cannedQueueEnd = 1 << 15

// cannedConn answers the sends and pulls of one connection, and stores nothing. Unlike fakeBroker
// it allocates nothing per message, so the allocations of the process are the load generator's.
type cannedConn struct {
	records []byte // cannedQueueEnd records of equal size
	cmd     wire.Command
	sent    wire.SendMessageResponse
	pull    wire.PullMessageHeader
	found   wire.PullMessageResponse
	out     []byte
}

// startCannedServer serves until the test ends, and returns its address.
func startCannedServer(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	host := message.HostOf(listener.Addr().(*net.TCPAddr).AddrPort())
	records := cannedRecords(host)
	sent := wire.SendMessageResponse{StoreHost: host, PhyOffsets: []message.PhyOffset{1 << 40}, QueueID: 3, QueueOffset: 123_456_789,
		TransactionID: []byte(requests.UniqSentinel), Region: "DefaultRegion", TraceOn: "true"}

	var running sync.WaitGroup
	running.Go(func() {
		for {
			socket, err := listener.Accept()
			if err != nil {
				return
			}
			c := &cannedConn{records: records, sent: sent}
			running.Go(func() { c.serve(socket) })
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		running.Wait()
	})
	return listener.Addr().String()
}

func cannedRecords(host message.Host) []byte {
	o := generator.DefaultOptions()
	r := message.Record{Topic: []byte(o.Topic), Body: requests.Filler(o.Size), Properties: requests.Spec{Tags: o.Tags}.Properties(0),
		BornHost: host, StoreHost: host}
	requests.Stamp{}.Put(r.Body)
	r.BodyCRC = message.BodyCRC(r.Body)
	records := make([]byte, cannedQueueEnd*r.Size())
	for i := range cannedQueueEnd {
		r.QueueOffset = message.QueueOffset(i)
		r.EncodeTo(records[i*r.Size():])
	}
	return records
}

// serve returns when the client has closed the connection or has sent an invalid request.
func (c *cannedConn) serve(socket net.Conn) {
	defer socket.Close()
	var decoder wire.Decoder
	buffer := make([]byte, generator.ReadBufferBytes)
	for kept := 0; kept < len(buffer); {
		n, err := socket.Read(buffer[kept:])
		if err != nil {
			return
		}
		input := buffer[:kept+n]
		c.out = c.out[:0]
		for {
			frame, size, err := wire.SplitFrame(input)
			if err == nil && frame == nil {
				break
			}
			if err != nil || decoder.Decode(frame, &c.cmd) != nil || !c.respond() {
				return
			}
			input = input[size:]
		}
		kept = copy(buffer, input)
		if _, err := socket.Write(c.out); err != nil {
			return
		}
	}
}

// respond appends the response to c.cmd, and reports whether that request was valid.
func (c *cannedConn) respond() bool {
	cmd := &c.cmd
	if cmd.IsOneway() {
		return true
	}
	var header any
	code := wire.ResponseSuccess
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestSendMessageV2:
		c.out = wire.AppendSendResponse(c.out, cmd.Encoding, cmd.Opaque, code, "", &c.sent)
		return true
	case wire.RequestPullMessage:
		return c.respondToPull()
	case wire.RequestGetMinOffset:
		header = wire.OffsetResponseHeader{}
	case wire.RequestGetMaxOffset:
		header = wire.OffsetResponseHeader{Offset: cannedQueueEnd}
	case wire.RequestUpdateAndCreateTopic:
	default:
		code = wire.ResponseRequestCodeNotSupported
	}
	c.out = wire.AppendResponse(c.out, cmd.Encoding, cmd.Opaque, code, "", header, nil)
	return true
}

func (c *cannedConn) respondToPull() bool {
	h := &c.pull
	if h.Decode(&c.cmd) != nil || h.QueueOffset >= cannedQueueEnd {
		return false
	}
	next := min(h.QueueOffset+int64(h.MaxMsgNums), cannedQueueEnd)
	recordBytes := int64(len(c.records) / cannedQueueEnd)
	body := c.records[h.QueueOffset*recordBytes : next*recordBytes]
	c.found = wire.PullMessageResponse{NextBeginOffset: next, MaxOffset: cannedQueueEnd}
	c.out = wire.AppendPullResponse(c.out, c.cmd.Encoding, c.cmd.Opaque, wire.ResponseSuccess, "FOUND", &c.found, len(body))
	c.out = append(c.out, body...)
	return true
}

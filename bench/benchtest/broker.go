package benchtest

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/stalls"
	"peregrine/wire"
)

// Broker serves one in-memory topic. It decodes requests with package wire, which also
// validates the generator's frames.
type Broker struct {
	t    *testing.T
	Ln   net.Listener
	done sync.WaitGroup

	Respond    func(n uint64) (wire.ResponseCode, string) // result of the n-th send; nil means success
	Before     func(n uint64)                             // runs before the n-th send is processed
	Deliver    func(queue int32, offsets []int) []int     // selects the messages that a pull returns
	Corrupt    func(records []byte)                       // modifies a pull response
	HideFor    func() bool                                // while true, maximum offsets are reported as 0
	Stalls     func() stalls.Report                       // nil means that it keeps no record
	Mapping    string                                     // of a static topic, in JSON
	TopicKnown int                                        // write queues of an existing topic; 0 = it does not exist
	RouteBody  string                                     // response to GET_ROUTEINFO_BY_TOPIC
	RouteOf    string                                     // for this topic only
	IsSlave    bool
	IsNamesrv  bool // behave like a name server
	KeepsTopic bool // reject topic deletion
	Retries    bool // deliver the first message of queue 1 again, as if its invisible time had ended
	DropsAcks  bool // do not respond to ACK_MESSAGE
	HidesTopic bool // refuse to say whether a topic exists

	Frozen sync.RWMutex // write-lock to stall the broker

	Mu       sync.Mutex
	conns    map[net.Conn]bool
	Queues   map[int32][][]byte // bodies by queue
	Uniq     map[string]int
	popped   map[popPosition]int
	Handles  map[string]int // the deliveries that have not been acknowledged
	Created  []wire.CreateTopicRequestHeader
	Deleted  []string
	arrived  *sync.Cond
	closed   bool
	problems []string

	Sends       atomic.Uint64 // requests
	Messages    atomic.Uint64
	outstanding atomic.Int64
	mostAtOnce  atomic.Int64
}

// FakeCPUNs is the CPU time that the fake broker reports for each message that it has stored.
const FakeCPUNs = 7000

func StartBroker(t *testing.T, configure func(*Broker)) *Broker {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f := &Broker{t: t, Ln: ln, conns: map[net.Conn]bool{}, Queues: map[int32][][]byte{}, Uniq: map[string]int{},
		popped: map[popPosition]int{}, Handles: map[string]int{}}
	f.arrived = sync.NewCond(&f.Mu)
	if configure != nil {
		configure(f)
	}
	f.done.Add(1)
	go func() {
		defer f.done.Done()
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			f.Mu.Lock()
			f.conns[c] = true
			f.Mu.Unlock()
			f.done.Add(1)
			go func() { defer f.done.Done(); f.serve(c) }()
		}
	}()
	t.Cleanup(func() {
		ln.Close()
		f.Mu.Lock()
		f.closed = true
		f.arrived.Broadcast()
		f.Mu.Unlock()
		f.Disconnect()
		f.done.Wait()
		for _, p := range f.problems {
			t.Error("fake broker:", p)
		}
	})
	return f
}

func (f *Broker) Addr() string { return f.Ln.Addr().String() }

// Locked calls at with f.mu held, since connection goroutines may still be running.
func (f *Broker) Locked(at func()) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	at()
}

// Disconnect closes all connections that are open now.
func (f *Broker) Disconnect() {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	for c := range f.conns {
		c.Close()
	}
	f.conns = map[net.Conn]bool{}
}

func (f *Broker) problem(format string, args ...any) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	if len(f.problems) < 5 {
		f.problems = append(f.problems, fmt.Sprintf(format, args...))
	}
}

func (f *Broker) serve(c net.Conn) {
	defer c.Close()
	in := bufio.NewReaderSize(c, 64<<10)
	out := bufio.NewWriterSize(c, 64<<10)
	var dec wire.Decoder
	var cmd wire.Command
	var buf, res []byte
	for {
		var prefix [4]byte
		if _, err := io.ReadFull(in, prefix[:]); err != nil {
			return
		}
		n, err := wire.FrameLength(int32(binary.BigEndian.Uint32(prefix[:])))
		if err != nil {
			f.problem("%v", err)
			return
		}
		if cap(buf) < n {
			buf = make([]byte, n)
		}
		buf = buf[:n]
		if _, err := io.ReadFull(in, buf); err != nil {
			return
		}
		if err := dec.Decode(buf, &cmd); err != nil {
			f.problem("%v", err)
			return
		}
		f.Frozen.RLock()
		res = f.handle(res[:0], &cmd)
		f.Frozen.RUnlock()
		if _, err := out.Write(res); err != nil {
			return
		}
		if in.Buffered() == 0 {
			if out.Flush() != nil {
				return
			}
		}
	}
}

func (f *Broker) handle(dst []byte, cmd *wire.Command) []byte {
	if f.IsNamesrv {
		code := wire.ResponseRequestCodeNotSupported
		if wire.RequestCode(cmd.Code) == wire.RequestGetBrokerClusterInfo {
			code = wire.ResponseSuccess
		}
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, code, "", nil, nil)
	}
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestSendMessageV2, wire.RequestSendBatchMessage:
		return f.send(dst, cmd)
	case wire.RequestGetStalls:
		return f.stallsReply(dst, cmd)
	case wire.RequestPullMessage:
		return f.pull(dst, cmd)
	case wire.RequestPopMessage:
		return f.pop(dst, cmd)
	case wire.RequestAckMessage:
		return f.ack(dst, cmd)
	case wire.RequestUpdateConsumerOffset:
		return f.commit(dst, cmd)
	case wire.RequestGetMinOffset:
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", wire.OffsetResponseHeader{}, nil)
	case wire.RequestGetMaxOffset:
		var h wire.TopicQueueRequestHeader
		if err := wire.DecodeHeader(cmd, &h); err != nil {
			f.problem("%v", err)
		}
		offset := int64(0)
		if f.HideFor == nil || !f.HideFor() {
			f.Mu.Lock()
			offset = int64(len(f.Queues[h.QueueID]))
			f.Mu.Unlock()
		}
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "",
			wire.OffsetResponseHeader{Offset: offset}, nil)
	case wire.RequestGetTopicStatsInfo:
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, []byte(`{"offsetTable":{}}`))
	case wire.RequestGetRouteInfoByTopic:
		if topic, _ := cmd.GetExt("topic"); string(topic) != f.RouteOf {
			return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseTopicNotExist, "no route", nil, nil)
		}
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, []byte(f.RouteBody))
	case wire.RequestGetBrokerRuntimeInfo:
		body := fmt.Appendf(nil, `{"table":{"brokerVersionDesc":"V5_5_0","commitLogMaxOffset":"%d","peregrineCpuNanos":"%d",`+
			`"brokerActive":"%t"}}`, 300*f.Messages.Load(), 1e9+FakeCPUNs*f.Messages.Load(), !f.IsSlave)
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, body)
	case wire.RequestGetBrokerConfig:
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil,
			[]byte("flushDiskType=ASYNC_FLUSH\nbrokerName=fake\nother=1\n"))
	}
	return f.handleTopicRequest(dst, cmd)
}

func (f *Broker) handleTopicRequest(dst []byte, cmd *wire.Command) []byte {
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestGetTopicConfig:
		topic, _ := cmd.GetExt("topic")
		queues := f.TopicKnown
		f.Locked(func() {
			for _, h := range f.Created {
				if h.Topic == string(topic) {
					queues = int(h.WriteQueueNums)
				}
			}
		})
		if f.HidesTopic {
			return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseNoPermission, "no", nil, nil)
		}
		if queues == 0 {
			return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseTopicNotExist, "no such topic", nil, nil)
		}
		body := fmt.Appendf(nil, `{"perm":6,"readQueueNums":%d,"topicName":"x","writeQueueNums":%d,"mappingDetail":%s}`,
			queues, queues, cmp.Or(f.Mapping, "null"))
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, body)
	case wire.RequestUpdateAndCreateTopic:
		var h wire.CreateTopicRequestHeader
		if err := wire.DecodeHeader(cmd, &h); err != nil {
			f.problem("%v", err)
		}
		f.Mu.Lock()
		f.Created = append(f.Created, h)
		f.Mu.Unlock()
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, nil)
	case wire.RequestDeleteTopicInBroker:
		topic, _ := cmd.GetExt("topic")
		f.Mu.Lock()
		f.Deleted = append(f.Deleted, string(topic))
		f.Mu.Unlock()
		if f.KeepsTopic {
			return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSystemError, "no", nil, nil)
		}
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, nil)
	}
	return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseRequestCodeNotSupported, "not here", nil, nil)
}

func (f *Broker) send(dst []byte, cmd *wire.Command) []byte {
	now := f.outstanding.Add(1)
	defer f.outstanding.Add(-1)
	for {
		most := f.mostAtOnce.Load()
		if now <= most || f.mostAtOnce.CompareAndSwap(most, now) {
			break
		}
	}
	n := f.Sends.Add(1)
	if f.Before != nil {
		f.Before(n)
	}
	var h wire.SendMessageHeader
	if err := h.DecodeV2(cmd); err != nil {
		f.problem("%v", err)
	}
	if f.Respond != nil {
		if code, remark := f.Respond(n); code != wire.ResponseSuccess {
			return wire.AppendSendResponse(dst, cmd.Encoding, cmd.Opaque, code, remark, nil)
		}
	}
	first := f.store(&h, cmd.Body)
	return wire.AppendSendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", &wire.SendMessageResponse{
		PhyOffsets: []message.PhyOffset{7}, QueueID: h.QueueID, QueueOffset: int64(first),
	})
}

func (f *Broker) store(h *wire.SendMessageHeader, body []byte) (first int) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	first = len(f.Queues[h.QueueID])
	keep := func(body, properties []byte) {
		uniq, _ := message.GetProperty(properties, message.PropertyUniqKey)
		f.Uniq[string(uniq)]++
		f.Queues[h.QueueID] = append(f.Queues[h.QueueID], bytes.Clone(body))
		f.Messages.Add(1)
		if wait, _ := message.GetProperty(properties, message.PropertyWait); !bytes.Equal(wait, []byte("true")) && len(f.problems) < 5 {
			f.problems = append(f.problems, fmt.Sprintf("message without WAIT: %q", properties))
		}
	}
	if !h.Batch {
		keep(body, h.Properties)
	} else {
		it := message.Batch(body)
		var e message.BatchElement
		for it.Next(&e) {
			keep(e.Body, e.Properties)
		}
		if it.Err() != nil {
			f.problems = append(f.problems, it.Err().Error())
		}
	}
	f.arrived.Broadcast()
	return first
}

// pull holds the request until there is a message, as a broker does.
func (f *Broker) pull(dst []byte, cmd *wire.Command) []byte {
	var h wire.PullMessageHeader
	if err := h.Decode(cmd); err != nil {
		f.problem("%v", err)
	}
	f.Mu.Lock()
	defer f.Mu.Unlock()
	if f.TopicKnown == 0 && len(f.Created)+len(f.Queues) == 0 {
		return wire.AppendPullResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseTopicNotExist, "no such topic", nil, 0)
	}
	if h.SysFlag&wire.PullSysFlagCommitOffset == 0 || h.CommitOffset != h.QueueOffset {
		f.problems = append(f.problems, fmt.Sprintf("a pull of offset %d has committed %d", h.QueueOffset, h.CommitOffset))
	}
	for len(f.Queues[h.QueueID]) <= int(h.QueueOffset) && !f.closed {
		f.arrived.Wait()
	}
	from, to := int(h.QueueOffset), min(len(f.Queues[h.QueueID]), int(h.QueueOffset)+int(h.MaxMsgNums))
	stored := f.records("T", h.QueueID, f.selected(h.QueueID, from, to))
	dst = wire.AppendPullResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess,
		"FOUND", &wire.PullMessageResponse{NextBeginOffset: int64(to), MaxOffset: int64(to)}, len(stored))
	return append(dst, stored...)
}

// selected returns the offsets that are delivered for a range of a queue. f.mu must be held.
func (f *Broker) selected(queue int32, from, to int) (offsets []int) {
	for i := from; i < to; i++ {
		offsets = append(offsets, i)
	}
	if f.Deliver != nil {
		return f.Deliver(queue, offsets)
	}
	return offsets
}

// records returns the body of a response with these messages. f.mu must be held.
func (f *Broker) records(topic string, queue int32, offsets []int) (stored []byte) {
	for _, i := range offsets {
		record := message.Record{Topic: []byte(topic), Body: f.Queues[queue][i], QueueID: message.QueueID(queue),
			QueueOffset: message.QueueOffset(i)}
		at := len(stored)
		stored = append(stored, make([]byte, record.Size())...)
		record.EncodeTo(stored[at:])
	}
	if f.Corrupt != nil {
		f.Corrupt(stored)
	}
	return stored
}

func (f *Broker) stallsReply(dst []byte, cmd *wire.Command) []byte {
	if f.Stalls == nil {
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseRequestCodeNotSupported, "", nil, nil)
	}
	return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, wire.EncodeBody(f.Stalls()))
}

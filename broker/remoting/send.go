package remoting

import (
	"strconv"

	"peregrine/broker/acl"
	"peregrine/broker/produce"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

var errAckQueueFull = wire.Busy(wire.CausePendingAcks,
	"[OVERLOAD]too many sends wait for the disk or a slave, start flow control for a while (limit pendingAcksMax)")

// sender holds what is needed to respond to a send.
type sender struct {
	conn   *netio.Conn // nil on a control worker
	opaque int32
	enc    wire.Encoding
	oneway bool
}

// sendCodec is one goroutine's scratch space for decoding sends and encoding their responses.
type sendCodec struct {
	request  produce.Request
	access   *acl.Call              // of the request; nil without access control
	header   wire.SendMessageHeader // used if the frame decoder has not decoded the header already
	response wire.SendMessageResponse
}

// decode fills c.request, which aliases cmd.
//
// hot: 0 allocs on success.
func (c *sendCodec) decode(cmd *wire.Command, bornHost *message.Host) *wire.Error {
	r := &c.request
	r.Body = cmd.Body
	r.BornHost = bornHost
	r.Version = cmd.Version
	r.Access = c.access
	// A JSON header is unescaped into scratch space that the next frame overwrites.
	r.PropertiesBorrowed = cmd.Encoding != wire.EncodingBinary
	r.Header = cmd.Send()
	if r.Header != nil {
		return nil
	}
	r.Header = &c.header
	var err error
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestSendMessage, wire.RequestSendReplyMessage:
		err = c.header.DecodeV1(cmd)
	default:
		err = c.header.DecodeV2(cmd)
	}
	if err != nil {
		return wire.NewError(wire.ResponseSystemError, err.Error())
	}
	return nil
}

// send adds a send to the loop's batch, or passes it to a control worker if its topic is missing.
//
// hot: 0 allocs.
func (s *Server) send(ls *loopState, c *netio.Conn, cmd *wire.Command, frame []byte) {
	if ls.batch.Records() >= batchRecordsMax {
		s.commitSends(ls)
	}
	err := errAckQueueFull
	if !ls.acks.full(len(ls.senders)) {
		err = ls.codec.decode(cmd, &c.State.(*connState).host)
	}
	if err == nil {
		err = ls.batch.Add(&ls.codec.request)
	} else {
		ls.count[countSendsRejected]++
	}
	switch err {
	case nil:
		ls.senders = append(ls.senders, sender{conn: c, opaque: cmd.Opaque, enc: cmd.Encoding, oneway: cmd.IsOneway()})
	case produce.ErrTopicMissing:
		s.control.submit(ls, c, cmd, frame)
	default:
		if cmd.IsOneway() {
			s.throttled(err.Cause, err.Remark)
		} else {
			c.Out = s.appendSendError(c.Out, cmd.Encoding, cmd.Opaque, err)
		}
	}
}

// commitSends appends the loop's batch. Each response is written now or queued for the gate.
//
// hot: 0 allocs, one acquisition of the append lock.
func (s *Server) commitSends(ls *loopState) {
	appended, took := ls.batch.Commit()
	ls.appendTime.Took(took, 1)
	ls.appended += len(ls.senders)
	immediate := s.gate.Immediate()
	queued := false
	answered := 0
	for i := range ls.senders {
		switch to, r := &ls.senders[i], ls.batch.Result(i); {
		case to.oneway:
		case r.Err != nil:
			to.conn.Out = s.appendSendError(to.conn.Out, to.enc, to.opaque, r.Err)
		case immediate || !r.Wait:
			to.conn.Out = s.appendSendResponse(to.conn.Out, &ls.codec, to, r, wire.ResponseSuccess)
			answered++
		default:
			ls.queueAck(s, to, r, appended)
			queued = true
		}
	}
	if answered > 0 {
		ls.sendTime.Took(took, answered)
	}
	ls.batch.Reset()
	clear(ls.senders)
	ls.senders = ls.senders[:0]
	if queued {
		// The gate may have advanced or failed before the responses were queued, in which case
		// postAcked skipped this loop. Both sides publish first and read second, so one sees the
		// other.
		ls.releaseAcks(s)
	}
}

// blockingSend serves a send on a control worker and returns the response frame.
func (s *Server) blockingSend(w *controlWorker, cmd *wire.Command, from *sender, host *message.Host) []byte {
	if err := w.codec.decode(cmd, host); err != nil {
		return s.appendSendError(nil, from.enc, from.opaque, err)
	}
	defer w.batch.Reset()
	r, status, err := w.batch.Send(&w.codec.request)
	if err != nil {
		return s.appendSendError(nil, from.enc, from.opaque, err)
	}
	return s.appendSendResponse(nil, &w.codec, from, r, status)
}

// appendSendResponse encodes the response to a stored send.
//
// hot: 0 allocs.
func (s *Server) appendSendResponse(dst []byte, c *sendCodec, to *sender, r *produce.Result, code wire.ResponseCode) []byte {
	h := &c.response
	h.PhyOffsets = h.PhyOffsets[:0]
	for i := range r.Records {
		h.PhyOffsets = append(h.PhyOffsets, r.Records[i].PhyOffset)
	}
	h.StoreHost = s.storeHost
	h.Region = s.region()
	h.TraceOn = s.traceOn()
	h.QueueID = int32(r.QueueID)
	h.QueueOffset = int64(r.Records[0].QueueOffset)
	h.TransactionID = r.UniqKey
	h.RecallHandle = r.RecallHandle
	h.BatchUniqID = nil
	if r.Records[0].Count > 0 {
		h.BatchUniqID = r.UniqKey
	}
	return wire.AppendSendResponse(dst, to.enc, to.opaque, code, "", h)
}

// sendErrorHeader holds the fields that Apache RocketMQ returns even for a rejected send.
type sendErrorHeader struct {
	Region  string `wire:"MSG_REGION"`
	TraceOn string `wire:"TRACE_ON"`
}

// appendSendError encodes a rejection, and counts it if it is flow control.
func (s *Server) appendSendError(dst []byte, enc wire.Encoding, opaque int32, err *wire.Error) []byte {
	s.throttled(err.Cause, err.Remark)
	return wire.AppendResponse(dst, enc, opaque, err.Code, err.Remark, sendErrorHeader{s.region(), s.traceOn()}, nil)
}

func (s *Server) region() string  { return s.config.Get().RegionId }
func (s *Server) traceOn() string { return strconv.FormatBool(s.config.Get().TraceOn) }

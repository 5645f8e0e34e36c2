package wire

import (
	"encoding/binary"

	"peregrine/internal/message"
)

// SendMessageResponse holds the ext fields of a send response (SendMessageResponseHeader).
type SendMessageResponse struct {
	// MsgID is a preformatted message id. If it is empty, StoreHost and PhyOffsets are encoded as
	// comma-separated offset message ids.
	MsgID      []byte
	StoreHost  message.Host
	PhyOffsets []message.PhyOffset // borrowed; one per stored message

	QueueID       int32 // the queue that received the message
	QueueOffset   int64 // of the first message
	TransactionID []byte
	RecallHandle  []byte // left out when empty
	BatchUniqID   []byte // for a batch record; left out when empty
	Region        string // MSG_REGION, left out when empty
	TraceOn       string // TRACE_ON: "true" or "false", left out when empty
}

// AppendSendResponse appends a send response frame to dst. r is borrowed. It may be nil only for
// errors, because clients read the ext fields unconditionally for codes 0, 10, 11 and 12.
//
// hot: 0 allocs when dst has capacity.
func AppendSendResponse(dst []byte, enc Encoding, opaque int32, code ResponseCode, remark string, r *SendMessageResponse) []byte {
	if r != nil && code == ResponseSuccess && remark == "" && len(r.RecallHandle)+len(r.BatchUniqID) == 0 {
		if enc == EncodingBinary {
			return r.appendSentBinary(dst, opaque)
		}
		return r.appendSentJSON(dst, opaque)
	}
	w := beginFrame(dst, enc, int32(code), opaque, flagResponse, Version, LanguageJava, remark)
	if r != nil {
		w.sendResponse(r)
	}
	return w.finish(0)
}

func (w *frameWriter) sendResponse(r *SendMessageResponse) {
	w.beginExt()
	w.num("queueId", int64(r.QueueID))
	if len(r.TransactionID) > 0 {
		w.text("transactionId", r.TransactionID)
	}
	at := w.key("msgId")
	w.dst = r.appendMsgID(w.dst)
	w.endValue(at)
	if r.TraceOn != "" {
		w.str("TRACE_ON", r.TraceOn)
	}
	if r.Region != "" {
		w.str("MSG_REGION", r.Region)
	}
	w.num("queueOffset", r.QueueOffset)
	if len(r.RecallHandle) > 0 {
		w.text("recallHandle", r.RecallHandle)
	}
	if len(r.BatchUniqID) > 0 {
		w.text("batchUniqId", r.BatchUniqID)
	}
	w.endExt()
}

func (r *SendMessageResponse) appendMsgID(dst []byte) []byte {
	if len(r.MsgID) > 0 {
		return append(dst, r.MsgID...)
	}
	for i, phy := range r.PhyOffsets {
		if i > 0 {
			dst = append(dst, ',')
		}
		dst = r.StoreHost.AppendMsgID(dst, phy)
	}
	return dst
}

// appendSentBinary encodes a successful response exactly as frameWriter would, but from constant
// strings whose copies the compiler inlines.
//
// hot: 0 allocs when dst has capacity.
func (r *SendMessageResponse) appendSentBinary(dst []byte, opaque int32) []byte {
	const length = "\x00\x00\x00\x00" // placeholder for putLength
	begin, be := len(dst), binary.BigEndian
	dst = append(dst, length+length+"\x00\x00\x00\x02\x01"...) // code, language, version
	dst = be.AppendUint32(dst, uint32(opaque))
	dst = append(dst, "\x00\x00\x00\x01\x00\x00\x00\x00"+length...) // flag, no remark
	ext := len(dst)
	dst = append(dst, "\x00\x07queueId"+length...)
	dst = putLength(appendDecimal(dst, int64(r.QueueID)), len(dst))
	if len(r.TransactionID) > 0 {
		dst = be.AppendUint32(append(dst, "\x00\x0dtransactionId"...), uint32(len(r.TransactionID)))
		dst = append(dst, r.TransactionID...)
	}
	dst = append(dst, "\x00\x05msgId"+length...)
	dst = putLength(r.appendMsgID(dst), len(dst))
	if r.TraceOn != "" {
		dst = be.AppendUint32(append(dst, "\x00\x08TRACE_ON"...), uint32(len(r.TraceOn)))
		dst = append(dst, r.TraceOn...)
	}
	if r.Region != "" {
		dst = be.AppendUint32(append(dst, "\x00\x0aMSG_REGION"...), uint32(len(r.Region)))
		dst = append(dst, r.Region...)
	}
	dst = be.AppendUint32(append(dst, "\x00\x0bqueueOffset"...), 0)
	dst = putLength(appendDecimal(dst, r.QueueOffset), len(dst))
	return endSent(putLength(dst, ext), begin, EncodingBinary)
}

// appendSentJSON is the JSON counterpart of appendSentBinary.
//
// hot: 0 allocs when dst has capacity.
func (r *SendMessageResponse) appendSentJSON(dst []byte, opaque int32) []byte {
	begin := len(dst)
	dst = append(dst, "\x00\x00\x00\x00\x00\x00\x00\x00"+javaCode+"0"+javaExt+`{"queueId":"`...)
	dst = appendDecimal(dst, int64(r.QueueID))
	if len(r.TransactionID) > 0 {
		dst = appendEscaped(append(dst, `","transactionId":"`...), r.TransactionID)
	}
	dst = r.appendMsgID(append(dst, `","msgId":"`...))
	if r.TraceOn != "" {
		dst = append(append(dst, `","TRACE_ON":"`...), r.TraceOn...)
	}
	if r.Region != "" {
		dst = appendEscaped(append(dst, `","MSG_REGION":"`...), r.Region)
	}
	dst = appendDecimal(append(dst, `","queueOffset":"`...), r.QueueOffset)
	dst = appendDecimal(append(dst, `"}`+javaFlag+"1"+javaLanguage+"JAVA"+javaOpaque...), int64(opaque))
	return endSent(append(dst, javaVersion+"513}"...), begin, EncodingJSON)
}

// putLength writes the length of dst[at:] into the four bytes before it.
func putLength(dst []byte, at int) []byte {
	binary.BigEndian.PutUint32(dst[at-4:at], uint32(len(dst)-at))
	return dst
}

// endSent fills in the lengths of the frame at dst[begin:], which has no body.
func endSent(dst []byte, begin int, enc Encoding) []byte {
	putLength(dst, begin+8)[begin+4] = byte(enc)
	return putLength(dst, begin+4)
}

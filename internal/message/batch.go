package message

import "encoding/binary"

// BatchElement is one message inside the body of a batch send. Body and Properties alias the batch
// body.
type BatchElement struct {
	Flag       int32
	Body       []byte
	Properties []byte // stored exactly as sent
}

// BatchIter walks the elements of a batch body (MessageDecoder.decodeMessages,
// MessageExtEncoder.encode of a batch):
//
//	size  type    content
//	4     int32   size of the element, this field included; ignored
//	4     int32   magic, 0 on the wire, ignored
//	4     int32   body CRC, 0 on the wire, ignored
//	4     int32   the client's flag
//	4+n   bytes   body
//	2+p   bytes   properties text, int16 length
//
// The size follows from the two lengths, and Apache RocketMQ never relies on it. So some clients
// get it wrong; the client for Erlang leaves out the four bytes of the field itself.
type BatchIter struct {
	rest []byte
	err  error
}

// Batch returns an iterator over body. The iterator and its elements alias body.
func Batch(body []byte) BatchIter { return BatchIter{rest: body} }

// Next decodes the next element into e. It returns false at the end or at a malformed element;
// check Err.
//
// hot: 0 allocs.
func (it *BatchIter) Next(e *BatchElement) bool {
	b := it.rest
	if len(b) == 0 || it.err != nil {
		return false
	}
	be := binary.BigEndian
	if len(b) < batchElementBytesMin {
		it.err = ErrBatchTornTail
		return false
	}
	bodyLen := int(int32(be.Uint32(b[16:])))
	if bodyLen < 0 || bodyLen > len(b)-batchElementBytesMin {
		it.err = ErrBatchBodyLength
		return false
	}
	at := 20 + bodyLen
	propertiesLen := int(int16(be.Uint16(b[at:])))
	size := at + 2 + propertiesLen
	if propertiesLen < 0 || size > len(b) {
		it.err = ErrBatchPropertiesLength
		return false
	}
	e.Flag = int32(be.Uint32(b[12:]))
	e.Body = b[20:at:at]
	e.Properties = b[at+2 : size : size]
	it.rest = b[size:]
	return true
}

// Err returns the error that ended the iteration, if any. It matches ErrCorrupt.
func (it *BatchIter) Err() error { return it.err }

// AppendBatchElement appends one element to dst (MessageDecoder.encodeMessage). The caller must
// ensure that properties is at most PropertiesBytesMax long.
func AppendBatchElement(dst []byte, flag int32, body, properties []byte) []byte {
	be := binary.BigEndian
	dst = be.AppendUint32(dst, uint32(batchElementBytesMin+len(body)+len(properties)))
	dst = be.AppendUint64(dst, 0) // magic and body CRC
	dst = be.AppendUint32(dst, uint32(flag))
	dst = be.AppendUint32(dst, uint32(len(body)))
	dst = append(dst, body...)
	dst = be.AppendUint16(dst, uint16(len(properties)))
	return append(dst, properties...)
}

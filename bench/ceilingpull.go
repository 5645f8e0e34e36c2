package bench

import (
	"peregrine/internal/message"
	"peregrine/wire"
)

// ceilingQueueEnd is the maximum offset of every queue. All queues hold the same messages.
const ceilingQueueEnd = 1 << 15

// ceilingRecords returns a queue's worth of default messages as stored records, and the size of
// each.
func ceilingRecords(host message.Host) (records []byte, size int) {
	o := DefaultOptions()
	r := message.Record{Topic: []byte(o.Topic), Body: filler(o.Size), Properties: frameSpec{tags: o.Tags}.properties(),
		BornHost: host, StoreHost: host}
	stamp{}.put(r.Body)
	r.BodyCRC = message.BodyCRC(r.Body)
	size = r.Size()
	records = make([]byte, ceilingQueueEnd*size)
	for i := range ceilingQueueEnd {
		r.QueueOffset = message.QueueOffset(i)
		r.EncodeTo(records[i*size:])
	}
	return records, size
}

// pull appends the response to a pull.
//
// hot: 0 allocs
func (s *ceiling) pull(state *ceilingConn, cmd *wire.Command) bool {
	h := &state.pull
	if h.Decode(cmd) != nil || h.MaxMsgNums < 1 || h.QueueOffset < 0 || h.QueueOffset >= ceilingQueueEnd {
		return false
	}
	next := min(h.QueueOffset+int64(h.MaxMsgNums), ceilingQueueEnd)
	body := s.records[int(h.QueueOffset)*s.recordBytes : int(next)*s.recordBytes]
	state.found = wire.PullMessageResponse{NextBeginOffset: next, MaxOffset: ceilingQueueEnd}
	state.out = wire.AppendPullResponse(state.out, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "FOUND", &state.found, len(body))
	state.out = append(state.out, body...)
	return true
}

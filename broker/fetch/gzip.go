package fetch

import (
	"peregrine/internal/message"
	"peregrine/store"
)

// convertGzip returns the record of m with its body in zlib. Apache RocketMQ marks the gzip bodies
// of gRPC producers as zlib. A Java consumer drops the response from such a record on, and then
// commits past all that it has dropped.
func (res *Result) convertGzip(m *store.Viewed) []byte {
	v := &m.View
	body, size, err := message.ToZlib(v.Body, gzipContentMax)
	// Leave the record as it is if it cannot be converted, or if it would grow, since the caller
	// has reserved only the stored size.
	if err != nil || len(body) > len(v.Body) {
		// End the response after this record. A Java consumer drops everything from the gzip record
		// on, and would lose any later message with it.
		res.work = filterWorkMax
		return m.Record
	}
	res.work += size

	record := v.StoredRecord()
	record.Body = body
	record.BodyCRC = message.BodyCRC(body)
	return record.Encode()
}

package bench

import (
	"encoding/binary"
	"hash/crc32"
)

// stampBytes is the size of the stamp at the start of each body. Shorter bodies cannot be verified.
//
//	size  field
//	4     CRC-32C of the rest of the body
//	4     stampMagic
//	4     run id
//	4     stream; see run.streamOf
//	8     sequence number within the stream and queue, from 0
//	8     intended send time, in ns on the run's clock
const stampBytes = 32

const stampMagic = 0x50674231

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// stamp identifies a generated message.
type stamp struct {
	run        uint32
	stream     uint32
	sequence   uint64
	intendedNs int64
}

// put writes the stamp at the start of body, which must hold stampBytes.
//
// hot: 0 allocs
func (s stamp) put(body []byte) {
	be := binary.BigEndian
	be.PutUint32(body[4:], stampMagic)
	be.PutUint32(body[8:], s.run)
	be.PutUint32(body[12:], s.stream)
	be.PutUint64(body[16:], s.sequence)
	be.PutUint64(body[24:], uint64(s.intendedNs))
	be.PutUint32(body, crc32.Checksum(body[4:], castagnoli))
}

// stampOf parses the stamp of body. stamped reports whether there is one, and good whether its
// checksum matches.
//
// hot: 0 allocs
func stampOf(body []byte) (s stamp, stamped, good bool) {
	be := binary.BigEndian
	if len(body) < stampBytes || be.Uint32(body[4:]) != stampMagic {
		return stamp{}, false, false
	}
	s = stamp{run: be.Uint32(body[8:]), stream: be.Uint32(body[12:]), sequence: be.Uint64(body[16:]),
		intendedNs: int64(be.Uint64(body[24:]))}
	return s, true, be.Uint32(body) == crc32.Checksum(body[4:], castagnoli)
}

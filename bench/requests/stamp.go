package requests

import (
	"encoding/binary"
	"hash/crc32"
)

// StampBytes is the size of the stamp at the start of each body. Shorter bodies cannot be verified.
//
//	size  field
//	4     CRC-32C of the rest of the body
//	4     stampMagic
//	4     run id
//	4     stream; see run.streamOf
//	8     sequence number within the stream and queue, from 0
//	8     intended send time, in ns on the run's clock
const StampBytes = 32

const stampMagic = 0x50674231

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Stamp identifies a generated message.
type Stamp struct {
	Run        uint32
	Stream     uint32
	Sequence   uint64
	IntendedNs int64
}

// Put writes the stamp at the start of body, which must hold stampBytes.
//
// hot: 0 allocs
func (s Stamp) Put(body []byte) {
	be := binary.BigEndian
	be.PutUint32(body[4:], stampMagic)
	be.PutUint32(body[8:], s.Run)
	be.PutUint32(body[12:], s.Stream)
	be.PutUint64(body[16:], s.Sequence)
	be.PutUint64(body[24:], uint64(s.IntendedNs))
	be.PutUint32(body, crc32.Checksum(body[4:], castagnoli))
}

// StampOf parses the stamp of body. stamped reports whether there is one, and good whether its
// checksum matches.
//
// hot: 0 allocs
func StampOf(body []byte) (s Stamp, stamped, good bool) {
	be := binary.BigEndian
	if len(body) < StampBytes || be.Uint32(body[4:]) != stampMagic {
		return Stamp{}, false, false
	}
	s = Stamp{Run: be.Uint32(body[8:]), Stream: be.Uint32(body[12:]), Sequence: be.Uint64(body[16:]),
		IntendedNs: int64(be.Uint64(body[24:]))}
	return s, true, be.Uint32(body) == crc32.Checksum(body[4:], castagnoli)
}

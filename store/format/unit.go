package format

import (
	"encoding/binary"

	"peregrine/internal/message"
)

const (
	// unitBytes is one ConsumeQueue entry: i64 position, i32 size, i64 tags code.
	UnitBytes = 20
	// preBlankSize is the size field of a unit that only keeps a queue offset occupied; readers step over it.
	PreBlankSize = 1<<31 - 1
)

// Unit is one ConsumeQueue entry: where a record lies, its whole size in bytes, and its tags code (in a file it may be an address
// in consumequeue_ext instead).
type Unit struct {
	Phy  message.PhyOffset
	Size int32
	Tags message.TagsCode
}

// valid tells whether the unit was written: free space is zero, and so has size 0.
func (u Unit) Valid() bool { return u.Phy >= 0 && u.Size > 0 }

// IsPreBlank tells that the unit only keeps its queue offset occupied: there is no record, readers step over it.
func (u Unit) IsPreBlank() bool { return u.Size == PreBlankSize }

// Hidden tells that there is nothing to show at the unit's offset: a pre-blank unit, or that of a filler in the place of a damaged
// record (message.Filler).
func (u Unit) Hidden() bool { return u.Size == PreBlankSize || u.Tags == message.TagsCodeFiller }

func EncodeUnit(dst []byte, u Unit) {
	binary.BigEndian.PutUint64(dst, uint64(u.Phy))
	binary.BigEndian.PutUint32(dst[8:], uint32(u.Size))
	binary.BigEndian.PutUint64(dst[12:], uint64(u.Tags))
}

func DecodeUnit(b []byte) Unit {
	return Unit{
		Phy:  message.PhyOffset(binary.BigEndian.Uint64(b)),
		Size: int32(binary.BigEndian.Uint32(b[8:])),
		Tags: message.TagsCode(binary.BigEndian.Uint64(b[12:])),
	}
}

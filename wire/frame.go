package wire

import "encoding/binary"

// FrameLength validates a frame's length field and returns the number of bytes that follow it, or
// ErrFrameLength.
//
// hot: 0 allocs.
func FrameLength(prefix int32) (n int, err error) {
	if prefix < FrameLengthMin || prefix > FrameLengthMax {
		return 0, ErrFrameLength
	}
	return int(prefix), nil
}

// SplitFrame returns the first frame in buf without its length field, and its size including that
// field. The frame aliases buf. If it is incomplete, frame is nil and size is the number of bytes
// needed: 4 until the length is known.
//
// hot: 0 allocs.
func SplitFrame(buf []byte) (frame []byte, size int, err error) {
	if len(buf) < 4 {
		return nil, 4, nil
	}
	n, err := FrameLength(int32(binary.BigEndian.Uint32(buf)))
	if err != nil {
		return nil, 0, err
	}
	if len(buf) < 4+n {
		return nil, 4 + n, nil
	}
	return buf[4 : 4+n : 4+n], 4 + n, nil
}

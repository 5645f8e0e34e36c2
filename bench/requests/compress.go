package requests

import (
	"bytes"
	"compress/flate"
	"compress/zlib"
	"encoding/binary"
	"hash/adler32"
	"io"
	"math/rand/v2"

	"peregrine/bench/workload"
	"peregrine/internal/message"
)

// A compressed body is a zlib stream, as in the Java client. Compressing every message would make
// the generator the bottleneck, so the stream is built once with the stamp in an uncompressed
// block. Only the stamp and checksum are patched per message.
const (
	CompressBytesMin  = 4096 // DefaultMQProducer.compressMsgBodyOverHowmuch
	compressLevel     = 5    // as in the Java client
	sysFlagZlib       = message.SysFlagCompressed | message.SysFlagCompressionZLIB
	zlibStampAt       = 2 + 5 // after the zlib and stored-block headers
	zlibChecksumBytes = 4
)

// compressible returns n bytes that compress to about n*share.
func compressible(n int, share float64) []byte {
	b := Filler(n)
	noise := rand.New(rand.NewPCG(1, 2))
	for i := range int(float64(n) * share) {
		b[i] = byte(noise.Uint32())
	}
	return b
}

// compressed returns plain as a zlib stream whose first stampBytes are uncompressed.
func compressed(plain []byte) []byte {
	var b bytes.Buffer
	b.Write([]byte{0x78, 0x5E}) // deflate with a window of 32 KiB, level 5
	b.Write(binary.LittleEndian.AppendUint16([]byte{0}, StampBytes))
	b.Write(binary.LittleEndian.AppendUint16(nil, ^uint16(StampBytes)))
	b.Write(plain[:StampBytes])
	w, _ := flate.NewWriter(&b, compressLevel) // the level is valid, and buffer writes cannot fail
	_, _ = w.Write(plain[StampBytes:])
	_ = w.Close()
	return binary.BigEndian.AppendUint32(b.Bytes(), adler32.Checksum(plain))
}

// restamp copies the stamp of plain into stream and updates the checksum.
//
// hot: 0 allocs
func restamp(stream, plain []byte) {
	copy(stream[zlibStampAt:], plain[:StampBytes])
	binary.BigEndian.PutUint32(stream[len(stream)-zlibChecksumBytes:], adler32.Checksum(plain))
}

// Inflater decompresses bodies, reusing its buffers. The zero value is ready to use.
type Inflater struct {
	stream io.ReadCloser
	in     bytes.Reader
	plain  bytes.Buffer
}

// Body decompresses stream. The result is valid until the next call.
func (f *Inflater) Body(stream []byte) ([]byte, error) {
	f.in.Reset(stream)
	var err error
	if f.stream == nil {
		f.stream, err = zlib.NewReader(&f.in)
	} else {
		err = f.stream.(zlib.Resetter).Reset(&f.in, nil)
	}
	if err != nil {
		return nil, err
	}
	f.plain.Reset()
	_, err = f.plain.ReadFrom(io.LimitReader(f.stream, workload.BodyBytesMax+1))
	return f.plain.Bytes(), err
}

package message

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/adler32"
	"hash/crc32"
	"io"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zlib"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
)

// ErrInflatesTooMuch means that a body decompresses to more than the caller allows.
var ErrInflatesTooMuch = errors.New("the body decompresses to more than the limit")

// IsGzip reports whether a compressed body is a gzip stream. No codec of a sysFlag starts like one.
// Apache RocketMQ stores such bodies for gRPC producers, and marks them as zlib.
func IsGzip(body []byte) bool { return bytes.HasPrefix(body, []byte{0x1f, 0x8b}) }

// IsZlib reports whether a compressed body is a zlib stream, according to its sysFlag and its first
// bytes.
func IsZlib(body []byte, sysFlag int32) bool {
	codec := sysFlag & SysFlagCompressionMask
	return codec != SysFlagCompressionLZ4 && codec != SysFlagCompressionZSTD && !IsGzip(body)
}

// Decompress inflates a body with the codec that sysFlag names (CompressionType). It fails if the
// result would exceed bytesMax.
func Decompress(body []byte, sysFlag int32, bytesMax int) ([]byte, error) {
	content, _, err := DecompressIfFits(nil, body, sysFlag, bytesMax, bytesMax)
	return content, err
}

// DecompressIfFits is Decompress for a caller that has room for only roomBytes of content. It
// checks the whole body and returns the size of the content, but content that does not fit is
// incomplete. The content is written to buffer, which may be nil, if that has the capacity.
func DecompressIfFits(buffer, body []byte, sysFlag int32, roomBytes, bytesMax int) (content []byte, size int, err error) {
	w := cappedWriter{bytes.NewBuffer(buffer[:0]), roomBytes}
	size, _, err = inflateTo(w, body, sysFlag, bytesMax)
	return w.kept.Bytes(), size, err
}

// cappedWriter keeps the first bytesMax bytes, and discards the rest.
type cappedWriter struct {
	kept     *bytes.Buffer
	bytesMax int
}

func (w cappedWriter) Write(p []byte) (int, error) {
	w.kept.Write(p[:min(len(p), w.bytesMax-w.kept.Len())])
	return len(p), nil
}

// inflateTo writes the content of a compressed body to w, and returns the size of the content. For
// zlib, end is the offset in body at which the stream ends.
func inflateTo(w io.Writer, body []byte, sysFlag int32, bytesMax int) (size, end int, err error) {
	var r io.Reader
	source := bytes.NewReader(body)
	switch codec := sysFlag & SysFlagCompressionMask; {
	case codec == SysFlagCompressionLZ4:
		r = lz4.NewReader(source)
	case codec == SysFlagCompressionZSTD:
		decoder, err := zstd.NewReader(source, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(uint64(bytesMax)))
		if err != nil {
			return 0, 0, err
		}
		defer decoder.Close()
		r = decoder
	case IsGzip(body):
		r, err = gzip.NewReader(source)
	default:
		r, err = zlib.NewReader(source)
	}
	if err == nil {
		size, err = copyAtMost(w, r, bytesMax)
	}
	return size, len(body) - source.Len(), err
}

// ToGzip checks a body that is compressed with the codec of sysFlag, and returns it as gzip, with
// the size of its content. It fails like ToZlib. A zlib body grows by only 12 bytes, but an LZ4 or
// zstd body is compressed again, and can become as large as its content.
func ToGzip(body []byte, sysFlag int32, bytesMax int) (_ []byte, size int, err error) {
	if !IsZlib(body, sysFlag) {
		return recompress(gzip.NewWriter, body, sysFlag, bytesMax)
	}

	// Both formats wrap a deflate stream, so only header and checksum change.
	sum := crc32.NewIEEE()
	size, end, err := inflateTo(sum, body, sysFlag, bytesMax)
	if err != nil {
		return nil, 0, err
	}
	const gzipHeader = "\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff" // deflate, without a name or a time
	const zlibHeaderBytes, zlibTrailerBytes = 2, 4
	const dictionaryFlag = 0x20
	if body[1]&dictionaryFlag != 0 {
		return nil, 0, zlib.ErrDictionary // the reader accepts an empty dictionary, which lengthens the header
	}
	converted := append([]byte(gzipHeader), body[zlibHeaderBytes:end-zlibTrailerBytes]...)
	converted = binary.LittleEndian.AppendUint32(converted, sum.Sum32())
	return binary.LittleEndian.AppendUint32(converted, uint32(size)), size, nil
}

// ToZlib checks a gzip or zlib body and returns it as zlib, the only codec that every Remoting
// client knows, with the size of its content. The result may alias body. It fails if the stream is
// invalid, and with ErrInflatesTooMuch after bytesMax bytes of content, which it does not keep.
func ToZlib(body []byte, bytesMax int) (_ []byte, size int, err error) {
	if !IsGzip(body) {
		size, _, err = inflateTo(io.Discard, body, SysFlagCompressed, bytesMax)
		return body, size, err
	}

	// Both formats wrap a deflate stream, so only header and checksum change. The reader takes no
	// more from source than it needs, which shows where that stream is.
	source := bytes.NewReader(body)
	r, err := gzip.NewReader(source)
	if err != nil {
		return nil, 0, err
	}
	r.Multistream(false)
	start := len(body) - source.Len()
	sum := adler32.New()
	if size, err = copyAtMost(sum, r, bytesMax); err != nil {
		return nil, 0, err
	}
	if source.Len() > 0 {
		// The streams of several gzip members cannot just be joined.
		return RecompressAsZlib(body, SysFlagCompressed, bytesMax)
	}
	const gzipTrailerBytes = 8
	converted := append(make([]byte, 0, len(body)), 0x78, 0x9c) // deflate with a window of 32 KiB
	converted = append(converted, body[start:len(body)-gzipTrailerBytes]...)
	return binary.BigEndian.AppendUint32(converted, sum.Sum32()), size, nil
}

// RecompressAsZlib is ToZlib for a body with the codec of sysFlag, which it compresses again.
func RecompressAsZlib(body []byte, sysFlag int32, bytesMax int) (_ []byte, size int, err error) {
	return recompress(zlib.NewWriter, body, sysFlag, bytesMax)
}

func recompress[W io.WriteCloser](newWriter func(io.Writer) W, body []byte, sysFlag int32, bytesMax int) (_ []byte, size int, err error) {
	var converted bytes.Buffer
	w := newWriter(&converted)
	if size, _, err = inflateTo(w, body, sysFlag, bytesMax); err != nil {
		return nil, 0, err
	}
	err = w.Close()
	return converted.Bytes(), size, err
}

func copyAtMost(w io.Writer, r io.Reader, bytesMax int) (int, error) {
	n, err := io.Copy(w, io.LimitReader(r, int64(bytesMax)+1))
	if n > int64(bytesMax) {
		return 0, fmt.Errorf("%w of %d bytes", ErrInflatesTooMuch, bytesMax)
	}
	return int(n), err
}

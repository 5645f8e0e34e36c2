package message

import (
	"bytes"
	"fmt"
	"io"

	"github.com/klauspost/compress/zlib"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
)

// Decompress inflates a body with the codec that sysFlag names (CompressionType). It fails if the
// result would exceed bytesMax.
func Decompress(body []byte, sysFlag int32, bytesMax int) ([]byte, error) {
	var r io.Reader
	switch source := bytes.NewReader(body); sysFlag & SysFlagCompressionMask {
	case SysFlagCompressionLZ4:
		r = lz4.NewReader(source)
	case SysFlagCompressionZSTD:
		decoder, err := zstd.NewReader(source, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(uint64(bytesMax)))
		if err != nil {
			return nil, err
		}
		defer decoder.Close()
		r = decoder
	default:
		var err error
		if r, err = zlib.NewReader(source); err != nil {
			return nil, err
		}
	}
	inflated, err := io.ReadAll(io.LimitReader(r, int64(bytesMax)+1))
	if len(inflated) > bytesMax {
		return nil, fmt.Errorf("the body decompresses to more than %d bytes", bytesMax)
	}
	return inflated, err
}

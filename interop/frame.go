//go:build integration

package interop

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net"
)

const (
	// JSONHeader and BinaryHeader are the values of the byte that gives a frame's encoding.
	JSONHeader   = 0
	BinaryHeader = 1
)

// FrameHeader is the header of a Remoting frame. It is encoded and decoded without package wire, so
// that a bug in that package cannot cancel itself out.
type FrameHeader struct {
	Encoding byte
	Code     int
	Opaque   int
	Flag     int
	Remark   string
	Fields   map[string]string
	Body     []byte
}

// Frame returns the encoded frame.
func (h FrameHeader) Frame() ([]byte, error) {
	var encoded []byte
	if h.Encoding == JSONHeader {
		var err error
		encoded, err = json.Marshal(map[string]any{"code": h.Code, "language": "JAVA", "version": 513, "opaque": h.Opaque, "flag": h.Flag,
			"extFields": h.Fields, "serializeTypeCurrentRPC": "JSON"})
		if err != nil {
			return nil, err
		}
	} else {
		encoded = binary.BigEndian.AppendUint16(encoded, uint16(h.Code))
		encoded = append(encoded, 0) // JAVA
		encoded = binary.BigEndian.AppendUint16(encoded, 513)
		encoded = binary.BigEndian.AppendUint32(encoded, uint32(h.Opaque))
		encoded = binary.BigEndian.AppendUint32(encoded, uint32(h.Flag))
		encoded = binary.BigEndian.AppendUint32(encoded, 0) // no remark
		var fields []byte
		for key, value := range h.Fields {
			fields = binary.BigEndian.AppendUint16(fields, uint16(len(key)))
			fields = append(fields, key...)
			fields = binary.BigEndian.AppendUint32(fields, uint32(len(value)))
			fields = append(fields, value...)
		}
		encoded = binary.BigEndian.AppendUint32(encoded, uint32(len(fields)))
		encoded = append(encoded, fields...)
	}
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(encoded)+len(h.Body)))
	frame = binary.BigEndian.AppendUint32(frame, uint32(h.Encoding)<<24|uint32(len(encoded)))
	return append(append(frame, encoded...), h.Body...), nil
}

// ReadResponse reads one frame in either encoding.
func ReadResponse(conn net.Conn) (FrameHeader, error) {
	var prefix [8]byte
	if _, err := io.ReadFull(conn, prefix[:]); err != nil {
		return FrameHeader{}, err
	}
	length, headerLength := int(binary.BigEndian.Uint32(prefix[:4])), int(binary.BigEndian.Uint32(prefix[4:])&0xFFFFFF)
	if length > responseMax || headerLength > length-4 {
		return FrameHeader{}, fmt.Errorf("frame length %d, header length %d", length, headerLength)
	}
	rest := make([]byte, length-4)
	if _, err := io.ReadFull(conn, rest); err != nil {
		return FrameHeader{}, err
	}
	h := FrameHeader{Encoding: prefix[4], Body: rest[headerLength:], Fields: map[string]string{}}
	encoded := rest[:headerLength]
	if h.Encoding == JSONHeader {
		var a Response
		err := json.Unmarshal(encoded, &a)
		h.Code, h.Opaque, h.Flag, h.Remark, h.Fields = a.Code, a.Opaque, a.Flag, a.Remark, a.ExtFields
		return h, err
	}
	return h, h.readBinary(bytes.NewReader(encoded))
}

func (h *FrameHeader) readBinary(r *bytes.Reader) error {
	var fixed struct {
		Code           int16
		Language       uint8
		Version        int16
		Opaque, Flag   int32
		RemarkLenBytes int32
	}
	if err := binary.Read(r, binary.BigEndian, &fixed); err != nil {
		return err
	}
	h.Code, h.Opaque, h.Flag = int(fixed.Code), int(fixed.Opaque), int(fixed.Flag)
	text := func(length int) (string, error) {
		if length < 0 || length > r.Len() {
			return "", fmt.Errorf("string of %d bytes, but only %d remain", length, r.Len())
		}
		b := make([]byte, length)
		_, err := io.ReadFull(r, b)
		return string(b), err
	}
	var err error
	if h.Remark, err = text(int(fixed.RemarkLenBytes)); err != nil {
		return err
	}
	var total int32
	if err := binary.Read(r, binary.BigEndian, &total); err != nil {
		return err
	}
	if int(total) != r.Len() {
		return fmt.Errorf("fields of %d bytes, but %d remain", total, r.Len())
	}
	for r.Len() > 0 {
		var keyLength uint16
		var valueLength int32
		if err := binary.Read(r, binary.BigEndian, &keyLength); err != nil {
			return err
		}
		key, err := text(int(keyLength))
		if err != nil {
			return err
		}
		if err := binary.Read(r, binary.BigEndian, &valueLength); err != nil {
			return err
		}
		if h.Fields[key], err = text(int(valueLength)); err != nil {
			return err
		}
	}
	return nil
}

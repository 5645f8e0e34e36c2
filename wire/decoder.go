package wire

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"
)

// Decoder decodes frames, reusing its scratch memory. The zero value is ready to use. It is not
// safe for concurrent use.
type Decoder struct {
	scratch []byte     // unescaped strings of the current header
	ext     []extEntry // fields of the current header
	json    jsonScanner
	send    SendMessageHeader // see Command.Send
}

// Decode decodes a frame without its length field (see SplitFrame), overwriting c. Errors match
// ErrMalformed and leave c undefined. It mirrors RemotingCommand.decode.
//
// hot: 0 allocs once the scratch has grown to the connection's headers, no maps.
func (d *Decoder) Decode(frame []byte, c *Command) error {
	encoding, header, err := headerOf(frame)
	if err != nil {
		return err
	}
	*c = Command{}
	c.Encoding = encoding
	c.Body = frame[4+len(header) : len(frame) : len(frame)]
	d.ext = d.ext[:0]
	switch encoding {
	case EncodingJSON:
		err = d.decodeJSON(header, c)
	case EncodingBinary:
		err = d.decodeBinary(header, c)
	default:
		err = ErrEncoding
	}
	if err != nil {
		return err
	}
	if c.send == nil {
		c.ext.table = d.ext
	}
	return nil
}

// Release drops the decoder's references to earlier frames, which would keep them in memory. It
// invalidates the last Command.
//
// hot: 0 allocs.
func (d *Decoder) Release() {
	clear(d.ext[:cap(d.ext)])
	d.json = jsonScanner{}
	d.send = SendMessageHeader{}
	if cap(d.scratch) > scratchKeepBytes {
		d.scratch = nil
	}
}

// headerOf returns the encoding and header of a frame.
func headerOf(frame []byte) (Encoding, []byte, error) {
	if len(frame) < FrameLengthMin || len(frame) > FrameLengthMax {
		return 0, nil, ErrFrameLength
	}
	word := binary.BigEndian.Uint32(frame)
	end := 4 + int(word&0x00FFFFFF)
	if end > len(frame) {
		return 0, nil, ErrHeaderLength
	}
	return Encoding(word >> 24), frame[4:end:end], nil
}

// decodeBinary mirrors RocketMQSerializable.rocketMQProtocolDecode.
func (d *Decoder) decodeBinary(h []byte, c *Command) error {
	if len(h) < binaryHeaderFixedLength {
		return ErrHeaderBinary
	}
	be := binary.BigEndian
	c.Code = int32(int16(be.Uint16(h)))
	c.Language = Language(h[2])
	c.Version = int32(int16(be.Uint16(h[3:])))
	c.Opaque = int32(be.Uint32(h[5:]))
	c.Flag = int32(be.Uint32(h[9:]))
	n := int(int32(be.Uint32(h[13:])))
	h = h[17:]
	if n < 0 || n > len(h)-4 {
		return ErrHeaderBinary
	}
	if n > 0 {
		c.Remark = h[:n:n]
		h = h[n:]
	}
	n = int(int32(be.Uint32(h)))
	h = h[4:]
	if n < 0 || n > len(h) {
		return ErrHeaderBinary
	}
	c.HasExt = n > 0
	h = h[:n:n] // ignore trailing bytes, like Apache RocketMQ
	switch RequestCode(c.Code) {
	case RequestSendMessageV2, RequestSendBatchMessage:
		if d.send.decodeLetters(h) {
			c.send = &d.send
			c.ext.letters = h
			return nil
		}
	}
	ext := d.ext
	for len(h) > 0 {
		if len(h) < 6 {
			return ErrHeaderBinary
		}
		keyLen := int(int16(be.Uint16(h)))
		if keyLen < 0 || keyLen > len(h)-6 {
			return ErrHeaderBinary
		}
		valueLen := int(int32(be.Uint32(h[2+keyLen:])))
		at := 6 + keyLen
		if valueLen < 0 || valueLen > len(h)-at {
			return ErrHeaderBinary
		}
		if len(ext) == ExtEntriesMax {
			return ErrTooManyExt
		}
		ext = addExt(ext, h[2:2+keyLen:2+keyLen], h[at:at+valueLen:at+valueLen])
		h = h[at+valueLen:]
	}
	d.ext = ext
	return nil
}

// decodeJSON mirrors RemotingSerializable.decode. Clients rely on fastjson's leniency, so it
// accepts quoted numbers, non-string ext values, white space, unknown keys and any key order.
func (d *Decoder) decodeJSON(h []byte, c *Command) error {
	s := &d.json
	s.start(h, d.scratchFor(h))
	c.Code, s.pos = javaHead(h)
	first := s.pos == 0
	if first {
		if !s.open('{') {
			return ErrHeaderJSON
		}
	} else if err := d.decodeExt(s, c); err != nil || javaTail(h[s.pos:], c) {
		return err
	}
	for ; ; first = false {
		key, more, err := s.nextKey(first)
		if err != nil {
			return err
		}
		if !more {
			break
		}
		switch string(key) {
		case "code":
			err = s.int32Value(&c.Code)
		case "flag":
			err = s.int32Value(&c.Flag)
		case "opaque":
			err = s.int32Value(&c.Opaque)
		case "version":
			err = s.int32Value(&c.Version)
		case "language":
			err = s.languageValue(&c.Language)
		case "remark":
			c.Remark, _, err = s.textValue()
		case "extFields":
			err = d.decodeExt(s, c)
		default:
			err = s.skipValue()
		}
		if err != nil {
			return err
		}
	}
	if !s.atEnd() {
		return ErrHeaderJSON
	}
	return nil
}

// decodeExt reads the value of extFields.
func (d *Decoder) decodeExt(s *jsonScanner, c *Command) error {
	ext := d.ext[:0] // a repeated extFields replaces the earlier one
	d.ext = ext
	c.HasExt = false
	if s.peek() != '{' {
		_, null, err := s.textValue()
		if err == nil && !null {
			err = ErrHeaderJSON
		}
		return err
	}
	s.open('{')
	for first := true; ; first = false {
		ext = s.plainMembers(ext, first)
		key, more, err := s.nextKey(first && len(ext) == 0)
		if err != nil {
			return err
		}
		if !more {
			break
		}
		value, null, err := s.textValue()
		if err != nil {
			return err
		}
		if null {
			continue
		}
		if len(ext) == ExtEntriesMax {
			return ErrTooManyExt
		}
		ext = addExt(ext, key, value)
	}
	d.ext = ext
	c.HasExt = true
	return nil
}

// addExt builds the entry in place. Copying a freshly written struct would stall on store
// forwarding.
func addExt(ext []extEntry, key, value []byte) []extEntry {
	n := len(ext)
	if n == cap(ext) {
		ext = slices.Grow(ext, 1)
	}
	ext = ext[:n+1]
	e := &ext[n]
	e.key = key
	e.value = value
	return ext
}

// scratchFor returns a buffer large enough to unescape all of h, so that the scanner need not grow
// it. Unescaping never lengthens a string. It returns nil if h has no escapes.
func (d *Decoder) scratchFor(h []byte) []byte {
	if bytes.IndexByte(h, '\\') < 0 {
		if cap(d.scratch) > scratchKeepBytes {
			d.scratch = nil
		}
		return nil
	}
	need := len(h) + wordBytes
	switch {
	case need > scratchKeepBytes:
		if cap(d.scratch) < need {
			d.scratch = make([]byte, need)
		}
	case cap(d.scratch) < need || cap(d.scratch) > scratchKeepBytes:
		// A power of two, so that headers of slowly growing size do not allocate each time.
		d.scratch = make([]byte, max(1024, 1<<bits.Len(uint(need-1))))
	}
	return d.scratch
}

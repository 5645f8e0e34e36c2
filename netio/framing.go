package netio

import (
	"encoding/binary"

	"peregrine/internal/buffer"
	"peregrine/wire"
)

// receive processes input. data aliases the loop's read buffer.
//
// hot: 0 allocs without TLS.
func (l *Loop) receive(c *Conn, data []byte) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(c, "Frame", v)
		}
	}()
	c.Touch()
	if c.plaintext {
		l.splitFrames(c, data)
	} else {
		l.receivePreamble(c, data)
	}
}

// splitFrames delivers every complete frame in data and saves the remainder.
//
// hot: 0 allocs per frame.
func (l *Loop) splitFrames(c *Conn, data []byte) {
	if c.undecided && len(data) > 0 {
		c.undecided = false
		// A frame is shorter than 16 MiB, so the first byte of its length is 0. Any other first
		// byte begins the listener's other protocol.
		c.unframed = data[0] != 0
	}
	if c.unframed {
		l.deliverUnframed(c, data)
		return
	}
	if c.prefixLen > 0 || c.gather != nil {
		data = l.resume(c, data)
	}
	for len(data) >= lengthWordBytes && !c.Closed() {
		n, err := wire.FrameLength(int32(binary.BigEndian.Uint32(data)))
		if err != nil {
			l.reject(c, [lengthWordBytes]byte(data))
			return
		}
		c.sawValidLength = true
		end := lengthWordBytes + n
		if len(data) < end {
			l.startGather(c, n, data[lengthWordBytes:])
			return
		}
		l.deliver(c, data[lengthWordBytes:end:end])
		data = data[end:]
	}
	if len(data) > 0 && !c.Closed() {
		l.savePrefix(c, data)
	}
}

// deliver hands one frame to the handler.
// hot: 0 allocs.
func (l *Loop) deliver(c *Conn, frame []byte) {
	l.frames++
	if c.member.silent {
		c.member.silent = false
		c.SetAccount(c.Account())
	}
	l.handler.Frame(c, frame)
	if len(c.Out) > outFlushBytes {
		c.flushOut()
	}
}

// savePrefix saves a partial length field. TLS is recognized by its first byte and rejected
// immediately. Other protocols need all four bytes to be identified in the log.
func (l *Loop) savePrefix(c *Conn, data []byte) {
	c.prefixLen = uint8(copy(c.prefix[:], data))
	c.gatherSince = l.srv.clock.Load()
	if c.prefix[0] == 0x16 {
		l.reject(c, c.prefix)
	}
}

// resume continues the frame left incomplete by earlier reads and returns the data after it.
func (l *Loop) resume(c *Conn, data []byte) []byte {
	if c.gather == nil {
		n := copy(c.prefix[c.prefixLen:], data)
		c.prefixLen += uint8(n)
		data = data[n:]
		if c.prefixLen < lengthWordBytes {
			return nil
		}
		c.prefixLen = 0
		want, err := wire.FrameLength(int32(binary.BigEndian.Uint32(c.prefix[:])))
		if err != nil {
			l.reject(c, c.prefix)
			return nil
		}
		c.sawValidLength = true
		if len(data) < want {
			l.startGather(c, want, data)
			return nil
		}
		l.deliver(c, data[:want:want]) // only the length field was split, so no copy is needed
		return data[want:]
	}
	n := min(c.gatherWant-len(c.gather.B), len(data))
	if !l.gather(c, data[:n]) {
		return nil
	}
	if len(c.gather.B) < c.gatherWant {
		return nil
	}
	frame := c.gather.B
	l.iterationBuffers = append(l.iterationBuffers, c.gather)
	c.gather = nil
	c.inbound.set(0)
	l.deliver(c, frame)
	return data[n:]
}

// startGather starts buffering a frame of want bytes that begins with part.
func (l *Loop) startGather(c *Conn, want int, part []byte) {
	c.gatherWant = want
	c.gatherSince = l.srv.clock.Load()
	if c.Gathering != nil {
		c.Gathering(want)
	}
	l.gather(c, part)
}

// gather appends part to the incomplete frame of c. The buffer grows with the data received, so a
// client that declares 16 MiB and sends nothing costs 1 KiB. It returns false if c is evicted.
func (l *Loop) gather(c *Conn, part []byte) bool {
	have := 0
	if c.gather != nil {
		have = len(c.gather.B)
	}
	if c.gather == nil || cap(c.gather.B) < have+len(part) {
		size := min(c.gatherWant, max(gatherGrowth*(have+len(part)), buffer.Capacity(0)))
		if have == 0 && c.pause.stopped {
			size = len(part) // the rest may stay in the socket for long
		}
		if c.inbound.set(int64(buffer.Capacity(size))); c.Closed() {
			return false
		}
		b := buffer.Get(size)
		if c.gather != nil {
			b.B = append(b.B, c.gather.B...)
			buffer.Put(c.gather)
		}
		c.gather = b
	}
	c.gather.B = append(c.gather.B, part...)
	c.inbound.advance(len(part))
	return true
}

// reject closes c because of an invalid length field.
func (l *Loop) reject(c *Conn, word [lengthWordBytes]byte) {
	if c.sawValidLength {
		c.CloseAfterIteration(ErrFrameLength)
		return
	}
	c.CloseAfterIteration(detectProtocol(word))
}

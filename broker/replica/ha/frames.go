package ha

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"peregrine/internal/message"
)

// The frames, with big-endian integers. In controller mode each begins with an i32 state.
//
//	classic
//	  report        i64 log end
//	  packet        i64 offset, i32 length; that many bytes of the log
//	controller mode
//	  slave hello   1, i16 syncFromLastFile, i16 asyncLearner, i64 broker id
//	  master hello  1, i32 length, i64 log end, i32 last epoch; per epoch i32 number, i64 start
//	  report        2, i64 log end
//	  packet        2, i32 length, i64 offset, i32 epoch, i64 its start, i64 confirm offset; bytes
//
// A slave's first report says where the packets begin. A packet without bytes is a heartbeat.
//
// Between two peregrine brokers in controller mode, the master can also ask whether the slave still
// follows it; see lease.go. Apache RocketMQ reads every asyncLearner but 1 as false.
//
//	slave hello     asyncLearner is 2: not a learner, and answers probes
//	probe           a heartbeat with the offset -2, and a token in place of the confirm offset
//	echo            3, i64 token
const (
	stateHandshake = 1
	stateTransfer  = 2
	stateEcho      = 3

	helloEchoes = 2
	probeOffset = -2

	slaveHelloBytes  = 16
	masterHelloBytes = 20
	epochBytes       = 12
)

var be = binary.BigEndian

var errProtocol = errors.New("not a frame of the HA protocol; enableControllerMode must be the same on master and slave")

// protocol is true in controller mode.
type protocol bool

func (p protocol) headerBytes() int {
	if p {
		return 36
	}
	return 12
}

// header precedes a packet's bytes. The classic protocol has only offset and length.
type header struct {
	offset  message.PhyOffset
	length  int
	epoch   Epoch
	confirm message.PhyOffset
}

// putHeader fills the first headerBytes of b.
func (p protocol) putHeader(b []byte, h header) {
	if !p {
		be.PutUint64(b, uint64(h.offset))
		be.PutUint32(b[8:], uint32(h.length))
		return
	}
	be.PutUint32(b, stateTransfer)
	be.PutUint32(b[4:], uint32(h.length))
	be.PutUint64(b[8:], uint64(h.offset))
	be.PutUint32(b[16:], uint32(h.epoch.Number))
	be.PutUint64(b[20:], uint64(h.epoch.Start))
	be.PutUint64(b[28:], uint64(h.confirm))
}

// parseHeader decodes the first headerBytes of b.
func (p protocol) parseHeader(b []byte) (h header, err error) {
	if p {
		h = header{offset: offsetAt(b[8:]), length: int(int32(be.Uint32(b[4:]))), epoch: epochAt(b[16:]), confirm: offsetAt(b[28:])}
	} else {
		h = header{offset: offsetAt(b), length: int(int32(be.Uint32(b[8:])))}
	}
	// A negative offset is valid in a heartbeat: Apache RocketMQ sends one for an empty log.
	isInvalidRange := h.length < 0 || (h.length > 0 && h.offset < 0)
	if isInvalidRange || (bool(p) && be.Uint32(b) != stateTransfer) {
		return h, errProtocol
	}
	return h, nil
}

func offsetAt(b []byte) message.PhyOffset { return message.PhyOffset(be.Uint64(b)) }

func epochAt(b []byte) Epoch { return Epoch{int32(be.Uint32(b)), offsetAt(b[4:])} }

func (p protocol) appendReport(b []byte, end message.PhyOffset) []byte {
	if p {
		b = be.AppendUint32(b, stateTransfer)
	}
	return be.AppendUint64(b, uint64(end))
}

func appendEcho(b []byte, token int64) []byte {
	return be.AppendUint64(be.AppendUint32(b, stateEcho), uint64(token))
}

// readReport skips hellos, which a slave of Apache RocketMQ repeats until it has the response, and
// passes the tokens of echoes to echoed. b is scratch space.
func (p protocol) readReport(r io.Reader, b *[slaveHelloBytes]byte, echoed func(token int64)) (message.PhyOffset, error) {
	for p {
		if _, err := io.ReadFull(r, b[:4]); err != nil {
			return 0, err
		}
		state := be.Uint32(b[:])
		if state == stateTransfer {
			break
		}
		rest := b[4:]
		if state == stateEcho {
			rest = rest[:8]
		} else if state != stateHandshake {
			return 0, errProtocol
		}
		if _, err := io.ReadFull(r, rest); err != nil {
			return 0, err
		}
		if state == stateEcho {
			echoed(int64(be.Uint64(rest)))
		}
	}
	if _, err := io.ReadFull(r, b[:8]); err != nil {
		return 0, err
	}
	if end := offsetAt(b[:]); end >= 0 {
		return end, nil
	}
	return 0, errProtocol
}

type slaveHello struct {
	fromLastFile, learner bool
	echoes                bool // it answers probes; a learner cannot say so
	id                    int64
}

func (h slaveHello) encode() []byte {
	b := make([]byte, slaveHelloBytes)
	be.PutUint32(b, stateHandshake)
	if h.fromLastFile {
		b[5] = 1
	}
	if h.learner {
		b[7] = 1
	} else if h.echoes {
		b[7] = helloEchoes
	}
	be.PutUint64(b[8:], uint64(h.id))
	return b
}

func readSlaveHello(r io.Reader) (slaveHello, error) {
	var b [slaveHelloBytes]byte
	// The state is read alone. A classic slave sends fewer bytes than a hello has, and would
	// otherwise get a timeout in place of the reason.
	if _, err := io.ReadFull(r, b[:4]); err != nil {
		return slaveHello{}, err
	} else if be.Uint32(b[:]) != stateHandshake {
		return slaveHello{}, errProtocol
	}
	if _, err := io.ReadFull(r, b[4:]); err != nil {
		return slaveHello{}, err
	}
	h := slaveHello{fromLastFile: be.Uint16(b[4:]) == 1, learner: be.Uint16(b[6:]) == 1, id: int64(be.Uint64(b[8:]))}
	h.echoes = be.Uint16(b[6:]) == helloEchoes
	if h.id <= 0 { // a controller assigns ids from 1
		return h, errProtocol
	}
	return h, nil
}

// history is a log's end and its epochs, oldest first. It is the content of a master's hello.
type history struct {
	end    message.PhyOffset
	epochs []Epoch
}

func (h history) encode() []byte {
	b := be.AppendUint32(nil, stateHandshake)
	b = be.AppendUint32(b, uint32(len(h.epochs)*epochBytes))
	b = be.AppendUint64(b, uint64(h.end))
	b = be.AppendUint32(b, uint32(lastOf(h.epochs).Number))
	for _, e := range h.epochs {
		b = be.AppendUint64(be.AppendUint32(b, uint32(e.Number)), uint64(e.Start))
	}
	return b
}

func readMasterHello(r io.Reader) (h history, err error) {
	var b [masterHelloBytes]byte
	if _, err := io.ReadFull(r, b[:]); err != nil {
		return h, err
	}
	length := be.Uint32(b[4:])
	h.end = offsetAt(b[8:])
	isInvalidLength := length%epochBytes != 0 || length/epochBytes > EpochsMax
	if be.Uint32(b[:]) != stateHandshake || isInvalidLength || h.end < 0 {
		return h, errProtocol
	}
	for range length / epochBytes {
		if _, err := io.ReadFull(r, b[:epochBytes]); err != nil {
			return h, err
		}
		h.epochs = append(h.epochs, epochAt(b[:]))
	}
	if err := checkOrder(h.epochs); err != nil {
		return h, fmt.Errorf("the master's epochs are invalid: %w", err)
	}
	return h, nil
}

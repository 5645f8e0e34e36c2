package generator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// relayQueueBytesMax bounds the undelivered records of a queue. They must fit one response.
	relayQueueBytesMax = 8 << 20
	relayQueuesMax     = 64
	// relayStopInterval is how often an idle relay looks whether it has to stop.
	relayStopInterval = 50 * time.Millisecond
)

// Relay passes each message to the next pull of its queue, and then forgets it. It does the least
// that a broker could do, so its latency is that of the machine, and with a log that of the disk.
//
// One goroutine reads all that has arrived, makes the messages durable with one write if there is a
// log, and then answers the sends and the held pulls.
type Relay struct {
	Addr string
	host message.Host
	log  *relayLog // nil if the relay stores nothing

	poll     *poller
	conns    []*conn // by index; the first is the listener
	answered []*conn // those with responses to write
	queues   [relayQueuesMax]relayQueue
	decoder  wire.Decoder
	request  wire.Command
}

type relayQueue struct {
	records []byte // not yet delivered
	next    int64  // offset of the next message

	// The held pull, unless consumer is nil.
	consumer *conn
	encoding wire.Encoding
	opaque   int32
}

// NewRelay listens on addr. The relay is durable unless dir is empty. The caller must call serve.
func NewRelay(addr, dir string) (_ *Relay, err error) {
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, err
	}
	defer listener.Close()
	s := &Relay{Addr: listener.Addr().String(), host: message.HostOf(listener.Addr().(*net.TCPAddr).AddrPort())}
	s.poll, err = newPoller()
	if err != nil {
		return nil, err
	}
	if err = s.watchListener(listener.(*net.TCPListener)); err == nil && dir != "" {
		s.log, err = openRelayLog(dir)
	}
	if err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func (s *Relay) watchListener(listener *net.TCPListener) error {
	file, err := listener.File()
	if err != nil {
		return err
	}
	defer file.Close()
	fd, err := unix.FcntlInt(file.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return err
	}
	return errors.Join(unix.SetNonblock(fd, true), s.watch(fd))
}

// watch takes over a descriptor, in the place of a closed connection if there is one.
func (s *Relay) watch(fd int) error {
	index := slices.IndexFunc(s.conns, func(c *conn) bool { return c.state == connDown })
	if index < 0 {
		index = len(s.conns)
		s.conns = append(s.conns, nil)
	}
	c := &conn{index: index, fd: fd, state: connUp}
	s.conns[index] = c
	return errors.Join(s.poll.add(c), s.poll.watch(c, false))
}

func (s *Relay) close() {
	for _, c := range s.conns {
		c.disconnect()
	}
	s.poll.close()
	if s.log != nil {
		s.log.close()
	}
}

// Serve runs until ctx ends or the disk fails, and then closes the relay.
func (s *Relay) Serve(ctx context.Context) error {
	defer s.close()
	for ctx.Err() == nil {
		events, err := s.poll.wait(int64(relayStopInterval))
		for _, e := range events {
			if c := s.conns[e.index()]; c.index == 0 {
				err = cmp.Or(err, s.accept(c))
			} else if !s.read(c) {
				c.disconnect()
			}
		}
		if err == nil && s.log != nil {
			err = s.log.sync()
		}
		if err != nil {
			return err
		}
		s.answer()
	}
	return nil
}

func (s *Relay) accept(listener *conn) error {
	fd, _, err := unix.Accept(listener.fd)
	if err == unix.EAGAIN || err == unix.ECONNABORTED {
		return nil
	}
	if err != nil {
		return fmt.Errorf("accept a connection: %w", err)
	}
	unix.CloseOnExec(fd)
	// The socket blocks, so that the relay needs no buffer for the responses of a slow client.
	return errors.Join(unix.SetNonblock(fd, false), unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1), s.watch(fd))
}

// read handles the requests that have arrived. It returns false if the connection is to be closed.
func (s *Relay) read(c *conn) bool {
	c.reserve(ReadBufferBytes)
	n, err := unix.Read(c.fd, c.rx[c.rxTo:])
	if n <= 0 {
		return err == unix.EINTR
	}
	c.rxTo += n
	s.answered = append(s.answered, c)
	for {
		frame, size, err := wire.SplitFrame(c.rx[c.rxFrom:c.rxTo])
		if err != nil {
			return false
		}
		if frame == nil {
			c.reserve(size)
			return true
		}
		c.rxFrom += size
		if s.decoder.Decode(frame, &s.request) != nil || !s.handle(c, &s.request) {
			return false
		}
	}
}

// handle returns false if the connection is to be closed.
func (s *Relay) handle(c *conn, cmd *wire.Command) bool {
	code, header := wire.ResponseSuccess, any(nil)
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestSendMessageV2:
		if !s.store(cmd) {
			return false
		}
	case wire.RequestUpdateAndCreateTopic: // the relay serves any topic
	case wire.RequestPullMessage:
		return s.hold(c, cmd)
	case wire.RequestGetMinOffset, wire.RequestGetMaxOffset:
		var h wire.TopicQueueRequestHeader
		if wire.DecodeHeader(cmd, &h) != nil || uint32(h.QueueID) >= relayQueuesMax {
			return false
		}
		// A run asks where the queue ends before its consumer begins there.
		q := &s.queues[h.QueueID]
		*q = relayQueue{next: q.next, records: q.records[:0]}
		header = wire.OffsetResponseHeader{Offset: q.next}
	default:
		code = wire.ResponseRequestCodeNotSupported
	}
	c.tx = wire.AppendResponse(c.tx, cmd.Encoding, cmd.Opaque, code, "", header, nil)
	return true
}

func (s *Relay) store(cmd *wire.Command) bool {
	var h wire.SendMessageHeader
	if h.DecodeV2(cmd) != nil || uint32(h.QueueID) >= relayQueuesMax {
		return false
	}
	q := &s.queues[h.QueueID]
	record := message.Record{Topic: h.Topic, Body: cmd.Body, BodyCRC: message.BodyCRC(cmd.Body),
		QueueOffset: message.QueueOffset(q.next), BornHost: s.host, StoreHost: s.host}
	size := record.Size()
	if len(q.records)+size > relayQueueBytesMax {
		// The queue has no consumer, or a consumer that will report the messages that it has
		// missed.
		q.records = q.records[:0]
	}
	start := len(q.records)
	q.records = slices.Grow(q.records, size)[:start+size]
	record.EncodeTo(q.records[start:])
	q.next++
	if s.log != nil {
		s.log.append(q.records[start:])
	}
	return true
}

func (s *Relay) hold(c *conn, cmd *wire.Command) bool {
	var h wire.PullMessageHeader
	if h.Decode(cmd) != nil || uint32(h.QueueID) >= relayQueuesMax {
		return false
	}
	q := &s.queues[h.QueueID]
	q.consumer = c
	q.encoding = cmd.Encoding
	q.opaque = cmd.Opaque
	return true
}

// answer writes the responses to the sends, and to the held pulls that have messages.
func (s *Relay) answer() {
	for i := range s.queues {
		q := &s.queues[i]
		if c := q.consumer; c != nil && len(q.records) > 0 {
			found := wire.PullMessageResponse{NextBeginOffset: q.next, MaxOffset: q.next}
			c.tx = wire.AppendPullResponse(c.tx, q.encoding, q.opaque, wire.ResponseSuccess, "FOUND", &found, len(q.records))
			c.tx = append(c.tx, q.records...)
			s.answered = append(s.answered, c)
			q.consumer = nil
			q.records = q.records[:0]
		}
	}
	for _, c := range s.answered {
		for c.state == connUp && c.unsent() > 0 {
			n, err := unix.Write(c.fd, c.tx[c.txFrom:])
			c.txFrom += max(n, 0)
			if err != nil && err != unix.EINTR {
				c.disconnect()
			}
		}
		c.tx = c.tx[:0]
		c.txFrom = 0
	}
	s.answered = s.answered[:0]
}

// RelayFor starts a relay that stores nothing, and points the stream to it. If the relay fails, the
// stream reports its lost connections.
func RelayFor(stream *Options) (stop func(), _ error) {
	relay, err := NewRelay("127.0.0.1:0", "")
	if err != nil {
		return nil, err
	}
	// An interrupt does not stop the relay, so that the stream gets its last responses.
	ctx, stop := context.WithCancel(context.Background())
	go func() { _ = relay.Serve(ctx) }()
	stream.Addr = relay.Addr
	stream.Protocol = workload.ProtocolPull
	stream.Security = client.Security{}
	stream.cleanup = nil
	return stop, nil
}

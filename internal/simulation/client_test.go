package simulation

import (
	"errors"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// responseTime exceeds every timeout of the broker, so a request that takes longer is stuck.
const responseTime = 3 * time.Minute

// noResponse stands in for the response to a request whose connection has ended.
const noResponse wire.ResponseCode = -1

type response struct {
	*wire.Command // nil with noResponse; valid until the next request
	code          wire.ResponseCode
	// troubled marks an error from a cluster with faults. The request may be in a log by then.
	troubled bool
}

func (r response) ok() bool { return r.code == wire.ResponseSuccess }

// inDoubt reports whether the request may have taken effect without an acknowledgement.
func (r response) inDoubt() bool {
	return r.code == noResponse || r.code == wire.ResponseFlushDiskTimeout || r.troubled
}

func (s *simulation) connect() {
	conn, err := s.dial(s.node.addr())
	if err != nil {
		s.connectionEnded(err)
		return
	}
	s.conn = conn
	s.announceProducer()
}

func (s *simulation) disconnect() {
	s.grpc.close()
	if s.conn != nil {
		_ = s.conn.Close()
		s.conn = nil
	}
}

// call makes a request. It does not start a broker.
func (s *simulation) call(code wire.RequestCode, header any, body []byte) response {
	return s.do(client.Request{Code: code, Header: header, Body: body})
}

func (s *simulation) do(r client.Request) response {
	if s.conn == nil {
		return response{code: noResponse}
	}
	if s.isForwarded() && slices.Contains(readsOfCopy, r.Code) {
		return s.readAtMaster(r)
	}
	s.conn.Encoding = wire.EncodingBinary
	if r.Code > math.MaxInt16 { // too large for a binary header
		s.conn.Encoding = wire.EncodingJSON
	}
	opaque, err := s.conn.WriteRequest(r, 0)
	watch := s.watchRequest(r.Code)
	for deadline := time.Now().Add(s.timeout()); err == nil; {
		var cmd *wire.Command
		cmd, err = s.nextWatched(deadline, watch)
		if err == nil && cmd.Opaque == opaque {
			s.countForwarded("Remoting responses")
			return s.responseTo(r, cmd)
		}
	}
	if errors.Is(err, os.ErrDeadlineExceeded) && !s.isTroubled() {
		s.fail("stuck request", "request %d got no response in %v", r.Code, responseTime)
	}
	s.connectionEnded(err)
	return response{code: noResponse}
}

func (s *simulation) timeout() time.Duration {
	if s.isTroubled() {
		return clientTimeout
	}
	return responseTime
}

func (s *simulation) responseTo(request client.Request, cmd *wire.Command) response {
	r := response{Command: cmd, code: wire.ResponseCode(cmd.Code)}
	if r.code == wire.ResponseRequestCodeNotSupported {
		s.fail("bad response", "request %d is not supported", request.Code)
	}
	if r.ok() || request.Code == wire.RequestViewMessageByID || isRoutine(r.code) {
		return r
	}
	s.trace.printf("  request %d: code %d, %s", request.Code, cmd.Code, cmd.Remark)
	if s.isTroubled() {
		r.troubled = true
		s.cluster.refreshRoute()
	} else if s.cluster != nil {
		s.checkServed(request.Code, r)
	}
	return r
}

func isRoutine(code wire.ResponseCode) bool {
	return code >= wire.ResponsePullNotFound && code <= wire.ResponseQueryNotFound || code == wire.ResponsePollingTimeout ||
		code == wire.ResponseTopicNotExist
}

// next returns the next response, and serves the broker's requests meanwhile.
func (s *simulation) next(deadline time.Time) (*wire.Command, error) {
	for time.Now().Before(deadline) {
		cmd, err := s.conn.ReadCommand(time.Until(deadline))
		if err != nil || cmd.IsResponse() {
			return cmd, err
		}
		if wire.RequestCode(cmd.Code) == wire.RequestCheckTransactionState {
			s.countForwarded("transaction checks")
			s.answerCheck(cmd)
		}
	}
	return nil, os.ErrDeadlineExceeded
}

// nextWatched is next for a request that may be owed an error.
func (s *simulation) nextWatched(deadline time.Time, w *errorWatch) (*wire.Command, error) {
	for ; w.applies; s.checkWaiting(w) {
		if cmd, err := s.next(time.Now().Add(100 * time.Millisecond)); !errors.Is(err, os.ErrDeadlineExceeded) {
			return cmd, err
		}
	}
	return s.next(deadline)
}

func (s *simulation) connectionEnded(err error) {
	if s.isTroubled() {
		s.trace.printf("  the connection has ended: %v", err)
		s.cluster.refreshRoute()
	} else if s.node.runs() {
		s.fail("closed connection", "the broker has closed the connection: %v", err)
	}
	s.disconnect()
}

// sleep lets time pass while the broker runs. It returns early if that crashes.
func (s *simulation) sleep(d time.Duration) {
	// The model knows no more precisely than this when a message was released.
	const slice = 10 * time.Second
	for end := time.Now().Add(d); s.conn != nil && time.Now().Before(end); s.tick() {
		_, err := s.next(time.Now().Add(min(slice, time.Until(end))))
		if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
			s.connectionEnded(err)
		}
	}
}

// header decodes the header of a response or of the broker's request.
func header[T any](s *simulation, cmd *wire.Command) (h T) {
	if err := wire.DecodeHeader(cmd, &h); err != nil {
		s.fail("bad response", "header of code %d: %v", cmd.Code, err)
	}
	return h
}

func encodeProperties(pairs ...string) (text []byte) {
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			text = message.AppendProperty(text, pairs[i], pairs[i+1])
		}
	}
	return text
}

// record is a message as a client has received it.
type record struct {
	id       string
	body     []byte
	topic    string
	queue    int
	offset   int64
	position int64
	stored   wall
	key, tag string
	handle   string           // POP_CK, which only a retry has
	light    map[string]int64 // its offsets in light queues
}

// records parses the body of a response. It takes batch records apart.
func (s *simulation) records(body []byte) (list []record) {
	for len(body) > 0 {
		var v message.View
		if err := message.ParseView(body, &v); err != nil || !v.CheckCRC() {
			s.fail("bad response", "the record at %d is corrupt: %v", v.PhyOffset, err)
		}
		body = body[v.Size:]
		if !v.IsBatch() {
			list = append(list, recordOf(&v, v.Body, v.Properties, int64(v.QueueOffset)))
			continue
		}
		var e message.BatchElement
		offset := int64(v.QueueOffset)
		for it := message.Batch(v.Body); it.Next(&e); offset++ {
			list = append(list, recordOf(&v, e.Body, e.Properties, offset))
		}
	}
	return list
}

func recordOf(v *message.View, body, properties []byte, offset int64) record {
	property := func(name string) string {
		value, _ := message.GetProperty(properties, name)
		return string(value)
	}
	r := record{
		body: append([]byte(nil), body...), topic: string(v.Topic), queue: int(v.QueueID), offset: offset,
		position: int64(v.PhyOffset), stored: wall(v.StoreTimestamp),
		key: property(message.PropertyKeys), tag: property(message.PropertyTags), handle: property(message.PropertyPopCK),
		light: map[string]int64{},
	}
	for name, offset := range v.LightOffsets() {
		r.light[strings.TrimPrefix(string(name), lightPrefix)] = int64(offset)
	}
	r.id, _, _ = strings.Cut(string(body), " ")
	return r
}

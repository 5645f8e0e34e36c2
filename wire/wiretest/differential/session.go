package differential

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// The topics that all trials share. Each has one queue.
const (
	// RouteTopic must have a route on the name server. It holds the messages first, second and
	// third, with the tags TagA, TagB and TagA.
	RouteTopic = "Three"

	oneTopic         = "One" // holds one message
	normalTopic      = "Normal"
	fifoTopic        = "Fifo"
	delayTopic       = "Delay"
	transactionTopic = "Transaction"
	barrierTopic     = "Barrier" // see awaitDispatch

	brokerName   = "broker-a"
	observers    = "observers" // the group that reads what was stored
	bornAt       = 1_700_000_000_000
	scheduleName = "SCHEDULE_TOPIC_XXXX"
)

// session prepares the trials on one broker and observes their effects, over Remoting.
type session struct {
	t       testing.TB
	broker  Broker
	control *connection
	trials  int
	one     message.View // the message of oneTopic
}

func newSession(t testing.TB, b Broker) *session {
	s := &session{t: t, broker: b}
	s.control = s.dial(b.Addr)
	t.Cleanup(func() { s.control.Close() })
	for topic, kind := range map[string]string{RouteTopic: "NORMAL", oneTopic: "NORMAL", normalTopic: "NORMAL", barrierTopic: "NORMAL",
		fifoTopic: "FIFO", delayTopic: "DELAY", transactionTopic: "TRANSACTION"} {
		s.control.must(newRequest(wire.RequestUpdateAndCreateTopic, object{"topic": topic, "defaultTopic": "TBW102", "readQueueNums": "1",
			"writeQueueNums": "1", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false", "attributes": "+message.type=" + kind}))
	}
	s.control.must(newSend(RouteTopic, "first", object{"TAGS": "TagA"}))
	s.control.must(newSend(RouteTopic, "second", object{"TAGS": "TagB"}))
	s.control.must(newSend(RouteTopic, "third", object{"TAGS": "TagA"}))
	s.control.must(newSend(oneTopic, "only", object{"UNIQ_KEY": "AC11000200010001"}))
	s.awaitDispatch()
	s.one = s.read(oneTopic, 0, 0)[0]

	nameServer := s.dial(b.NameServer)
	defer nameServer.Close()
	s.await("a route", func() bool {
		return nameServer.call(newRequest(wire.RequestGetRouteInfoByTopic, object{"topic": RouteTopic})).Code == 0
	})
	return s
}

func (s *session) await(what string, isDone func() bool) {
	for deadline := time.Now().Add(time.Minute); !isDone(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			s.t.Fatalf("waited a minute for %s", what)
		}
	}
}

// createGroup lets a pull create the group, which costs a broker less than an admin request.
func (s *session) createGroup(name string) { s.control.must(newPull(name, oneTopic, "*")) }

// awaitDispatch returns once consumers can see all that the broker has stored so far. A broker
// dispatches in the order of its log, so it is enough to wait for one more message.
func (s *session) awaitDispatch() {
	offset := number(s.control.must(newSend(barrierTopic, "barrier", object{})), "queueOffset")
	s.await("dispatch", func() bool { return s.maxOffset(barrierTopic, 0) > offset })
}

func (s *session) maxOffset(topic string, queueID int) int64 {
	return number(s.control.must(newRequest(wire.RequestGetMaxOffset, object{"topic": topic, "queueId": strconv.Itoa(queueID)})), "offset")
}

// read returns the records of a queue from an offset on. A queue that does not exist has none.
func (s *session) read(topic string, queueID int, from int64) (all []message.View) {
	for end := s.maxOffset(topic, queueID); from < end; {
		pull := newPull(observers, topic, "*")
		pull.fields["queueId"] = strconv.Itoa(queueID)
		pull.fields["queueOffset"] = fmt.Sprint(from)
		response := s.control.must(pull)
		all = append(all, records(response.Body)...)
		from = number(response, "nextBeginOffset")
	}
	return all
}

// watch returns a function that describes the records of this trial which a queue gets from now on.
func (tr *trial) watch(topic string, queueID int) func() string {
	from := tr.maxOffset(topic, queueID)
	return func() string {
		tr.awaitDispatch()
		var found []string
		for _, v := range tr.read(topic, queueID, from) {
			text := describeRecord(&v)
			if strings.Contains(strings.ToUpper(text), tr.token) {
				found = append(found, text)
			}
		}
		return fmt.Sprint(found)
	}
}

// brokerProperties are added by a broker for its own use, or differ from run to run.
var brokerProperties = strings.Fields(`CLUSTER MSG_REGION TRACE_ON WAIT ORIGIN_MESSAGE_ID REAL_QID __BORNHOST BORN_TIMESTAMP
	TIMER_DELIVER_MS TIMER_OUT_MS TIMER_ENQUEUE_MS TIMER_DEQUEUE_MS TIMER_ROLL_TIMES __transactionId__ PUSH_REPLY_TIME`)

// describeRecord returns what a consumer sees of a record.
func describeRecord(v *message.View) string {
	born := fmt.Sprint(v.BornTimestamp)
	if v.BornTimestamp > bornAt+1e6 {
		born = "now"
	}
	return fmt.Sprintf("{%q flag=%d sysFlag=%d born=%s retries=%d %s}", v.Body, v.Flag, v.SysFlag, born, v.ReconsumeTimes,
		describeProperties(string(v.Properties)))
}

// describeProperties reads properties as the Java client does, which skips empty names and values.
func describeProperties(text string) string {
	values := map[string]string{}
	for pair := range strings.SplitSeq(text, "\x02") {
		name, value, _ := strings.Cut(pair, "\x01")
		isOfBroker := slices.ContainsFunc(brokerProperties, func(known string) bool { return strings.EqualFold(known, name) })
		if name != "" && value != "" && !isOfBroker {
			values[name] = value
		}
	}
	// If a message has no id, a broker makes up a longer id than those of the trials.
	if len(values["UNIQ_KEY"]) >= 32 {
		delete(values, "UNIQ_KEY")
	}
	var pairs []string
	for _, name := range slices.Sorted(maps.Keys(values)) {
		pairs = append(pairs, name+"="+strings.Trim(strconv.Quote(values[name]), `"`))
	}
	return strings.Join(pairs, " ")
}

func records(body []byte) (list []message.View) {
	for v := (message.View{}); len(body) > 0 && message.ParseView(body, &v) == nil; body = body[v.Size:] {
		list = append(list, v)
	}
	return list
}

// bodies describes the messages in a response by their bodies.
func bodies(response *wire.Command) string {
	var list []string
	for _, v := range records(response.Body) {
		list = append(list, string(v.Body))
	}
	return strings.Join(list, " ")
}

func field(response *wire.Command, name string) string {
	value, _ := response.GetExt(name)
	return string(value)
}

func number(response *wire.Command, name string) int64 {
	n, _ := strconv.ParseInt(field(response, name), 10, 64)
	return n
}

// decodeBody returns the JSON body of a response, or the zero value if there is none.
func decodeBody[T any](response *wire.Command) (body T) {
	if standard, err := wire.StandardJSON(response.Body); err == nil {
		_ = json.Unmarshal(standard, &body)
	}
	return body
}

// connection is a Remoting connection with one request at a time.
type connection struct {
	net.Conn
	t       testing.TB
	replies []string // describes the replies that the broker has pushed
}

func (s *session) dial(addr string) *connection {
	conn, err := sysio.Dial(context.Background(), s.broker.Network, addr)
	if err != nil {
		s.t.Fatal(err)
	}
	return &connection{Conn: conn, t: s.t}
}

// client returns the trial's own connection to the broker.
func (tr *trial) client() *connection {
	if tr.remoting == nil {
		tr.remoting = tr.dial(tr.broker.Addr)
	}
	return tr.remoting
}

// must is call for a request that has to succeed.
func (c *connection) must(r *remotingRequest) *wire.Command {
	response := c.call(r)
	if response.Code != 0 {
		c.t.Fatalf("request %v %v: code %d %s", r.header["code"], r.fields, response.Code, response.Remark)
	}
	return response
}

// call is exchange for a request that has to get a response.
func (c *connection) call(r *remotingRequest) *wire.Command {
	response, err := c.exchange(r, time.Minute)
	if err != nil {
		c.t.Fatalf("request %v %v: %v", r.header["code"], r.fields, err)
	}
	return response
}

// exchange sends a request and returns the next response. Meanwhile it accepts pushed replies.
func (c *connection) exchange(r *remotingRequest, wait time.Duration) (*wire.Command, error) {
	_ = c.SetDeadline(time.Now().Add(wait))
	_, err := c.Write(r.encode())
	for err == nil {
		var cmd *wire.Command
		if cmd, err = c.readFrame(); err != nil || cmd.IsResponse() {
			return cmd, err
		}
		if wire.RequestCode(cmd.Code) == wire.RequestPushReplyMessageToClient {
			c.replies = append(c.replies, fmt.Sprintf("{%q %s}", cmd.Body, describeProperties(field(cmd, "properties"))))
			_, err = c.Write(wire.AppendResponse(nil, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, nil))
		}
	}
	return nil, err
}

func (c *connection) readFrame() (*wire.Command, error) {
	var frame bytes.Buffer
	if _, err := io.CopyN(&frame, c, 4); err != nil {
		return nil, err
	}
	if _, err := io.CopyN(&frame, c, int64(binary.BigEndian.Uint32(frame.Bytes()))); err != nil {
		return nil, err
	}
	return wiretest.Decode(frame.Bytes())
}

func (r *remotingRequest) send(tr *trial) Outcome {
	response, err := tr.client().exchange(r, responseWait)
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return Outcome{Code: "no response"}
	case err != nil:
		return Outcome{Code: "connection closed"}
	case response.Code != 0:
		return Outcome{Code: fmt.Sprint("code ", response.Code), Remark: string(response.Remark)}
	case r.describe != nil:
		return Outcome{Code: served, Effect: r.describe(response)}
	}
	return Outcome{Code: served}
}

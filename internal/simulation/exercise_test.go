package simulation

import (
	"bytes"
	"fmt"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// exercise is a short piece of work on a topic and a group of its own, which the model does not
// follow. It runs only while there is no fault, so each response has exactly one right answer. What
// varies is the broker that it meets: its settings, its past, and the node that forwards to it.
type exercise struct {
	*simulation
	id   string // the name of its topic and of its group
	step step
}

// exercises are the values of the argument what of the step exercise.
var exercises = map[string]func(*exercise){
	"lite": (*exercise).liteSubscriptions, "sql": (*exercise).filters, "sends": (*exercise).unusualSends,
	"retries": (*exercise).retrySends, "reply": (*exercise).requestAndReply, "timers": (*exercise).listTimers,
	"grpc": (*exercise).grpcClients, "proxy": (*exercise).proxyPort, "controller": (*exercise).controllers,
	"queries": (*exercise).queries, "overload": (*exercise).overload,
}

func (g *generator) exercise(names string) {
	g.add("exercise what=%s pick=%d", g.oneOf(names), g.IntN(60))
}

func (s *simulation) exercise(st step) {
	s.up()
	if s.isDisturbed() || !s.onMaster() {
		return
	}
	exercises[st.text("what")](&exercise{simulation: s, id: fmt.Sprint("exercise", s.outcome.Steps), step: st})
	s.outcome.Counts["exercises: "+st.text("what")]++
}

// variant returns the element of list that the step has picked.
func variant[T any](st step, list ...T) T { return list[st.number("pick")%len(list)] }

// equal compares the printed forms.
func (e *exercise) equal(what string, got, want any) {
	if fmt.Sprint(got) != fmt.Sprint(want) {
		e.fail("wrong answer", "%s: got %v, want %v", what, got, want)
	}
}

// await is equal for what the broker does in the background.
func (e *exercise) await(what string, want any, look func() any) {
	began := time.Now()
	got := look()
	for pause := 5 * time.Millisecond; fmt.Sprint(got) != fmt.Sprint(want) && time.Since(began) < patience; got = look() {
		e.sleep(pause)
		time.Sleep(time.Millisecond) // even if the connection has ended
		pause = min(2*pause, 10*time.Second)
	}
	e.equal(what, got, want)
}

func (e *exercise) hasCode(what string, r response, want wire.ResponseCode) response {
	if r.code == noResponse {
		e.fail("wrong answer", "%s gets no response", what)
	}
	if r.code != want {
		e.fail("wrong answer", "%s gets code %d and not %d: %s", what, r.code, want, r.Remark)
	}
	return r
}

func (e *exercise) must(code wire.RequestCode, header any, body []byte) response {
	r := e.call(code, header, body)
	// A broker serves before it has read the tier's list of objects.
	for began := time.Now(); awaitsTier(r) && time.Since(began) < patience; r = e.call(code, header, body) {
		e.sleep(time.Second)
	}
	return e.hasCode(fmt.Sprint("request ", code), r, wire.ResponseSuccess)
}

func awaitsTier(r response) bool {
	return r.Command != nil && bytes.Contains(r.Remark, []byte("the tier is not up to date yet"))
}

func (e *exercise) openTopic(queues int32, attributes string) {
	e.must(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: e.id, DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: queues, WriteQueueNums: queues, TopicFilterType: "SINGLE_TAG", Attributes: &attributes}, nil)
}

func (e *exercise) closeTopic() {
	e.must(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: e.id}, nil)
}

func (e *exercise) openGroup(config wire.SubscriptionGroupConfig) {
	e.must(wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(&config))
}

// sendHeader is for queue 0. properties has names and values in turn.
func (e *exercise) sendHeader(properties ...string) *wire.SendMessageHeader {
	return &wire.SendMessageHeader{ProducerGroup: []byte(e.id), Topic: []byte(e.id), DefaultTopic: []byte("TBW102"),
		DefaultTopicQueueNums: 1, BornTimestamp: int64(e.clock()), Properties: encodeProperties(properties...)}
}

// put sends a message whose body is also its id.
func (e *exercise) put(id string, properties ...string) wire.SendMessageResponseHeader {
	return e.putWith(e.sendHeader(append(properties, message.PropertyUniqKey, id)...), []byte(id))
}

func (e *exercise) putWith(h *wire.SendMessageHeader, body []byte) wire.SendMessageResponseHeader {
	r := e.hasCode("a send", e.do(client.Send(h, body)), wire.ResponseSuccess)
	return header[wire.SendMessageResponseHeader](e.simulation, r.Command)
}

// holds waits until queue 0 of a topic has exactly the messages with these ids.
func (e *exercise) holds(topic, want string) (list []record) {
	e.await("the messages of "+topic, want, func() any {
		list, _ = e.readQueue(topic, 0, "*")
		return idsOf(list)
	})
	return list
}

func idsOf(list []record) string {
	var ids []string
	for _, r := range list {
		ids = append(ids, r.id)
	}
	return strings.Join(ids, " ")
}

// connectTo returns a further connection, which the caller closes.
func (e *exercise) connectTo(addr string) *client.Conn {
	conn, err := e.dial(addr)
	for began := time.Now(); err != nil && time.Since(began) < patience; { // the timeout of a dial is short
		e.sleep(time.Second)
		conn, err = e.dial(addr)
	}
	e.equal("the error of a connection to "+addr, err, nil)
	return conn
}

func (e *exercise) doOn(conn *client.Conn, request client.Request) response {
	cmd, err := conn.Do(request, responseTime)
	e.equal(fmt.Sprint("the error of request ", request.Code), err, nil)
	return response{Command: cmd, code: wire.ResponseCode(cmd.Code)}
}

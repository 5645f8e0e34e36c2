package interop

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"regexp"
	"strconv"
	"time"
)

// Request codes sent by the harness (RequestCode in 5.5.0).
const (
	requestUpdateAndCreateTopic = 17
	RequestGetMinOffset         = 31
	RequestRouteInfoByTopic     = 105
	requestBrokerClusterInfo    = 106
	requestResetOffsets         = 222
)

const (
	// CallTimeout limits one request and its response.
	CallTimeout = 5 * time.Second
	responseMax = 16 << 20
	readyPoll   = 50 * time.Millisecond
	// TemplateTopic is the topic whose route a client uses for a topic that does not exist yet.
	TemplateTopic = "TBW102" // its route exists once the broker is registered
)

// Response is a decoded response frame.
type Response struct {
	Code      int               `json:"code"`
	Remark    string            `json:"remark"`
	Version   int               `json:"version"`
	Opaque    int               `json:"opaque"`
	Flag      int               `json:"flag"`
	ExtFields map[string]string `json:"extFields"`
	Body      []byte            `json:"-"`
}

// Call sends one JSON-encoded request on a new connection and returns the response.
func Call(addr string, code int, fields map[string]string, body []byte) (Response, error) {
	conn, err := net.DialTimeout("tcp", addr, CallTimeout)
	if err != nil {
		return Response{}, err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(CallTimeout)); err != nil {
		return Response{}, err
	}
	header, err := json.Marshal(map[string]any{"code": code, "language": "JAVA", "version": 513, "opaque": 1, "flag": 0,
		"extFields": fields, "serializeTypeCurrentRPC": "JSON"})
	if err != nil {
		return Response{}, err
	}
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)+len(body)))
	frame = binary.BigEndian.AppendUint32(frame, uint32(len(header)))
	frame = append(append(frame, header...), body...)
	if _, err := conn.Write(frame); err != nil {
		return Response{}, err
	}
	var prefix [8]byte
	if _, err := io.ReadFull(conn, prefix[:]); err != nil {
		return Response{}, fmt.Errorf("reading the response to request %d: %w", code, err)
	}
	length := int(binary.BigEndian.Uint32(prefix[:4]))
	word := binary.BigEndian.Uint32(prefix[4:])
	headerLength := int(word & 0xFFFFFF)
	if word>>24 != 0 || length > responseMax || headerLength > length-4 {
		return Response{}, fmt.Errorf("response to request %d: a JSON request got frame length %d, header word %#x", code, length, word)
	}
	rest := make([]byte, length-4)
	if _, err := io.ReadFull(conn, rest); err != nil {
		return Response{}, err
	}
	var a Response
	if err := json.Unmarshal(rest[:headerLength], &a); err != nil {
		return Response{}, fmt.Errorf("response to request %d: %w in %q", code, err, rest[:headerLength])
	}
	if a.Opaque != 1 || a.Flag&1 == 0 {
		return Response{}, fmt.Errorf("response to request %d: opaque %d, flag %d", code, a.Opaque, a.Flag)
	}
	a.Body = rest[headerLength:]
	return a, nil
}

// AwaitRegistration polls the name server until it has a route to the broker, or exited is closed.
func AwaitRegistration(nameServer string, within time.Duration, exited <-chan struct{}) error {
	deadline := time.Now().Add(within)
	var last string
	for time.Now().Before(deadline) {
		select {
		case <-exited:
			return fmt.Errorf("exited before it was ready (%s)", last)
		default:
		}
		a, err := Call(nameServer, RequestRouteInfoByTopic, map[string]string{"topic": TemplateTopic, "acceptStandardJsonOnly": "true"},
			nil)
		if err == nil && a.Code == 0 {
			return nil
		}
		last = fmt.Sprintf("last response: code %d, %s, error %v", a.Code, a.Remark, err)
		time.Sleep(readyPoll)
	}
	return fmt.Errorf("no route after %v: %s", within, last)
}

// CreateTopic creates a topic as mqadmin does.
func CreateTopic(broker, topic string, queues int) error {
	a, err := Call(broker, requestUpdateAndCreateTopic, map[string]string{"topic": topic, "defaultTopic": TemplateTopic,
		"readQueueNums": strconv.Itoa(queues), "writeQueueNums": strconv.Itoa(queues), "perm": "6", "topicFilterType": "SINGLE_TAG",
		"topicSysFlag": "0", "order": "false", "attributes": "", "force": "false"}, nil)
	if err != nil {
		return err
	}
	if a.Code != 0 {
		return fmt.Errorf("creating topic %s: code %d, %s", topic, a.Code, a.Remark)
	}
	return nil
}

// queueOffset matches an entry of an offset table, whose keys are objects (fastjson) or strings.
var queueOffset = regexp.MustCompile(`queueId\\?":(\d+)[^}]*\}"?:(\d+)`)

// resetOffsets resets a group to a timestamp as mqadmin does, and returns the new offsets as search
// events.
func resetOffsets(broker string, request Event) (found []Event, err error) {
	a, err := Call(broker, requestResetOffsets, map[string]string{"topic": request.Topic, "group": request.Group,
		"timestamp": strconv.FormatInt(request.TimeMs, 10), "isForce": "true"}, nil)
	if err != nil {
		return nil, err
	}
	if a.Code != 0 {
		return nil, fmt.Errorf("resetting offsets of group %s: code %d, %s", request.Group, a.Code, a.Remark)
	}
	for _, entry := range queueOffset.FindAllSubmatch(a.Body, -1) {
		queue, _ := strconv.Atoi(string(entry[1]))
		offset, _ := strconv.ParseInt(string(entry[2]), 10, 64)
		found = append(found, Event{Scenario: request.Scenario, E: "search", Queue: &queue, Offset: &offset, TimeMs: request.TimeMs})
	}
	return found, nil
}

// CreateGroup creates a consumer group with default settings.
func CreateGroup(broker, group string) error {
	const requestUpdateAndCreateSubscriptionGroup = 200
	a, err := Call(broker, requestUpdateAndCreateSubscriptionGroup, nil, fmt.Appendf(nil, `{"groupName":%q}`, group))
	if err == nil && a.Code != 0 {
		err = fmt.Errorf("creating group %s: code %d, %s", group, a.Code, a.Remark)
	}
	return err
}

package interop

import (
	"fmt"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// RawTimeout limits each read and write of a RawClient.
const RawTimeout = time.Minute

// RawClient adds test shorthands to a wireclient.Conn, for tests that need the codes and bytes that
// real clients hide. A returned command is valid until the next read.
type RawClient struct{ *wireclient.Conn }

// DialRaw connects to a broker or name server, using JSON headers.
func DialRaw(addr string) (*RawClient, error) {
	conn, err := wireclient.Dial(addr, wire.EncodingJSON, 5*time.Second)
	if err != nil {
		return nil, err
	}
	return &RawClient{conn}, nil
}

// Close closes the connection.
func (c *RawClient) Close() { _ = c.Conn.Close() }

// Call sends a request and returns its response, skipping requests from the broker.
func (c *RawClient) Call(code wire.RequestCode, header any, body []byte) (*wire.Command, error) {
	return c.Do(wireclient.Request{Code: code, Header: header, Body: body}, RawTimeout)
}

// Send sends a message and returns the response.
func (c *RawClient) Send(h *wire.SendMessageHeader, body []byte) (*wire.Command, error) {
	return c.Do(wireclient.Send(h, body), RawTimeout)
}

// Pull sends a pull and returns the response.
func (c *RawClient) Pull(h *wire.PullMessageHeader) (*wire.Command, error) {
	return c.Do(wireclient.Pull(h), RawTimeout)
}

// Write sends raw bytes.
func (c *RawClient) Write(b []byte) error { return c.WriteRaw(b, RawTimeout) }

// Receive reads the next frame.
func (c *RawClient) Receive() (*wire.Command, error) { return c.ReadCommand(RawTimeout) }

// SendHeader returns a SEND_MESSAGE_V2 header like the Java client's.
func SendHeader(topic string, queueID int32, properties string) *wire.SendMessageHeader {
	return &wire.SendMessageHeader{ProducerGroup: []byte("RawProducer"), Topic: []byte(topic), DefaultTopic: []byte("TBW102"),
		DefaultTopicQueueNums: 8,
		QueueID:               queueID, BornTimestamp: time.Now().UnixMilli(), Properties: []byte(properties)}
}

// PullHeader returns a pull header like mqadmin's, with an inline "*" subscription.
func PullHeader(topic string, queueID int32, offset int64) *wire.PullMessageHeader {
	return &wire.PullMessageHeader{ConsumerGroup: []byte("TOOLS_CONSUMER"), Topic: []byte(topic), QueueID: queueID, QueueOffset: offset,
		MaxMsgNums: 32, SysFlag: wire.PullSysFlagSubscription, Subscription: []byte("*"), ExpressionType: []byte("TAG")}
}

// ReadQueue calls each for every message from the given offset to the end of the queue, and returns
// the next offset. Gaps, duplicates and CRC mismatches are errors. The view is valid only during
// the call.
func (c *RawClient) ReadQueue(topic string, queueID int32, from int64, each func(*message.View) error) (next int64, err error) {
	next = from
	for {
		cmd, err := c.Pull(PullHeader(topic, queueID, next))
		if err != nil {
			return next, err
		}
		switch wire.ResponseCode(cmd.Code) {
		case wire.ResponseSuccess:
		case wire.ResponsePullNotFound:
			return next, nil
		default:
			return next, fmt.Errorf("pull of %s queue %d at %d: code %d %s", topic, queueID, next, cmd.Code, cmd.Remark)
		}
		for body := cmd.Body; len(body) > 0; {
			var v message.View
			if err := message.ParseView(body, &v); err != nil {
				return next, err
			}
			if !v.CheckCRC() {
				return next, fmt.Errorf("%s queue %d offset %d: wrong body CRC", topic, queueID, v.QueueOffset)
			}
			if int64(v.QueueOffset) != next {
				return next, fmt.Errorf("%s queue %d: offset %d, want %d", topic, queueID, v.QueueOffset, next)
			}
			if err := each(&v); err != nil {
				return next, err
			}
			next++
			body = body[v.Size:]
		}
	}
}

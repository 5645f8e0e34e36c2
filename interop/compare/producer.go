package main

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Each message has a random amount from 1 to 100, which decides the filters that it matches.
const (
	rareTag       = "rare" // of the messages with the amount 1
	sqlExpression = "amount <= 50"
)

var largestMatchingAmount = map[string]byte{"none": 100, "sql": 50, "tag": 1}

// sentMessages records what a broker has acknowledged, and so what each consumer must receive.
type sentMessages struct {
	// Amounts is indexed by topic*queues+queue, and then by offset. It has 0 for an offset that no
	// acknowledgement has named.
	Amounts  [][]byte
	LogBytes int // the highest offset of a record in the log
}

// extended appends zeros to list until it has the length.
func extended[T any](list []T, length int64) []T {
	return append(list, make([]T, max(0, int(length)-len(list)))...)
}

// producer sends to random queues, both to fill a store and for live consumers.
type producer struct {
	storeShape
	conn   *pipeline
	random *rand.Rand
	body   []byte
	sent   sentMessages
}

type pendingSend struct {
	topic, queue int
	amounts      []byte
}

func newProducer(conn *pipeline, shape storeShape) *producer {
	return &producer{storeShape: shape, conn: conn, random: rand.New(rand.NewPCG(1, 1)), body: bytes.Repeat([]byte("x"), shape.size),
		sent: sentMessages{Amounts: make([][]byte, shape.topics*shape.queues)}}
}

func (p *producer) anyTopic() int {
	if p.shares == "skewed" {
		return randomTopic(p.random, p.topics)
	}
	return p.random.IntN(p.topics)
}

// window returns the number of sends in flight.
func (p *producer) window() int { return min(fillWindow, requestBytesMax/p.size) / p.batch }

func propertiesOf(amount byte) []byte {
	tag := "usual"
	if amount == 1 {
		tag = rareTag
	}
	return message.AppendProperty(storeProperties(tag), "amount", strconv.Itoa(int(amount)))
}

func (p *producer) request(send pendingSend) client.Request {
	header := interop.SendHeader(topicName(send.topic), int32(send.queue), "")
	if p.batch == 1 {
		header.Properties = propertiesOf(send.amounts[0])
		return client.Send(header, p.body)
	}
	header.Batch = true
	header.Properties = message.AppendProperty(nil, message.PropertyWait, "true")
	var body []byte
	for _, amount := range send.amounts {
		body = message.AppendBatchElement(body, 0, p.body, propertiesOf(amount))
	}
	return client.Send(header, body)
}

// sendWindow makes one window of sends, and returns the sends that the broker has stored.
func (p *producer) sendWindow(topic func() int) (stored []pendingSend, err error) {
	pending := map[int32]pendingSend{}
	for range p.window() {
		send := pendingSend{topic: topic(), queue: p.random.IntN(p.queues)}
		for range p.batch {
			send.amounts = append(send.amounts, byte(1+p.random.IntN(100)))
		}
		opaque, err := p.conn.write(p.request(send))
		if err != nil {
			return nil, err
		}
		pending[opaque] = send
	}
	err = p.conn.readResponses(func(response *wire.Command) error {
		if wire.ResponseCode(response.Code) == wire.ResponseSystemBusy {
			return nil
		}
		stored = append(stored, pending[response.Opaque])
		return p.record(pending[response.Opaque], response)
	})
	if len(stored) < len(pending) {
		time.Sleep(pollInterval)
	}
	return stored, err
}

func (p *producer) record(send pendingSend, response *wire.Command) error {
	if err := client.Check(wire.RequestSendMessageV2, response); err != nil {
		return err
	}
	var header wire.SendMessageResponseHeader
	if err := wire.DecodeHeader(response, &header); err != nil {
		return err
	}
	amounts := &p.sent.Amounts[send.topic*p.queues+send.queue]
	*amounts = extended(*amounts, header.QueueOffset+int64(p.batch))
	if (*amounts)[header.QueueOffset] != 0 {
		return fmt.Errorf("two sends to queue %d of %s got the offset %d", send.queue, topicName(send.topic), header.QueueOffset)
	}
	copy((*amounts)[header.QueueOffset:], send.amounts)
	// An id ends with the record's offset in the log, as 16 hexadecimal digits.
	at, err := strconv.ParseInt(header.MsgID[max(0, len(header.MsgID)-16):], 16, 64)
	p.sent.LogBytes = max(p.sent.LogBytes, int(at))
	return err
}

package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"
)

// Workload dimensions.
const (
	topic         = "Soak"
	producerCount = 8
	queueCount    = 8
	retryQueue    = queueCount // index of the retry topic's only queue in the checker's tables
	bodyBytes     = 64
)

// delays are the first default delay levels. Producers use levels 1 to 3, and retries any.
var delays = [...]time.Duration{0, time.Second, 5 * time.Second, 10 * time.Second, 30 * time.Second, time.Minute}

const sentLevelMax = 3

// kind is the type of a message and, for a transaction, its outcome.
type kind uint8

const (
	plain            kind = iota
	delayed               // carries a delay level
	timed                 // carries the delay of its level as a timer property
	committed             // transaction, committed immediately
	rolledBack            // transaction, rolled back immediately
	openCommitted         // transaction, committed when checked
	openRolledBack        // transaction, rolled back when checked
	kindsEnd              // number of kinds
	firstHalf        = committed
	delayedPercent   = 5
	timedPercent     = 5
	halfPercent      = 2
	failingPercent   = 1
	transactionKinds = int(kindsEnd - firstHalf)
)

func (k kind) half() bool    { return k >= firstHalf }
func (k kind) visible() bool { return k != rolledBack && k != openRolledBack }

// identity identifies a message. seq counts per producer and queue.
type identity struct {
	producer, queue uint8
	seq             uint32
}

// content is a decoded message body.
type content struct {
	identity
	kind  kind
	level uint8
	born  int64 // epoch ms, before the send
}

var errBody = errors.New("invalid message body")

const bodyMark = 0x50534f41

// appendTo appends the encoded fields and padding derived from them.
func (c content) appendTo(dst []byte) []byte {
	start := len(dst)
	dst = binary.BigEndian.AppendUint32(dst, bodyMark)
	dst = append(dst, c.producer, c.queue, byte(c.kind), c.level)
	dst = binary.BigEndian.AppendUint32(dst, c.seq)
	dst = binary.BigEndian.AppendUint64(dst, uint64(c.born))
	for i := len(dst) - start; i < bodyBytes; i++ {
		dst = append(dst, byte(uint32(i)*31+c.seq))
	}
	return dst
}

// parseContent decodes a body and validates it, including the padding.
func parseContent(body []byte) (content, error) {
	if len(body) != bodyBytes || binary.BigEndian.Uint32(body) != bodyMark {
		return content{}, errBody
	}
	c := content{identity: identity{body[4], body[5], binary.BigEndian.Uint32(body[8:])}, kind: kind(body[6]), level: body[7],
		born: int64(binary.BigEndian.Uint64(body[12:]))}
	switch {
	case c.producer >= producerCount:
		return content{}, fmt.Errorf("%w: there is no producer %d", errBody, c.producer)
	case c.queue >= queueCount:
		return content{}, fmt.Errorf("%w: there is no queue %d", errBody, c.queue)
	case c.kind >= kindsEnd:
		return content{}, fmt.Errorf("%w: there is no kind %d", errBody, c.kind)
	case int(c.level) >= len(delays):
		return content{}, fmt.Errorf("%w: there is no delay level %d", errBody, c.level)
	}
	if want := c.appendTo(nil); string(body) != string(want) {
		return content{}, fmt.Errorf("%w: %x, want %x", errBody, body, want)
	}
	return c, nil
}

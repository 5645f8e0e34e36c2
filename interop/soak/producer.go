package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	producerGroup = "SoakProducers"
	beatEvery     = 10 * time.Second
	redialAfter   = 20 * time.Millisecond
	busyPause     = 10 * time.Millisecond
)

// pace is the send rate. It may be changed concurrently.
type pace struct{ interval atomic.Int64 } // ns between a producer's sends; 0 is unlimited

func (p *pace) set(ratePerSec float64) {
	interval := int64(0)
	if ratePerSec > 0 {
		interval = int64(float64(time.Second) * producerCount / ratePerSec)
	}
	p.interval.Store(interval)
}

// producer sends synchronously, so that its order within a queue is known. All producers share a
// group, so any of them may receive the check for a transaction.
type producer struct {
	w      *harness
	number int
	rng    *rand.Rand
	props  []byte
	body   []byte
}

// run sends until sending is done, and handles transaction checks until ctx is done.
func (p *producer) run(ctx, sending context.Context) {
	for ctx.Err() == nil {
		c, err := p.w.dial(p.number, func(c *client.Client, f *wire.Command) wire.Reply {
			p.handleCheck(c, f)
			return wire.Reply{None: true}
		})
		if err == nil {
			p.work(ctx, sending, c.client)
			c.client.Close()
		}
		sleep(ctx, redialAfter)
	}
}

// work uses one connection until it fails or ctx is done.
func (p *producer) work(ctx, sending context.Context, c *client.Client) {
	beat := wire.EncodeBody(wire.HeartbeatData{ClientID: "producer" + strconv.Itoa(p.number),
		ProducerDataSet: []wire.ProducerData{{GroupName: producerGroup}}})
	lastBeat := time.Time{}
	due := time.Now()
	for ctx.Err() == nil {
		if time.Since(lastBeat) >= beatEvery {
			if _, err := c.Call(context.Background(), wire.RequestHeartBeat, nil, beat); err != nil {
				p.w.reportError(err)
				return
			}
			lastBeat = time.Now()
		}
		if sending.Err() != nil {
			select {
			case <-ctx.Done():
			case <-c.Done():
				return
			case <-time.After(beatEvery):
			}
			continue
		}
		if err := p.send(c); err != nil {
			p.w.reportError(err)
			return
		}
		interval := time.Duration(p.w.pace.interval.Load())
		// Drop missed sends, so that an outage is not followed by a burst.
		due = later(due.Add(interval), time.Now().Add(-interval))
		sleep(sending, time.Until(due))
	}
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// choose picks the kind and delay level of the next message.
func (p *producer) choose() (k kind, level uint8) {
	switch n := p.rng.IntN(100); {
	case n < halfPercent:
		return firstHalf + kind(p.rng.IntN(transactionKinds)), 0
	case n < halfPercent+delayedPercent:
		return delayed, uint8(1 + p.rng.IntN(sentLevelMax))
	case n < halfPercent+delayedPercent+timedPercent:
		return timed, uint8(1 + p.rng.IntN(sentLevelMax))
	}
	return plain, 0
}

// send sends one message; an error ends the connection.
func (p *producer) send(c *client.Client) error {
	k, level := p.choose()
	queue := p.rng.IntN(queueCount)
	now := time.Now()
	m := content{identity: p.w.checker.begin(p.number, queue, k), kind: k, level: level, born: now.UnixMilli()}
	key := fmt.Sprintf("%d-%d-%d-%d", m.producer, m.queue, m.seq, m.born)
	p.body = m.appendTo(p.body[:0])
	p.props = message.AppendProperty(p.props[:0], message.PropertyUniqKey, key)
	sysFlag := message.SysFlagTransactionNotType
	switch {
	case k.half():
		sysFlag = message.SysFlagTransactionPrepared
		p.props = message.AppendProperty(p.props, message.PropertyTransactionPrepared, "true")
		p.props = message.AppendProperty(p.props, message.PropertyProducerGroup, producerGroup)
	case k == timed:
		p.props = message.AppendProperty(p.props, message.PropertyTimerDelayMs, strconv.FormatInt(delays[level].Milliseconds(), 10))
	case level > 0:
		p.props = message.AppendProperty(p.props, message.PropertyDelay, strconv.Itoa(int(level)))
	}
	h := wire.SendMessageHeader{ProducerGroup: []byte(producerGroup), Topic: []byte(topic), DefaultTopic: []byte("TBW102"),
		DefaultTopicQueueNums: queueCount,
		QueueID:               int32(queue), SysFlag: sysFlag, BornTimestamp: m.born, Properties: p.props}
	sent, err := interop.SendMessage(context.Background(), c, &h, p.body)
	if interop.HasCode(err, wire.ResponseSystemBusy) || interop.HasCode(err, wire.ResponseFlowControl) { // not stored
		p.w.refused.Add(1)
		time.Sleep(busyPause) // back off
		return nil
	} else if err != nil {
		return err
	}
	p.w.checker.ack(m.identity)
	if !k.half() {
		return nil
	}
	return p.end(c, m, sent.EndHeader(producerGroup, key, message.SysFlagTransactionNotType), false)
}

// end sends a one-way END_TRANSACTION, as real clients do.
func (p *producer) end(c *client.Client, m content, h wire.EndTransactionRequestHeader, checked bool) error {
	switch {
	case m.kind == committed || checked && m.kind == openCommitted:
		h.CommitOrRollback = message.SysFlagTransactionCommit
	case m.kind == rolledBack || checked && m.kind == openRolledBack:
		h.CommitOrRollback = message.SysFlagTransactionRollback
	}
	if h.CommitOrRollback != 0 {
		p.w.checker.ending(m.identity, time.Now())
	}
	h.ProducerGroup, h.TransactionID, h.FromTransactionCheck = producerGroup, &h.MsgID, &checked
	return c.Oneway(context.Background(), client.Request{Code: wire.RequestEndTransaction, Header: h})
}

// handleCheck resolves a transaction as its body specifies. It writes from the reader goroutine,
// which is acceptable because checks are rare and small.
func (p *producer) handleCheck(c *client.Client, f *wire.Command) {
	if wire.RequestCode(f.Code) != wire.RequestCheckTransactionState {
		return
	}
	var h wire.CheckTransactionStateRequestHeader
	var v message.View
	err := wire.DecodeHeader(f, &h)
	if err == nil {
		err = message.ParseView(f.Body, &v)
	}
	m, bodyErr := parseContent(v.Body)
	if err = errors.Join(err, bodyErr); err != nil || !m.kind.half() || h.MsgID == nil {
		p.w.checker.fail("transaction", "invalid check of %+v (%v)", m, err)
		return
	}
	p.w.checks.Add(1)
	_ = p.end(c, m, wire.EndTransactionRequestHeader{TranStateTableOffset: h.TranStateTableOffset, CommitLogOffset: h.CommitLogOffset,
		MsgID: *h.MsgID}, true)
}

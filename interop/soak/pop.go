package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	popTopic     = "SoakPop"
	popQueues    = 4
	popSendEvery = 5 * time.Millisecond
	popInvisible = 2000 // ms
	popPollTime  = 2000 // ms
)

// popGroups are the plain and the ordered group.
var popGroups = [2]string{"SoakPopPlain", "SoakPopOrdered"}

// popState is what a group has done with a message.
type popState struct {
	hiddenUntil int64 // epoch ms; a lower bound
	times       int32
	answered    bool // an ack was sent
	acked       bool // and confirmed before the handle expired
}

// pops checks that every sent message is acknowledged by both groups, that none returns early or
// after its ack, and that the ordered group gets a message only after it has answered all earlier
// ones. Consumers give back or drop some messages.
type pops struct {
	w *harness

	mu         sync.Mutex
	sent       []int               // numbers of the acknowledged sends
	states     [2]map[int]popState // by group and message number
	byOffset   [popQueues][]int    // message numbers in queue order, as far as the ordered group has come
	answeredTo [popQueues]int      // the ordered group has answered the offsets before this
	copied     map[int]bool        // messages that the plain group has twice
	deliveries int
}

// startPops creates the topic and starts a producer and two consumers per group.
func (w *harness) startPops(ctx, sending context.Context, clients *sync.WaitGroup) (*pops, error) {
	p := &pops{w: w, states: [2]map[int]popState{{}, {}}, copied: map[int]bool{}}
	if err := w.createTopic(popTopic, popQueues); err != nil {
		return nil, err
	}
	number := 0
	clients.Go(func() {
		p.repeat(sending, func(c *client.Client) error {
			sleep(sending, popSendEvery)
			number++
			return p.send(c, number)
		})
	})
	for i := range 4 {
		rng := w.rng(400 + i)
		clients.Go(func() { p.repeat(ctx, func(c *client.Client) error { return p.consume(c, i%2, rng) }) })
	}
	return p, nil
}

// repeat calls step until ctx is done, and reconnects after an error.
func (p *pops) repeat(ctx context.Context, step func(*client.Client) error) {
	for ; ctx.Err() == nil; sleep(ctx, redialAfter) {
		conn, err := p.w.dial(0, nil) // POP needs JSON headers
		if err != nil {
			continue
		}
		for ctx.Err() == nil && err == nil {
			err = step(conn.client)
		}
		conn.client.Close()
		p.w.reportError(err)
	}
}

func (p *pops) send(c *client.Client, number int) error {
	f, err := c.Do(context.Background(), client.Send(&wire.SendMessageHeader{ProducerGroup: []byte(producerGroup), Topic: []byte(popTopic),
		DefaultTopic: []byte("TBW102"), QueueID: int32(number % popQueues)}, []byte(strconv.Itoa(number))))
	if err == nil && f.Code == 0 {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.sent = append(p.sent, number)
	}
	return err
}

func (p *pops) update(group, number int, change func(*popState)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.states[group][number]
	change(&s)
	p.states[group][number] = s
}

// consume pops once and answers the messages.
func (p *pops) consume(c *client.Client, group int, rng *rand.Rand) error {
	popped, err := interop.PopMessages(context.Background(), c, wire.PopMessageRequestHeader{
		ConsumerGroup: popGroups[group], Topic: popTopic, QueueID: -1, MaxMsgNums: 32, InvisibleTime: popInvisible, PollTime: popPollTime,
		Order: group == 1})
	if interop.HasCode(err, wire.ResponseSystemBusy) {
		return nil
	} else if err != nil {
		return err
	}
	p.check(group, popped.PopTime, popped.Messages)
	for i := range popped.Messages {
		if err := p.answer(c, group, popped, &popped.Messages[i], rng.IntN(500)); err != nil {
			return err
		}
	}
	return nil
}

func numberOf(v *message.View) int {
	n, _ := strconv.Atoi(string(v.Body))
	return n
}

// check records the messages of one pop.
func (p *pops) check(group int, popTime int64, views []message.View) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := range views {
		v := &views[i]
		number, startsQueue := numberOf(v), i == 0 || views[i-1].QueueID != v.QueueID
		s := p.states[group][number]
		// The kill may come between a retry and its record, which leaves two copies. An ordered
		// batch is repeated with its acknowledged messages.
		if group == 0 && v.ReconsumeTimes > 0 && v.ReconsumeTimes == s.times && p.w.checker.currentEpoch() > 0 {
			p.copied[number] = true
		}
		mayBeSecondCopy := group == 0 && p.copied[number]
		mayRepeatWithBatch := group == 1 && !startsQueue
		switch {
		case mayBeSecondCopy:
		case s.acked && !mayRepeatWithBatch:
			p.w.checker.fail("pop", "%s got message %d at %d, although it was acknowledged: %+v", popGroups[group], number, popTime, s)
		case !s.answered && popTime < s.hiddenUntil:
			p.w.checker.fail("pop", "%s got message %d at %d, although it was still invisible: %+v", popGroups[group], number, popTime, s)
		}
		p.deliveries++
		p.states[group][number] = popState{hiddenUntil: popTime + popInvisible, times: v.ReconsumeTimes,
			answered: s.answered && (group == 1 || p.copied[number])}
		if group == 0 {
			continue
		}
		list, answered := &p.byOffset[v.QueueID], &p.answeredTo[v.QueueID]
		for int(v.QueueOffset) >= len(*list) {
			*list = append(*list, 0)
		}
		(*list)[v.QueueOffset] = number
		for *answered < len(*list) && p.states[1][(*list)[*answered]].answered {
			*answered++
		}
		if startsQueue && int(v.QueueOffset) > *answered || !startsQueue && v.QueueOffset != views[i-1].QueueOffset+1 {
			p.w.checker.fail("pop order", "offset %d of queue %d came before %d was answered", v.QueueOffset, v.QueueID, *answered)
		}
	}
}

// answer drops, gives back or, most often, acknowledges a message.
func (p *pops) answer(c *client.Client, group int, popped *interop.PopResult, v *message.View, choice int) error {
	number := numberOf(v)
	a := popped.AckHeader(brokerName, v)
	mine := popped.PopTime + popInvisible // another consumer may have the message by now
	switch {
	case choice == 0:
		return nil
	case choice < 5:
		const pause = 100 // ms
		p.update(group, number, func(s *popState) { s.hiddenUntil = min(s.hiddenUntil, time.Now().UnixMilli()+pause) })
		_, err := c.Do(context.Background(), client.Request{Code: wire.RequestChangeMessageInvisibleTime,
			Header: wire.ChangeInvisibleTimeRequestHeader{ConsumerGroup: a.ConsumerGroup, Topic: a.Topic, QueueID: a.QueueID,
				ExtraInfo: a.ExtraInfo, Offset: a.Offset, InvisibleTime: pause}})
		return err
	}
	p.update(group, number, func(s *popState) { s.answered = true })
	f, err := c.Do(context.Background(), client.Request{Code: wire.RequestAckMessage, Header: a})
	if err == nil && f.Code == 0 && time.Now().UnixMilli() < mine {
		p.update(group, number, func(s *popState) { s.acked = s.hiddenUntil == mine })
	}
	return err
}

// missing returns the number of sent messages that a group has not answered.
func (p *pops) missing() (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, number := range p.sent {
		if !p.states[0][number].answered || !p.states[1][number].answered {
			n++
		}
	}
	return n
}

func (p *pops) report() {
	if n := p.missing(); n > 0 {
		p.w.checker.fail("pop", "%d messages are missing", n)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	fmt.Printf("pop: %d sent, %d delivered to two groups\n", len(p.sent), p.deliveries)
}

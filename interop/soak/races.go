package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Some requests take two steps, and another client can come between two instructions. Only real
// threads at full speed get there, so each race below runs for thousands of rounds against a broker
// of its own. Its store is in memory if possible, where a round takes milliseconds.

const (
	raceLoops       = 4 // event loops, and connections besides the administrator's
	raceQueues      = 4
	raceGroup       = "Racers"
	pipelineDepth   = 8 // requests in flight on each connection
	deliveryWait    = 3 * time.Second
	raceSpreadMax   = 2 * time.Millisecond
	sharedMemoryDir = "/dev/shm"
)

// races return an error if they cannot go on, and report violations to the checker.
var races = []struct {
	name string
	run  func(*racer) error
}{
	{"reset", (*racer).resetAgainstPops},
	{"topic", (*racer).topicDeletionAgainstSends},
	{"group", (*racer).groupDeletionAgainstConsumers},
	{"recall", (*racer).recallAgainstDelivery},
	{"transaction", (*racer).decisionAgainstDecision},
}

// racer is the clients of one race.
type racer struct {
	*harness
	ctx    context.Context
	rounds int
	random *rand.Rand // for the goroutine that runs the race
	admin  *client.Client
	conns  []*client.Client // the broker passes them to its loops in turn
}

// runRaces runs the races that o selects, and returns an error that lists the violations.
func runRaces(ctx context.Context, o options) (failed error) {
	if info, err := os.Stat(sharedMemoryDir); err == nil && info.IsDir() {
		o.dir = sharedMemoryDir
	}
	ran := false
	for _, race := range races {
		if o.race != "" && o.race != race.name {
			continue
		}
		ran = true
		began := time.Now()
		if err := runRace(ctx, o, race.run); err != nil {
			failed = errors.Join(failed, fmt.Errorf("race %s: %w", race.name, err))
		}
		fmt.Printf("race %s: %d rounds in %v\n", race.name, o.rounds, time.Since(began).Round(time.Second))
	}
	if !ran {
		return fmt.Errorf("there is no race %q; see --help", o.race)
	}
	return failed
}

func runRace(ctx context.Context, o options, run func(*racer) error) error {
	dir, err := os.MkdirTemp(o.dir, "peregrine-races-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	broker, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: o.binary, Dir: dir, Settings: map[string]string{
		"brokerName": brokerName, "peregrine.eventLoops": strconv.Itoa(raceLoops), "recallMessageEnable": "true",
		"autoCreateTopicEnable": "false", "autoCreateSubscriptionGroup": "false", "messageIndexEnable": "false",
		"mappedFileSizeCommitLog": "33554432", "mappedFileSizeConsumeQueue": "60000",
		"transactionTimeOut": "1", "transactionCheckInterval": "100",
	}})
	if err != nil {
		return err
	}
	defer broker.Stop(syscall.SIGKILL)

	r := &racer{harness: &harness{addr: broker.Addr(), seed: o.seed, checker: newChecker()}, ctx: ctx, rounds: o.rounds}
	r.random = r.rng(0)
	for range raceLoops + 1 {
		conn, err := r.dial(0, nil)
		if err != nil {
			return err
		}
		defer conn.client.Close()
		r.conns = append(r.conns, conn.client)
	}
	r.admin = r.conns[0]
	r.conns = r.conns[1:]
	if err := r.createGroup(raceGroup); err != nil {
		return err
	}
	if err := cmp.Or(run(r), aborted(ctx, broker)); err != nil {
		return fmt.Errorf("%w\n%s", err, broker.Logs())
	}
	if violations, count, _ := r.checker.result(); count > 0 {
		return fmt.Errorf("%d violations, such as: %s", count, violations[0])
	}
	return nil
}

func (r *racer) call(code wire.RequestCode, header any) error {
	_, err := r.admin.Call(r.ctx, code, header, nil)
	return err
}

func (r *racer) createQueues(topic string, queues int32) error {
	return r.call(wire.RequestUpdateAndCreateTopic, interop.TopicHeader(topic, queues))
}

func (r *racer) createGroup(group string) error {
	config := wire.NewSubscriptionGroupConfig(group)
	_, err := r.admin.Call(r.ctx, wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(config))
	return err
}

func (r *racer) send(c *client.Client, topic string, queue int, properties, body string) (interop.SendResult, error) {
	return interop.SendMessage(r.ctx, c, &wire.SendMessageHeader{ProducerGroup: []byte(producerGroup), Topic: []byte(topic),
		DefaultTopic: []byte("TBW102"), QueueID: int32(queue), Properties: []byte(properties)}, []byte(body))
}

const halfProperties = "TRAN_MSG\x01true\x02PGROUP\x01" + producerGroup + "\x02"

// decide ends a transaction, and reports whether the broker has agreed.
func (r *racer) decide(c *client.Client, half interop.SendResult, decision int32) bool {
	_, err := c.Call(r.ctx, wire.RequestEndTransaction, half.EndHeader(producerGroup, "", decision), nil)
	return err == nil
}

func pullOf(group, topic string, queue int, offset int64) *wire.PullMessageHeader {
	return &wire.PullMessageHeader{ConsumerGroup: []byte(group), Topic: []byte(topic), QueueID: int32(queue), QueueOffset: offset,
		MaxMsgNums: 32, SysFlag: wire.PullSysFlagSubscription, Subscription: []byte("*"), ExpressionType: []byte("TAG")}
}

// commit commits an offset, by itself or with a pull. The broker may reject it.
func (r *racer) commit(c *client.Client, group, topic string, queue int, withPull bool) {
	if !withPull {
		_, _ = c.Call(r.ctx, wire.RequestUpdateConsumerOffset,
			wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: int32(queue), CommitOffset: 1}, nil)
		return
	}
	h := pullOf(group, topic, queue, 0)
	h.SysFlag |= wire.PullSysFlagCommitOffset
	h.CommitOffset = 1
	_, _ = c.Do(r.ctx, client.Pull(h))
}

// pop takes messages and acknowledges them. It returns their offsets, and none after an error.
func (r *racer) pop(c *client.Client, group, topic string) (offsets []int64) {
	popped, err := interop.PopMessages(r.ctx, c, wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: -1,
		MaxMsgNums: 32, InvisibleTime: time.Hour.Milliseconds()})
	if err != nil {
		return nil
	}
	for _, v := range popped.Messages {
		offsets = append(offsets, int64(v.QueueOffset))
		_ = c.Oneway(r.ctx, client.Request{Code: wire.RequestAckMessage, Header: popped.AckHeader(brokerName, &v)})
	}
	return offsets
}

// countBodies returns how often queue 0 of a topic has each body.
func (r *racer) countBodies(topic string) (map[string]int, error) {
	counts := map[string]int{}
	for offset := int64(0); ; {
		f, err := r.admin.Do(r.ctx, client.Pull(pullOf(raceGroup, topic, 0, offset)))
		if err != nil || wire.ResponseCode(f.Code) == wire.ResponsePullNotFound {
			return counts, err
		}
		if err := client.Check(wire.RequestPullMessage, f); err != nil {
			return nil, err
		}
		var v message.View
		for body := f.Body; message.ParseView(body, &v) == nil; body = body[v.Size:] {
			counts[string(v.Body)]++
			offset++
		}
	}
}

// expectNothingLeft checks that a new topic of this name would be empty, and the group new to it.
func (r *racer) expectNothingLeft(group, topic string, withMessages bool) error {
	for queue := range int32(raceQueues) {
		query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: queue, SetZeroIfNotFound: new(false)}
		f, err := r.admin.Do(r.ctx, client.Request{Code: wire.RequestQueryConsumerOffset, Header: query})
		if err != nil {
			return err
		}
		if wire.ResponseCode(f.Code) != wire.ResponseQueryNotFound {
			r.checker.fail("offset", "%s has an offset in queue %d of %s after the deletion", group, queue, topic)
		}
		if withMessages {
			continue
		}
		var end wire.OffsetResponseHeader
		f, err = r.admin.Call(r.ctx, wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: topic, QueueID: queue}, nil)
		if err != nil {
			return err
		}
		if err := wire.DecodeHeader(f, &end); err != nil {
			return err
		}
		if end.Offset > 0 {
			r.checker.fail("message", "queue %d of %s has %d messages after its deletion", queue, topic, end.Offset)
		}
	}
	return nil
}

// during runs change while depth goroutines on each connection repeat request. It returns when all
// requests are answered.
func (r *racer) during(depth int, request func(c *client.Client, lane int), change func() error) error {
	var done atomic.Bool
	var lanes sync.WaitGroup
	defer lanes.Wait()
	defer done.Store(true)
	for lane := range depth * len(r.conns) {
		lanes.Go(func() {
			for !done.Load() {
				request(r.conns[lane%len(r.conns)], lane)
			}
		})
	}
	sleep(r.ctx, time.Duration(r.random.Int64N(int64(raceSpreadMax))))
	return change()
}

// resetAgainstPops resets a group again and again while its members pop. No two resets cover the
// same message, so none may come a third time.
func (r *racer) resetAgainstPops() error {
	const topic = "Reset"
	if err := r.createQueues(topic, 1); err != nil {
		return err
	}
	var mu sync.Mutex
	deliveries := map[int64]int{}
	var sent, popped atomic.Int64 // the offsets after the last message
	work := func(c *client.Client, lane int) {
		if lane == 0 {
			if receipt, err := r.send(c, topic, 0, "", "x"); err == nil {
				sent.Store(receipt.QueueOffset + 1)
			}
			return
		}
		offsets := r.pop(c, raceGroup, topic)
		mu.Lock()
		defer mu.Unlock()
		for _, offset := range offsets {
			popped.Store(max(popped.Load(), offset+1))
			if deliveries[offset]++; deliveries[offset] == 3 {
				r.checker.fail("reset", "offset %d was delivered twice after one reset", offset)
			}
		}
	}
	return r.during(1, work, func() error {
		for range r.rounds {
			target := sent.Load() + 1 // a send may be stored and not yet answered
			for deadline := time.Now().Add(callTimeout); popped.Load() <= target; time.Sleep(100 * time.Microsecond) {
				if time.Now().After(deadline) {
					return fmt.Errorf("the group does not get past offset %d", target)
				}
			}
			h := wire.ResetOffsetRequestHeader{Topic: topic, Group: raceGroup, QueueID: new(int32(0)), Offset: &target}
			if err := r.call(wire.RequestInvokeBrokerToResetOffset, h); err != nil {
				return err
			}
		}
		return nil
	})
}

// topicDeletionAgainstSends deletes topics that get every kind of message, and commits.
func (r *racer) topicDeletionAgainstSends() error {
	kinds := []string{"", "DELAY\x011\x02", "TIMER_DELAY_MS\x01200\x02", halfProperties}
	for round := range r.rounds {
		topic := fmt.Sprint("Brief", round)
		properties := kinds[round%len(kinds)]
		if err := r.createQueues(topic, raceQueues); err != nil {
			return err
		}
		var last [pipelineDepth * raceLoops]interop.SendResult
		work := func(c *client.Client, lane int) {
			queue := lane / raceLoops % raceQueues
			if lane < raceLoops {
				r.commit(c, raceGroup, topic, queue, lane%2 == 0)
			} else if receipt, err := r.send(c, topic, queue, properties, "x"); err == nil {
				last[lane] = receipt
			}
		}
		deletion := func() error { return r.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: topic}) }
		if err := r.during(pipelineDepth, work, deletion); err != nil {
			return err
		}
		for _, half := range last {
			if properties == halfProperties && half.MsgID != "" {
				r.decide(r.admin, half, message.SysFlagTransactionCommit)
			}
		}
	}
	sleep(r.ctx, deliveryWait)
	for round := range r.rounds {
		if err := r.expectNothingLeft(raceGroup, fmt.Sprint("Brief", round), false); err != nil {
			return err
		}
	}
	return nil
}

// groupDeletionAgainstConsumers deletes groups and their retry topics, as mqadmin does, while their
// members commit, pop and send messages back.
func (r *racer) groupDeletionAgainstConsumers() error {
	const topic = "Consumed"
	if err := r.createQueues(topic, raceQueues); err != nil {
		return err
	}
	failed, err := r.send(r.admin, topic, 0, "", "x")
	if err != nil {
		return err
	}
	for round := range r.rounds {
		group := fmt.Sprint("Brief", round)
		if err := r.createGroup(group); err != nil {
			return err
		}
		work := func(c *client.Client, lane int) {
			switch kind := lane / raceLoops; kind {
			case 0, 1:
				r.commit(c, group, topic, lane%raceQueues, kind == 0)
			case 2:
				r.pop(c, group, topic)
			default:
				_, _ = c.Call(r.ctx, wire.RequestConsumerSendMsgBack,
					wire.ConsumerSendMsgBackRequestHeader{Offset: failed.CommitLogOffset, Group: group, DelayLevel: 1}, nil)
			}
		}
		deletion := func() error {
			h := wire.DeleteSubscriptionGroupRequestHeader{GroupName: group, CleanOffset: true}
			return cmp.Or(r.call(wire.RequestDeleteSubscriptionGroup, h),
				r.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%RETRY%" + group}))
		}
		if err := r.during(4, work, deletion); err != nil {
			return err
		}
	}
	sleep(r.ctx, deliveryWait)
	for round := range r.rounds {
		group := fmt.Sprint("Brief", round)
		if err := cmp.Or(r.expectNothingLeft(group, topic, true), r.expectNothingLeft(group, "%RETRY%"+group, false)); err != nil {
			return err
		}
	}
	return nil
}

// inLanes runs the rounds on goroutines that share the connections.
func (r *racer) inLanes(lanes int, round func(c *client.Client, number int, random *rand.Rand) error) error {
	errs := make([]error, lanes)
	var running sync.WaitGroup
	for lane := range lanes {
		random := r.rng(1 + lane)
		running.Go(func() {
			for number := lane; number < r.rounds && errs[lane] == nil; number += lanes {
				errs[lane] = round(r.conns[lane%len(r.conns)], number, random)
			}
		})
	}
	running.Wait()
	return cmp.Or(errs...)
}

// expectOnceIf checks that a topic has the number of each round once if it is wanted, and else not.
func (r *racer) expectOnceIf(topic string, wanted []bool) error {
	sleep(r.ctx, deliveryWait)
	counts, err := r.countBodies(topic)
	for number, want := range wanted {
		if got := counts[strconv.Itoa(number)]; err == nil && (got > 1 || want != (got == 1)) {
			r.checker.fail("delivery", "message %d of %s came %d times; the responses promised it: %v", number, topic, got, want)
		}
	}
	return err
}

// recallAgainstDelivery recalls each timer twice at about its due time. It must arrive if and only
// if both recalls fail.
func (r *racer) recallAgainstDelivery() error {
	const topic, lanes, delay = "Recalled", 32, 30 * time.Millisecond
	if err := r.createQueues(topic, 1); err != nil {
		return err
	}
	arrives := make([]bool, r.rounds)
	err := r.inLanes(lanes, func(c *client.Client, number int, random *rand.Rand) error {
		due := time.Now().Add(delay).UnixMilli()
		timer, err := r.send(c, topic, 0, fmt.Sprintf("TIMER_DELIVER_MS\x01%d\x02", due), strconv.Itoa(number))
		arrives[number] = true
		if err != nil || timer.RecallHandle == nil { // it was due on arrival
			return err
		}
		time.Sleep(time.Until(time.UnixMilli(due)) - time.Duration(random.Int64N(int64(raceSpreadMax))))
		h := wire.RecallMessageRequestHeader{Topic: topic, RecallHandle: *timer.RecallHandle}
		recalled := r.both(number, func(c *client.Client, _ int) bool {
			_, err := c.Call(r.ctx, wire.RequestRecallMessage, h, nil)
			return err == nil
		})
		arrives[number] = !recalled[0] && !recalled[1]
		return nil
	})
	if err != nil {
		return err
	}
	return r.expectOnceIf(topic, arrives)
}

// both makes two requests at once, on different connections, and returns which have succeeded.
func (r *racer) both(number int, request func(c *client.Client, i int) bool) (succeeded [2]bool) {
	var running sync.WaitGroup
	for i := range succeeded {
		running.Go(func() { succeeded[i] = request(r.conns[(number+i)%len(r.conns)], i) })
	}
	running.Wait()
	return succeeded
}

// decisionAgainstDecision ends each transaction twice, with a commit and with a commit or a
// rollback, while the broker checks it. It must arrive once if a commit has succeeded.
func (r *racer) decisionAgainstDecision() error {
	const topic, lanes = "Decided", 16
	if err := r.createQueues(topic, 1); err != nil {
		return err
	}

	// A transaction is copied for a check only while its group has a producer.
	beat := wire.HeartbeatData{ClientID: "racer", ProducerDataSet: []wire.ProducerData{{GroupName: producerGroup}}}
	if _, err := r.admin.Call(r.ctx, wire.RequestHeartBeat, nil, wire.EncodeBody(beat)); err != nil {
		return err
	}
	arrives := make([]bool, r.rounds)
	err := r.inLanes(lanes, func(c *client.Client, number int, random *rand.Rand) error {
		half, err := r.send(c, topic, 0, halfProperties, strconv.Itoa(number))
		if err != nil {
			return err
		}
		time.Sleep(time.Duration(random.Int64N(int64(10 * raceSpreadMax))))
		decisions := [2]int32{message.SysFlagTransactionCommit, message.SysFlagTransactionCommit}
		if number%2 == 0 {
			decisions[1] = message.SysFlagTransactionRollback
		}
		succeeded := r.both(number, func(c *client.Client, i int) bool { return r.decide(c, half, decisions[i]) })
		if succeeded == [2]bool{} {
			r.checker.fail("decision", "both decisions of transaction %d have failed", number)
		}
		arrives[number] = succeeded[0] || number%2 == 1
		return nil
	})
	if err != nil {
		return err
	}
	return r.expectOnceIf(topic, arrives)
}

package pop

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"peregrine/broker/groups"
	"peregrine/broker/names"
	"peregrine/broker/offsets"
	"peregrine/broker/topics"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/wire"
)

var (
	errHeldFull = wire.NewError(wire.ResponsePollingFull,
		"too many pops are waiting (popPollingSize, maxPopPollingSize or the memory limit); try again later")
	errStateFull = wire.NewError(wire.ResponsePollingFull,
		"too many unacknowledged messages or POP subscriptions; acknowledge messages or raise the memory limit")
	errInvisible = invalid("invisibleTime must be between 0 and 366 days")
	errNotMaster = wire.NewError(wire.ResponseSlaveNotAvailable, "this broker no longer serves as the master; query the route again")
)

func invalid(remark string) *wire.Error { return wire.NewError(wire.ResponseInvalidParameter, remark) }

// Pop fills res. It returns nil and no messages if none came within r.Wait, ctx ended or the broker
// stops; no message is taken once ctx has ended. It creates the group if that is allowed. Errors
// have Apache's codes: TOPIC_NOT_EXIST, SUBSCRIPTION_GROUP_NOT_EXIST, NO_PERMISSION, POLLING_FULL
// and others. All messages of a result have the same PopTime.
//
// Call res.Release when the messages are sent.
func (s *Service) Pop(ctx context.Context, r *Request, res *Result) *wire.Error {
	res.Release()
	switch {
	case r.Count < 1 || r.Count > CountMax:
		return invalid(fmt.Sprintf("maxMsgNums must be between 1 and %d", CountMax))
	case r.Invisible < 0 || r.Invisible > InvisibleMax:
		return errInvisible
	}
	err := s.poll(ctx, &search{r: r, res: res})
	if len(res.Messages) > 0 {
		res.releaseAfter(ctx)
	}
	return err
}

// Notify waits like Pop, but only reports whether there is a message. It ignores r's Count,
// Invisible, FromMin, AttemptsMax, Owner and Turn.
func (s *Service) Notify(ctx context.Context, r *Request) (found bool, err *wire.Error) {
	probe := *r
	probe.Count = 1
	probe.FromMin = true
	probe.AttemptsMax = 0
	probe.Owner = 0
	probe.Turn = nil
	p := search{r: &probe, res: new(Result), probe: true}
	err = s.poll(ctx, &p)
	return p.found, err
}

// poll repeats a search until it finds something or the request ends.
func (s *Service) poll(ctx context.Context, p *search) *wire.Error {
	r := p.r
	if len(r.AttemptID) > attemptIDBytesMax {
		return invalid(fmt.Sprintf("attemptId is longer than %d bytes", attemptIDBytesMax))
	}

	var w *waiter // nil until the pop is held
	var timeout <-chan time.Time
	defer func() {
		if w != nil {
			s.unhold(r)
		}
		// A mark wakes only one pop. If that was this one and it leaves a queue ready, for example
		// after an error, the others would sleep although there are messages.
		if p.sub != nil {
			p.sub.waits.passOn()
		}
	}()

	for {
		p.tryTurn()
		err := s.attempt(ctx, p)
		p.needsTurn = !p.hasTurn
		if !p.found {
			p.returnTurn() // a waiting pop must not hold up the others of its connection
		}
		if err != nil || p.found || r.Wait <= 0 || s.ended(ctx) {
			return err
		}

		// The limits apply once, and the time runs from the first wait. A pop that is woken in vain
		// is neither rejected nor held for longer.
		if w == nil {
			if admitted := s.hold(p.sub, r); !admitted {
				return errHeldFull
			}
			w = &waiter{id: r.QueueID, ordered: r.Ordered, woken: loop.NewSignal()}
			timeout = time.After(min(r.Wait, waitMax))
		}
		if again := s.wait(ctx, p, w, timeout); !again {
			return nil
		}

		// The client's permission may have been revoked during the wait.
		if r.Recheck != nil {
			if err := r.Recheck(); err != nil {
				p.returnTurn()
				return err
			}
		}
	}
}

// tryTurn takes the connection's turn if that is free. Turns keep a client that does not read its
// responses from making messages invisible with all its held pops.
func (p *search) tryTurn() {
	if p.r.Turn == nil {
		p.hasTurn = true // this connection does not limit its pops
	}
	if p.hasTurn {
		return
	}
	select {
	case p.r.Turn <- struct{}{}:
		p.hasTurn = true
	default:
	}
}

// returnTurn frees the connection's turn if this pop has it.
func (p *search) returnTurn() {
	if p.hasTurn && p.r.Turn != nil {
		<-p.r.Turn
		p.hasTurn = false
	}
}

// attempt validates the request and searches once.
func (s *Service) attempt(ctx context.Context, p *search) *wire.Error {
	key := subKey{p.r.Group, p.r.Topic}
	for {
		// This is repeated after each wait, since the topic or the group may have changed
		// meanwhile, and so may the broker's role.
		if !s.isMaster() {
			return errNotMaster
		}
		group, topic, err := s.check(key.group, key.topic, p.r.QueueID, true)
		if err != nil {
			return err
		}

		// Clients choose the names, so a new subscription must fit the quota before it exists.
		sub := s.lock(key, false)
		if sub == nil {
			if !s.state.allows(key.group, subscriptionBytes+queueBytes*int64(topic.Config().ReadQueueNums)) {
				return errStateFull
			}
			sub = s.lock(key, true)
		}

		if done, err := s.searchLocked(ctx, p, sub, group, topic); done {
			return err
		}
	}
}

// searchLocked releases sub.mu. It is not done if the group or the topic has been deleted since the
// request or the subscription looked it up.
func (s *Service) searchLocked(ctx context.Context, p *search, sub *subscription, g *groups.Group, t *topics.Topic) (bool, *wire.Error) {
	defer sub.mu.Unlock()

	// The subscription is new. It remembers which group and topic it is for, and settle charges its
	// memory.
	if sub.topicRef == nil {
		sub.groupRef = g
		sub.topicRef = t
		sub.provisional = true
		sub.settle()
	}

	// Positions in a deleted topic mean nothing in a new one of the same name.
	if sub.orphaned() {
		sub.drop()
		return false, nil
	}

	// This is checked under the lock, for which the pop may have waited long. Messages taken for a
	// client that has gone would stay invisible, or escape the Release of their owner.
	p.sub = sub
	if s.ended(ctx) || !p.hasTurn {
		return true, nil
	}

	// The first real pop decides where the group starts.
	if sub.provisional && !p.probe {
		sub.confirm()
	}
	return true, p.run()
}

// wait blocks until the search should be repeated, and returns false if the request has ended.
func (s *Service) wait(ctx context.Context, p *search, w *waiter, timeout <-chan time.Time) bool {
	var woken <-chan struct{} = w.woken
	var turn chan<- struct{}
	var poll <-chan time.Time

	// In the first three cases a new message would not help. The pop waits for what it lacks,
	// outside the waitList, and passes any wake-up on to a pop that can use it.
	switch {
	case p.needsTurn:
		turn = p.r.Turn
		p.sub.waits.passOn()
	case p.needs > 0:
		woken = s.results.room(p.needs)
		p.sub.waits.passOn()
	case p.unread.fetching():
		woken, poll = p.unread.fetchWait()
		p.sub.waits.passOn()
	default:
		p.sub.waits.park(w)
		defer p.sub.waits.unpark(w)
		if !s.isMaster() { // WakeAll has come too early for this pop
			return true
		}
	}

	select {
	case <-woken:
		return true
	case <-poll:
		return true
	case turn <- struct{}{}:
		p.hasTurn = true
		return true
	case <-timeout:
	case <-ctx.Done():
	case <-s.serving.Done():
	}
	return false
}

func (s *Service) isMaster() bool { return s.o.IsMaster == nil || s.o.IsMaster() }

// WakeAll makes the held pops search again. Call it when Options.IsMaster has become false, so that
// they fail and their clients look for the successor. It does not wait for the disk.
func (s *Service) WakeAll() {
	for _, sub := range s.registry.all() {
		sub.waits.wakeAll()
	}
}

// ended reports whether a pop must take no more messages.
func (s *Service) ended(ctx context.Context) bool { return s.serving.Err() != nil || ctx.Err() != nil }

func heldCost(r *Request) int64 {
	if r.Filter != nil {
		return heldBytes + int64(r.Filter.Bytes())
	}
	return heldBytes
}

// hold admits a pop to waiting.
func (s *Service) hold(sub *subscription, r *Request) bool {
	c := s.config.Load()
	if s.counters.held.Load() >= c.MaxPopPollingSize || sub.waits.count(r.QueueID, false) >= c.PopPollingSize {
		return false
	}

	// Apache RocketMQ's limits count pops. This one counts memory, and keeps one group or client
	// from taking all of it.
	if ok := s.holds.take(sub.group, cmp.Or(r.Client, r.Owner), heldCost(r)); !ok {
		return false
	}
	s.counters.held.Add(1)
	return true
}

func (s *Service) unhold(r *Request) {
	s.counters.held.Add(-1)
	s.holds.add(r.Group, cmp.Or(r.Client, r.Owner), -heldCost(r))
}

// Check validates a read of a topic by a group as Pop does, but creates nothing.
func (s *Service) Check(group, topic string, id message.QueueID) *wire.Error {
	_, _, err := s.check(group, topic, id, false)
	return err
}

// check validates in the order of PopMessageProcessor. With create, it creates the group last, so
// that a rejected request leaves no state.
func (s *Service) check(groupName, topicName string, id message.QueueID, create bool) (*groups.Group, *topics.Topic, *wire.Error) {
	forbidden := func(remark string) *wire.Error { return wire.NewError(wire.ResponseNoPermission, remark) }
	c := s.config.Load()
	topic := s.o.Topics.Find(topicName)
	_, retry := BaseTopic(groupName, topicName)
	switch {
	case int32(c.BrokerPermission)&topics.PermRead == 0:
		return nil, nil, forbidden("the broker[" + c.BrokerIP1 + "] pop message is forbidden")
	case topic == nil:
		return nil, nil, wire.NewError(wire.ResponseTopicNotExist,
			"topic["+names.Quote(topicName)+"] not exist, apply first please! \n"+topics.Hint)
	case topic.Config().Perm&topics.PermRead == 0:
		return nil, nil, forbidden("the topic[" + topicName + "] peeking message is forbidden")
	case id < AnyQueue || int32(id) >= topic.Config().ReadQueueNums:
		return nil, nil, invalid(fmt.Sprintf("queueId[%d] is illegal, topic:[%s] topicConfig.readQueueNums:[%d]",
			id, topicName, topic.Config().ReadQueueNums))
	case create && retry != 0:
		// Two subscriptions would read the same queue and overwrite each other's offset.
		return nil, nil, invalid("topic[" + topicName + "] holds the group's retries; pop their own topic to receive them")
	case create && len(topics.RetryPrefix)+len(groupName)+1+len(topicName) > topics.RetryNameBytesMax:
		// Here and in the next case, an expired message could never be retried.
		return nil, nil, invalid("the names of group and topic are too long to form a retry topic of at most 255 bytes")
	case create && hasIllegalLightName(groupName, topic, topicName):
		return nil, nil, invalid("the names of group and topic have characters that a retry topic cannot have; pull instead")
	case groupName == offsets.TransactionGroup:
		// A pop commits offsets, and this group's are the progress of the transaction checks.
		return nil, nil, forbidden("the offsets of group " + groupName + " are reserved for the broker")
	}

	group := s.o.Groups.Find(groupName)
	if group == nil && create {
		group = s.o.Groups.LookupOrCreate(groupName)
	} else if group == nil {
		group = s.o.Groups.Peek(groupName)
	}
	switch {
	case group == nil:
		return nil, nil, wire.NewError(wire.ResponseSubscriptionGroupNotExist,
			"subscription group ["+names.Quote(groupName)+"] does not exist, \n"+topics.Hint)
	case !group.Config().ConsumeEnable:
		return nil, nil, forbidden("subscription group no permission, " + groupName)
	case s.o.Groups.ReadForbidden(group.NameBytes(), topicName):
		return nil, nil, forbidden("the consumer group[" + groupName + "] is forbidden for topic[" + topicName + "]")
	}
	return group, topic, nil
}

// Held returns the number of pops that wait with this queue id, which may be AnyQueue.
func (s *Service) Held(group, topic string, id message.QueueID) int {
	sub := s.registry.find(subKey{group, topic})
	if sub == nil {
		return 0
	}
	return sub.waits.count(id, false)
}

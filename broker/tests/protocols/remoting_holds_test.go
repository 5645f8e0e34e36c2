package protocols

import (
	"bytes"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/longpoll"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// With a pull held on each of twenty queues, a message wakes only the pull of its own queue. The
// median must be within ten times the 5 ms target, which rules out polling but tolerates a busy
// machine.
func TestMessageWakesOnlyItsQueue(t *testing.T) {
	const queues, rounds = 20, 400
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(SmallFiles))
		consumer, producer := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingBinary)
		producer.CreateTopic("Held", queues)
		var next [queues]int64
		park := func(q int32) {
			consumer.Write(wire.AppendPullRequest(nil, consumer.Encoding, wire.RequestPullMessage, q,
				HeldPullHeader("Held", q, next[q], "*")))
		}
		for q := range int32(queues) {
			park(q)
		}
		testutil.Eventually(t, "held pulls", func() bool { return b.Stats().Held == queues })
		random, took := NewRand(5), make([]time.Duration, 0, rounds)
		for i := range rounds {
			q := random.Int32N(queues)
			began := time.Now()
			producer.MustSend(SendHeader("Held", q, "UNIQ_KEY\x01k\x02"), fmt.Append(nil, i))
			cmd := consumer.Receive()
			took = append(took, time.Since(began))
			if got := Records(t, cmd.Body); cmd.Opaque != q || len(got) != 1 || string(got[0].Body) != fmt.Sprint(i) {
				t.Fatalf("message %d of queue %d: the pull of queue %d returned code %d with %d messages",
					i, q, cmd.Opaque, cmd.Code, len(got))
			}
			next[q]++
			if held := b.Stats().Held; held != queues-1 {
				t.Fatalf("%d other pulls are held", held)
			}
			park(q)
			testutil.Eventually(t, "held pulls", func() bool { return b.Stats().Held == queues })
		}
		slices.Sort(took)
		t.Logf("p50 %v, p99 %v, max %v", took[rounds/2], took[rounds*99/100], took[rounds-1])
		if took[rounds/2] > 50*time.Millisecond || took[rounds-1] > 5*time.Second {
			t.Error("too late")
		}
	})
}

// Eight consumers keep up with producers that send at full speed, and catch up within ten times the
// one-second target afterwards. Latency depends on the machine and is only logged.
func TestConsumptionKeepsUpWithABurst(t *testing.T) {
	const queues = 8
	each := 40_000 / testutil.Scale(10, 1)
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With("mappedFileSizeCommitLog=268435456"))
		Dial(t, b.Addr, wire.EncodingBinary).CreateTopic("Burst", queues)
		var consumed atomic.Int64
		var producers, consumers sync.WaitGroup
		for q := range int32(queues) {
			c := Dial(t, b.Addr, wire.EncodingBinary)
			consumers.Go(func() {
				for offset := int64(0); offset < int64(each); {
					if err := c.WriteRaw(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.Next(),
						HeldPullHeader("Burst", q, offset, "*")), 0); err != nil {
						t.Error(err)
						return
					}
					cmd, err := c.ReadCommand(WaitMax)
					if err != nil || cmd.Code != 0 && wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
						t.Errorf("queue %d at %d: %v, response %+v", q, offset, err, cmd)
						return
					}
					before := offset
					for _, v := range Records(t, cmd.Body) {
						if int64(v.QueueOffset) != offset {
							t.Errorf("queue %d: offset %d, want %d", q, v.QueueOffset, offset)
							return
						}
						offset++
					}
					consumed.Add(offset - before)
				}
			})
			p := NewPipeline(t, b, 64, wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0,
				SendHeader("Burst", q, "UNIQ_KEY\x01k\x02"), make([]byte, 128)))
			producers.Go(func() {
				if err := p.Run(each); err != nil {
					t.Error(err)
				}
			})
		}
		began := time.Now()
		producers.Wait()
		ended := time.Now()
		during := consumed.Load()
		testutil.Eventually(t, "dispatch", func() bool { return b.DispatchLag() == 0 })
		dispatched := time.Since(ended)
		consumers.Wait()
		lag := time.Since(ended)
		t.Logf("%d messages in %v, %d consumed by then; dispatch caught up after %v, consumers after %v",
			queues*each, ended.Sub(began), during, dispatched, lag)
		if during < int64(queues*each/10) { // nearly all on an idle machine
			t.Errorf("consumers had %d of %d messages when the burst ended", during, queues*each)
		}
		if lag > 10*time.Second {
			t.Errorf("consumers caught up %v after the burst", lag)
		}
	})
}

// One message in a thousand matches. Each arrives in order within ten times the 100 ms target, and
// the others do not wake the pull.
func TestRareTagsArrivePromptly(t *testing.T) {
	const every = 1_000
	messages := testutil.Rounds(4_000, 20_000)
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(AsyncFlush, "mappedFileSizeCommitLog=67108864"))
		consumer, producer := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingBinary)
		producer.CreateTopic("Rare", 1)
		sent := make(chan time.Time, messages/every)
		go func() {
			for i := range messages {
				tag := "Other"
				if i%every == every-1 {
					tag = "Want"
				}
				response, err := producer.TrySend(SendHeader("Rare", 0, "UNIQ_KEY\x01k\x02TAGS\x01"+tag+"\x02"), fmt.Append(nil, i))
				if err != nil || response.Code != 0 {
					t.Errorf("send %d: %v", i, err)
					close(sent)
					return
				}
				if tag == "Want" {
					sent <- time.Now()
				}
			}
		}()
		offset, pulls, last := int64(0), 0, time.Duration(0)
		for want := every - 1; want < messages; {
			pulls++
			cmd := consumer.Pull(HeldPullHeader("Rare", 0, offset, "Want"))
			arrived := time.Now()
			if code := wire.ResponseCode(cmd.Code); code != wire.ResponseSuccess && code != wire.ResponsePullNotFound &&
				code != wire.ResponsePullRetryImmediately {
				t.Fatalf("pull at %d: %d %s", offset, cmd.Code, cmd.Remark)
			}
			for _, v := range Records(t, cmd.Body) {
				if string(v.Body) != fmt.Sprint(want) {
					t.Fatalf("got %s, want %d", v.Body, want)
				}
				want += every
				last = max(last, arrived.Sub(<-sent))
			}
			next, _ := cmd.GetExt("nextBeginOffset")
			before := offset
			if _, err := fmt.Sscan(string(next), &offset); err != nil || offset <= before {
				t.Fatalf("pull at %d has next offset %q", before, next)
			}
		}
		woken := b.Stats().Woken
		t.Logf("%d pulls, %d of them held and woken, the latest message after %v", pulls, woken, last)
		if last > time.Second {
			t.Errorf("a message took %v", last)
		}
		// A held pull is woken once per match and once per SkippedUnitsMax other messages. Pulls
		// that find units immediately depend on timing and are not counted.
		if most := uint64(messages/every + messages/longpoll.SkippedUnitsMax); woken > most {
			t.Errorf("held pulls were woken %d times for %d messages, at most %d expected", woken, messages/every, most)
		}
	})
}

// A held pull uses its member's current subscription. With its old filter it would time out and
// then skip the newly subscribed message.
func TestHeldPullFollowsItsMembersSubscription(t *testing.T) {
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(SmallFiles))
		consumer, producer := b.Connect(), b.Connect()
		producer.CreateTopic("T", 2)
		consumer.Join("g", "consumer", "T", "old", 1)
		h := HeldPullHeader("T", 1, 0, "")
		h.ConsumerGroup, h.SysFlag, h.Subscription, h.SubVersion = []byte("g"), wire.PullSysFlagSuspend, nil, 1
		consumer.Write(wire.AppendPullRequest(nil, consumer.Encoding, wire.RequestPullMessage, 100, h))
		testutil.Eventually(t, "held pulls", func() bool { return b.Stats().Held == 1 })
		producer.MustSend(SendHeader("T", 1, "TAGS\x01new\x02"), []byte("m"))
		producer.Drain("T", 1, 0, 1)
		if held := b.Stats().Held; held != 1 {
			t.Fatalf("%d pulls are held, although the group does not subscribe to the tag yet", held)
		}
		consumer.Write(wire.AppendRequest(nil, consumer.Encoding, wire.RequestHeartBeat, 101, 0, wire.LanguageJava, wire.Version, nil,
			[]byte(`{"clientID":"consumer","consumerDataSet":[{"groupName":"g","subscriptionDataSet":`+
				`[{"topic":"T","subString":"new","tagsSet":["new"],"subVersion":2}]}]}`)))
		for {
			cmd := consumer.Receive()
			if !cmd.IsResponse() || cmd.Opaque == 101 {
				continue // a rebalance notification, or the response to the heartbeat
			}
			if got := Records(t, cmd.Body); cmd.Opaque != 100 || len(got) != 1 || string(got[0].Body) != "m" {
				t.Errorf("response to %d: code %d %s with %d messages", cmd.Opaque, cmd.Code, cmd.Remark, len(got))
			}
			return
		}
	})
}

// A permission that is revoked while a pull is held applies to that pull.
func TestHeldPullIsForbiddenLater(t *testing.T) {
	b := Start(t, With(SmallFiles))
	admin := Dial(t, b.Addr, wire.EncodingJSON)
	topic := func(name string, perm, queues int32) {
		b.UpdateTopic(wire.TopicConfig{TopicName: name, ReadQueueNums: queues, WriteQueueNums: 1, Perm: perm}, "")
	}
	for name, c := range map[string]struct {
		forbid func(name string)
		code   wire.ResponseCode
		remark string
	}{
		"Perm": {func(name string) { topic(name, 2, 1) }, wire.ResponseNoPermission, "the topic[Perm] pulling message is forbidden"},
		"Fewer": {func(name string) { topic(name, 6, 0) }, wire.ResponseInvalidParameter,
			"queueId[0] is illegal, topic:[Fewer] topicConfig.readQueueNums:[0]"},
		"Group": {func(name string) {
			admin.Request(wire.RequestUpdateAndCreateSubscriptionGroup, []byte(`{"groupName":"`+name+`","consumeEnable":false}`))
		}, wire.ResponseNoPermission, "subscription group no permission, Group"},
	} {
		topic(name, 6, 1)
		consumer := Dial(t, b.Addr, wire.EncodingJSON)
		h := HeldPullHeader(name, 0, 0, "*")
		h.ConsumerGroup = []byte(name)
		consumer.Write(wire.AppendPullRequest(nil, consumer.Encoding, wire.RequestPullMessage, 100, h))
		testutil.Eventually(t, "held pulls", func() bool { return b.Stats().Held == 1 })
		c.forbid(name)
		admin.MustSend(SendHeader(name, 0, ""), []byte("m"))
		if cmd := consumer.Receive(); wire.ResponseCode(cmd.Code) != c.code || string(cmd.Remark) != c.remark || len(cmd.Body) != 0 {
			t.Errorf("%s: code %d %q with %d bytes, want %d %q", name, cmd.Code, cmd.Remark, len(cmd.Body), c.code, c.remark)
		}
	}
}

// Dispatch applies only so many filters. The other pulls look for themselves, and no client can
// tell.
func TestThousandsOfHeldPullsWithTags(t *testing.T) {
	const pulls = 5000
	b, producer := Start(t).ConnectWithTopic()
	c := Dial(t, b.Addr, wire.EncodingBinary)
	producer.MustSend(SendHeader("T", 0, ""), []byte("first"))
	producer.Drain("T", 0, 0, 1)
	pull := wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, HeldPullHeader("T", 0, 1, "wanted"))
	c.Write(bytes.Repeat(pull, pulls))
	testutil.Eventually(t, "the holds", func() bool { return b.Stats().Held == pulls })

	began := time.Now()
	producer.MustSend(SendHeader("T", 0, "TAGS\x01other\x02"), []byte("other"))
	testutil.Eventually(t, "the wake-ups", func() bool { return b.Stats().Woken > pulls/2 })
	producer.MustSend(SendHeader("T", 0, "TAGS\x01wanted\x02"), []byte("wanted"))
	for range pulls {
		code, next, bodies := PullResult(t, c.Receive())
		hasTimedOut := code == wire.ResponsePullRetryImmediately && next == 2 && time.Since(began) > 900*time.Millisecond
		if bodies != " wanted" && !hasTimedOut {
			t.Fatalf("code %d, next offset %d, messages %q", code, next, bodies)
		}
	}
}

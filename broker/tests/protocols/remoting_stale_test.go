package protocols

import (
	"fmt"
	"testing"
	"time"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// committingPull is a pull of a push consumer that has finished the messages before committed.
func committingPull(offset, committed int64) *wire.PullMessageHeader {
	h := pushPull(offset, 1)
	h.SysFlag, h.CommitOffset = wire.PullSysFlagCommitOffset, committed
	return h
}

// commitOneway commits as a consumer does every few seconds, and returns the group's offset.
func commitOneway(c *Client, offset int64) string {
	h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", CommitOffset: offset}
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestUpdateConsumerOffset, c.Next(), wire.FlagOneway, wire.LanguageJava,
		wire.Version, h, nil))
	c.MustCall(wire.RequestGetMinOffset, wire.TopicQueueRequestHeader{Topic: "T"}, "") // it waits for the commit
	query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T"}
	stored, _ := c.MustCall(wire.RequestQueryConsumerOffset, query, "").GetExt("offset")
	return string(stored)
}

func TestConsumerOfARecreatedTopicContinuesAtItsStart(t *testing.T) {
	t.Parallel()
	for name, bodies := range map[string][]string{"shorter": {"n1"}, "as long": {"n1", "n2"}, "longer": {"n1", "n2", "n3"}} {
		t.Run(name, func(t *testing.T) {
			b := Start(t)
			sendTagged(b, "o1", "o2")
			c := joinWithTags(b, "a", 1, "*")
			c.MustCall(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, "")
			ExpectPull(t, c.Pull(pushPull(0, 1)), "code 0 next 2 o1 o2")
			b.Connect().DeleteTopic("T")
			sendTagged(b, bodies...)

			testutil.Equal(t, "the offset after a stale commit", commitOneway(c, 2), "0")
			// Another client of the process asks about its topic, and one response is lost.
			c.MustCall(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "Other"}, "")
			ExpectPull(t, c.Pull(committingPull(2, 2)), "code 21 next 0")
			ExpectPull(t, c.Pull(committingPull(2, 2)), "code 21 next 0")
			testutil.Equal(t, "the offset after a late commit", commitOneway(b.Connect(), 2), "0")
			_, next, _ := PullResult(t, c.Pull(committingPull(0, 0)))
			testutil.Equal(t, "the next offset", next, int64(len(bodies)))
			testutil.Equal(t, "the offset after a valid commit", commitOneway(c, 1), "1")
		})
	}
}

func TestConsumerContinuesWhereTheLogWasCut(t *testing.T) {
	t.Parallel()
	askForEnd := func(c *Client) { c.MustCall(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, "") }
	restart := func(b *Broker, c *Client) *Client {
		b.Restart(b.Disk)
		return joinWithTags(b, "a", 1, "*")
	}
	otherPulls := func(count int32) func(*Broker, *Client) *Client {
		return func(b *Broker, c *Client) *Client {
			h := committingPull(3, 1)
			h.MaxMsgNums = count
			joinWithTags(b, "b", 1, "*").Pull(h)
			return c
		}
	}
	const moved = wire.ResponsePullOffsetMoved

	// The consumer has pulled five messages. The broker has kept three, and stored four more. The
	// group's offset is 1.
	for _, c := range []struct {
		name       string
		prepare    func(*Broker, *Client) *Client
		pull, want int64
		committed  int64
		code       wire.ResponseCode
	}{
		{name: "finished", pull: 5, committed: 5, code: moved, want: 3},
		{name: "unfinished", pull: 5, committed: 2, code: moved, want: 2},
		{name: "not beyond the cut", pull: 3, committed: 2, want: 7},
		{name: "away until a second restart", pull: 5, committed: 5, code: moved, want: 1, prepare: restart},
		{name: "away until a third restart", pull: 5, committed: 5, code: moved, want: 1, prepare: func(b *Broker, c *Client) *Client {
			return restart(b, restart(b, c))
		}},
		{name: "back before a second restart", pull: 5, committed: 5, want: 7, prepare: func(b *Broker, c *Client) *Client {
			c.Pull(committingPull(3, 1))
			return restart(b, c)
		}},
		{name: "sent back before a third restart", pull: 5, committed: 1, want: 7, prepare: func(b *Broker, c *Client) *Client {
			c = restart(b, c)
			c.Pull(committingPull(5, 5))
			c.Pull(committingPull(1, 1))
			return restart(b, c)
		}},
		{name: "away while its topic was created again", pull: 1, committed: 1, code: moved, prepare: func(b *Broker, c *Client) *Client {
			c.DeleteTopic("T")
			sendTagged(b, "n1", "n2")
			c = restart(b, c)
			inOtherQueue := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: 1}
			c.MustCall(wire.RequestUpdateConsumerOffset, inOtherQueue, "")
			return c
		}},
		{name: "keeps its offsets itself", pull: 3, committed: -1, want: 7, prepare: restart},
		{name: "another member has not got as far", pull: 5, committed: 5, code: moved, want: 3, prepare: otherPulls(1)},
		{name: "another member was given the offset", pull: 5, committed: 2, want: 7, prepare: otherPulls(2)},
		{name: "has asked for the end", pull: 5, committed: 5, code: moved, want: 3, prepare: func(_ *Broker, c *Client) *Client {
			askForEnd(c)
			return c
		}},
		{name: "sought", pull: 5, committed: 5, want: 7, prepare: func(_ *Broker, c *Client) *Client {
			c.MustCall(wire.RequestGetMinOffset, wire.TopicQueueRequestHeader{Topic: "T"}, "")
			askForEnd(c)
			return c
		}},
		{name: "deleted group", pull: 5, committed: 5, want: 7, prepare: func(_ *Broker, c *Client) *Client {
			c.Pull(pushPull(3, 1))
			c.MustCall(wire.RequestDeleteSubscriptionGroup,
				wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G", CleanOffset: true}, "")
			return c
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := Start(t, OnDisk(faultfs.New()))
			sendTagged(b, "o1", "o2", "o3")
			consumer := joinWithTags(b, "a", 1, "*")
			ExpectPull(t, consumer.Pull(committingPull(0, 0)), "code 0 next 3 o1 o2 o3")
			testutil.Equal(t, "the group's offset", commitOneway(consumer, 1), "1")
			consumer = restart(b, consumer)
			sendTagged(b, "n1", "n2", "n3", "n4")
			if c.prepare != nil {
				consumer = c.prepare(b, consumer)
			}
			code, next, _ := PullResult(t, consumer.Pull(committingPull(c.pull, c.committed)))
			testutil.Equal(t, "the code", code, c.code)
			testutil.Equal(t, "the next offset", next, c.want)
		})
	}
}

func TestConsumerOfALostStoreContinuesAtTheStart(t *testing.T) {
	t.Parallel()
	b := Start(t)
	sendTagged(b, "n1", "n2", "n3")
	ExpectPull(t, joinWithTags(b, "a", 1, "*").Pull(committingPull(2, 2)), "code 21 next 0")
}

// These clients commit before their first heartbeat to the restored broker, and wait for the
// response as a tool does.
func TestStaleCommitIsNotStoredWhicheverClientSendsIt(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		language wire.Language
		version  int32
		want     string
	}{
		"the Go client":   {wire.LanguageGo, 317, "3"},
		"the C++ client":  {wire.LanguageCPP, 63, "3"},
		"the Node client": {wire.LanguageJava, 121, "3"},
		"mqadmin":         {wire.LanguageJava, wire.Version, "5"},
		"our own tools":   {wire.LanguageGo, wire.Version, "5"},
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, OnDisk(faultfs.New()))
			sendTagged(b, "o1", "o2", "o3")
			ExpectPull(t, joinWithTags(b, "a", 1, "*").Pull(committingPull(0, 0)), "code 0 next 3 o1 o2 o3")
			b.Restart(b.Disk)
			sendTagged(b, "n1", "n2", "n3", "n4")
			client := b.Connect()
			commit := func(offset int64) (isStored bool) {
				h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", CommitOffset: offset}
				client.Write(wire.AppendRequest(nil, client.Encoding, wire.RequestUpdateConsumerOffset, client.Next(), 0, c.language,
					c.version, h, nil))
				return client.Receive().Code == 0
			}
			testutil.Equal(t, "whether an offset before the cut is stored", commit(3), true)
			testutil.Equal(t, "whether an offset behind the cut is stored", commit(5), c.want == "5")
			query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T"}
			stored, _ := client.MustCall(wire.RequestQueryConsumerOffset, query, "").GetExt("offset")
			testutil.Equal(t, "the group's offset", string(stored), c.want)
			testutil.Equal(t, "whether the rejection is logged", b.Log.Count("rejected a consumer offset") > 0, c.want != "5")
		})
	}
}

// The Java client before 4.5 asks the VIP port where to start, and pulls from the ordinary port.
func TestConsumerStartsWhereTheVIPPortHasToldIt(t *testing.T) {
	t.Parallel()
	b := Start(t)
	sendTagged(b, "o1", "o2")
	vip := Dial(t, b.Gateway().Bound(frontend.PortFast).String(), wire.EncodingJSON)
	vip.MustCall(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, "")
	sendTagged(b, "n1")
	ExpectPull(t, joinWithTags(b, "a", 1, "*").Pull(pushPull(2, 1)), "code 0 next 3 n1")

	// That excuses no push consumer of a group which has not asked for its start.
	stale := PullHeader("T", 0, 2, "*")
	stale.SysFlag, stale.CommitOffset = stale.SysFlag|wire.PullSysFlagCommitOffset, 2
	ExpectPull(t, b.Connect().Pull(stale), "code 21 next 0")
}

func TestPullConsumerCommitsAnOffsetBeforeTheEndThatItWasTold(t *testing.T) {
	t.Parallel()
	b := Start(t)
	sendTagged(b, "m1", "m2", "m3")
	c := b.Connect()
	c.Request(wire.RequestHeartBeat, []byte(`{"clientID":"a","consumerDataSet":[{"groupName":"G","consumeType":"CONSUME_ACTIVELY"}]}`))
	c.MustCall(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, "")
	testutil.Equal(t, "the group's offset", commitOneway(c, 2), "2")
}

func TestMemberFollowsAResetThatWasPushedToIt(t *testing.T) {
	t.Parallel()
	b := Start(t, With("useServerSideResetOffset=false"))
	b.Connect().CreateTopic("T", 1)
	sendTagged(b, "o1", "o2")
	member := joinWithTags(b, "a", 1, "*")
	testutil.Equal(t, "the group's offset", commitOneway(member, 0), "0")
	reset := wire.ResetOffsetRequestHeader{Topic: "T", Group: "G", Timestamp: -1, IsForce: true}
	b.Connect().MustCall(wire.RequestInvokeBrokerToResetOffset, reset, "")
	sendTagged(b, "n1")
	ExpectPull(t, joinWithTags(b, "b", 1, "*").Pull(committingPull(2, 2)), "code 0 next 3 n1")
}

func TestEachBroadcastingMemberIsSentBack(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, lasting)
		join := func(id string) *Client {
			c := b.Connect()
			c.Request(wire.RequestHeartBeat, fmt.Appendf(nil, `{"clientID":%q,"consumerDataSet":[{"groupName":"G",`+
				`"messageModel":"BROADCASTING","subscriptionDataSet":[{"topic":"T","subString":"*","subVersion":1}]}]}`, id))
			return c
		}
		sendTagged(b, "n1", "n2", "n3")
		first, second := join("first"), join("second")
		for _, member := range []*Client{first, second} {
			ExpectPull(t, member.Pull(pushPull(2, 1)), "code 21 next 0")
			ExpectPull(t, member.Pull(pushPull(0, 1)), "code 0 next 3 n1 n2 n3")
		}
		ExpectPull(t, first.Pull(pushPull(3, 1)), "code 19 next 3")

		waitAsMembers(11*time.Minute, first, second)
		ExpectPull(t, join("second").Pull(pushPull(3, 1)), "code 19 next 3")
	})
}

func TestMemberMayHaveReadOnAtASlave(t *testing.T) {
	t.Parallel()
	for setting, want := range map[string]string{"slaveReadEnable=true": "code 0 next 3 m3", "slaveReadEnable=false": "code 21 next 0"} {
		b := Start(t, With(setting))
		sendTagged(b, "m1", "m2", "m3")
		first := committingPull(0, 0)
		first.MaxMsgNums = 1
		joinWithTags(b, "a", 1, "*").Pull(first)
		ExpectPull(t, joinWithTags(b, "a", 1, "*").Pull(committingPull(2, 2)), want)
	}
}

package broker_test

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestSQLPulls(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c, member := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	c.SendNumbered("T", "", 1, 2, 3, 4)
	c.Drain("T", 0, 0, 4)
	check := func(expression string) *wire.Command {
		return c.Call(wire.RequestCheckClientConfig, nil, []byte(`{"subscriptionData":`+SQLSubscription("T", expression, 0)+`}`))
	}
	inline := func(expression string) *wire.PullMessageHeader { return SQLPull(PullHeader("T", 0, 0, expression)) }
	ExpectRemark(t, check("n > 1"), wire.ResponseSystemError, PropertyFilter)
	ExpectRemark(t, c.Pull(inline("n > 1")), wire.ResponseSystemError, PropertyFilter)
	ExpectRemark(t, c.Pull(member.JoinSQL("n > 3", 1)), wire.ResponseSystemError, PropertyFilter)
	ExpectRemark(t, c.Call(wire.RequestUpdateBrokerConfig, nil, []byte(PropertyFilter)), wire.ResponseSuccess, "")

	const invalid = `unexpected ">" at position 5`
	ExpectRemark(t, check("n > 1"), wire.ResponseSuccess, "")
	ExpectRemark(t, check("n > > 1"), wire.ResponseSubscriptionParseFailed, invalid)
	for range 2 { // before and after the expression is parsed
		ExpectPull(t, c.Pull(inline("n BETWEEN 2 AND 3")), "code 0 next 4 2 3")
		ExpectPull(t, c.Pull(inline("n = 9")), "code 20 next 4")
		ExpectPull(t, c.Pull(member.JoinSQL("n > 3", 1)), "code 0 next 4 4")
		h := inline("n > > 1")
		h.ConsumerGroup, h.SysFlag, h.CommitOffset = []byte("new"), h.SysFlag|wire.PullSysFlagCommitOffset, 1
		ExpectRemark(t, c.Pull(h), wire.ResponseSubscriptionParseFailed, invalid)
		if _, committed := b.Parts().Offsets.Query(h.ConsumerGroup, h.Topic, 0); committed ||
			b.Parts().Groups.Lookup(h.ConsumerGroup) != nil {
			t.Error("a rejected pull has left state behind")
		}
	}
	h := inline("n <> 1")
	h.MaxMsgNums, h.SysFlag, h.CommitOffset = 2, h.SysFlag|wire.PullSysFlagCommitOffset, 1
	ExpectPull(t, c.Pull(h), "code 0 next 3 2 3")
	if offset, _ := b.Parts().Offsets.Query(h.ConsumerGroup, h.Topic, 0); offset != 1 {
		t.Errorf("offset %d is committed, want 1", offset)
	}
	ExpectRemark(t, c.Pull(member.JoinSQL("n > > 1", 2)), wire.ResponseFilterDataNotExist, invalid)
	testutil.Eventually(t, "the count of pulled messages", func() bool { return b.Stats().Pulled >= 4+8 })
}

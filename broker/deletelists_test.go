package broker

import (
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestBatchDeletion(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	for _, name := range []string{"Kept", "A", "B"} {
		b.addTopic(name, "", 1)
		b.updateGroup(`{"groupName":"` + name + `"}`)
		b.admin.expectReply(0, wire.RequestUpdateConsumerOffset,
			wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: name, Topic: "Kept"}, "")
	}
	const ofTopics, ofGroups = wire.RequestDeleteTopicInBrokerList, wire.RequestDeleteSubscriptionGroupList
	for _, list := range []string{`null`, `[]`, `["Kept"," "]`, `[` + strings.Repeat(`"Kept",`, 1000) + `"A"]`} {
		b.admin.expectReply(wire.ResponseInvalidParameter, ofTopics, nil, `{"topicList":`+list+`}`)
		b.admin.expectReply(wire.ResponseInvalidParameter, ofGroups, nil, `{"groupNameList":`+list+`}`)
	}
	b.admin.expectReply(wire.ResponseInvalidParameter, ofTopics, nil, `{"topicList":["Kept","TBW102"]}`)
	b.admin.expectReply(0, ofTopics, nil, `{"topicList":["A","Unknown","B","A"]}`)
	b.admin.expectReply(0, ofGroups, nil, `{"groupNameList":["A","Unknown","B"],"cleanOffset":true}`)
	for name, want := range map[string]bool{"Kept": true, "A": false, "B": false} {
		got := [...]bool{b.topics.Find(name) != nil, b.groups.Find(name) != nil, len(b.offsets.TopicsOf(name)) > 0}
		if got != [...]bool{want, want, want} {
			t.Errorf("%s: topic, group and offsets exist: %v", name, got)
		}
	}
}

func TestBatchDeletionEndsHeldPulls(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("Gone", "", 1)
	c := dial(t, b.addr, wire.EncodingBinary)
	c.write(longPollFrame("Gone"))
	testutil.Eventually(t, "the hold", func() bool { return b.polls.Held() == 1 })
	b.admin.expectReply(0, wire.RequestDeleteTopicInBrokerList, nil, `{"topicList":["Gone"]}`)
	c.expectCode(wire.ResponseTopicNotExist)
}

func TestBatchDeletionNeedsPermissionForEachName(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.updateGroup(`{"groupName":"G"}`)
	c := b.addUser("tenant", "Allow Topic:T Delete", "Allow Group:G Delete")
	before := b.fingerprint()
	for _, foreign := range []string{"Other", "%RETRY%Other", "%DLQ%Other", "%LMQ%$Other$a"} {
		c.expectReply(denied, wire.RequestDeleteTopicInBrokerList, nil, `{"topicList":["T","`+foreign+`"]}`)
		c.expectReply(denied, wire.RequestDeleteSubscriptionGroupList, nil, `{"groupNameList":["G","`+foreign+`"]}`)
	}
	if b.fingerprint() != before {
		t.Error("a denied request has deleted something")
	}
	c.expectReply(0, wire.RequestDeleteTopicInBrokerList, nil, `{"topicList":["T"]}`)
	c.expectReply(0, wire.RequestDeleteSubscriptionGroupList, nil, `{"groupNameList":["G"]}`)
}

package broker_test

import (
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

func TestBatchDeletion(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	for _, name := range []string{"Kept", "A", "B"} {
		b.AddTopic(name, "", 1)
		b.UpdateGroup(`{"groupName":"` + name + `"}`)
		b.Admin.ExpectReply(0, wire.RequestUpdateConsumerOffset,
			wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: name, Topic: "Kept"}, "")
	}
	const ofTopics, ofGroups = wire.RequestDeleteTopicInBrokerList, wire.RequestDeleteSubscriptionGroupList
	for _, list := range []string{`null`, `[]`, `["Kept"," "]`, `[` + strings.Repeat(`"Kept",`, 1000) + `"A"]`} {
		b.Admin.ExpectReply(wire.ResponseInvalidParameter, ofTopics, nil, `{"topicList":`+list+`}`)
		b.Admin.ExpectReply(wire.ResponseInvalidParameter, ofGroups, nil, `{"groupNameList":`+list+`}`)
	}
	b.Admin.ExpectReply(wire.ResponseInvalidParameter, ofTopics, nil, `{"topicList":["Kept","TBW102"]}`)
	b.Admin.ExpectReply(0, ofTopics, nil, `{"topicList":["A","Unknown","B","A"]}`)
	b.Admin.ExpectReply(0, ofGroups, nil, `{"groupNameList":["A","Unknown","B"],"cleanOffset":true}`)
	for name, want := range map[string]bool{"Kept": true, "A": false, "B": false} {
		got := [...]bool{b.Parts().Topics.Find(name) != nil, b.Parts().Groups.Find(name) != nil, len(b.Parts().Offsets.TopicsOf(name)) > 0}
		if got != [...]bool{want, want, want} {
			t.Errorf("%s: topic, group and offsets exist: %v", name, got)
		}
	}
}

func TestBatchDeletionNeedsPermissionForEachName(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.UpdateGroup(`{"groupName":"G"}`)
	c := b.AddUser("tenant", "Allow Topic:T Delete", "Allow Group:G Delete")
	before := fingerprint(b)
	for _, foreign := range []string{"Other", "%RETRY%Other", "%DLQ%Other", "%LMQ%$Other$a"} {
		c.ExpectReply(Denied, wire.RequestDeleteTopicInBrokerList, nil, `{"topicList":["T","`+foreign+`"]}`)
		c.ExpectReply(Denied, wire.RequestDeleteSubscriptionGroupList, nil, `{"groupNameList":["G","`+foreign+`"]}`)
	}
	if fingerprint(b) != before {
		t.Error("a denied request has deleted something")
	}
	c.ExpectReply(0, wire.RequestDeleteTopicInBrokerList, nil, `{"topicList":["T"]}`)
	c.ExpectReply(0, wire.RequestDeleteSubscriptionGroupList, nil, `{"groupNameList":["G"]}`)
}

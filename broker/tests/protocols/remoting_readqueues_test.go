package protocols

import (
	"fmt"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestNoRequestHidesAQueueThatIsWrittenOrUnread(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	resize := func(read, write int32) []*wire.Command {
		list := fmt.Appendf(nil, `{"topicConfigList":[{"topicName":"T","readQueueNums":%d,"writeQueueNums":%d,"perm":6}]}`, read, write)
		header := &wire.CreateTopicRequestHeader{Topic: "T", DefaultTopic: "TBW102", ReadQueueNums: read, WriteQueueNums: write, Perm: 6}
		return []*wire.Command{b.Connect().Call(wire.RequestUpdateAndCreateTopic, header, nil),
			b.Connect().Call(wire.RequestUpdateAndCreateTopicList, nil, list)}
	}
	expect := func(read, write int32, code wire.ResponseCode, remark string) {
		t.Helper()
		for _, cmd := range resize(read, write) {
			ExpectRemark(t, cmd, code, remark)
		}
	}
	commit := func(id int32, offset int64) {
		b.Admin.MustCall(wire.RequestUpdateConsumerOffset,
			wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: id, CommitOffset: offset}, "")
	}
	// Go's admin sends 8 read queues unless it is told a number, and ignores the response.
	created := &wire.CreateTopicRequestHeader{Topic: "T", ReadQueueNums: 8, WriteQueueNums: 16, Perm: 6}
	b.Connect().MustCall(wire.RequestUpdateAndCreateTopic, created, "")
	stored := b.Connect().MustCall(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: "T"}, "")
	testutil.Contains(t, "the new topic", string(stored.Body), `"readQueueNums":16`)
	expect(8, 16, wire.ResponseInvalidParameter, "queues that producers write to")
	testutil.Equal(t, "logged rejections", b.Log.Count("queues that producers write to"), 2)
	b.UpdateGroup(`{"groupName":"G"}`)
	b.Admin.MustSend(SendHeader("T", 7, ""), []byte("stays readable"))
	b.Admin.MustSend(SendHeader("T", 8, ""), []byte("m"))

	commit(0, 0) // the group now reads the other queues from their first message
	expect(8, 8, wire.ResponseInvalidParameter, "group G has yet to consume in queue 8")
	commit(8, 0)
	expect(8, 8, wire.ResponseInvalidParameter, "group G has yet to consume in queue 8")
	expect(16, 8, wire.ResponseSuccess, "")
	commit(8, 1)
	expect(8, 8, wire.ResponseSuccess, "")

	// An ordered topic grows in two steps.
	expect(8, 16, wire.ResponseSuccess, "")
	b.Admin.MustSend(SendHeader("T", 9, ""), []byte("m"))
	expect(8, 8, wire.ResponseInvalidParameter, "group G has yet to consume in queue 9")
	expect(16, 16, wire.ResponseSuccess, "")
}

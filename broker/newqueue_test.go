package broker

import (
	"strings"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// expectStart compares the response to QUERY_CONSUMER_OFFSET; -1 stands for QUERY_NOT_FOUND.
func (c *testClient) expectStart(group string, id int32, want int64) {
	c.t.Helper()
	h := &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T", QueueID: id}
	cmd := c.call(wire.RequestQueryConsumerOffset, h, nil)
	got := int64(-1)
	if wire.ResponseCode(cmd.Code) != wire.ResponseQueryNotFound {
		got = offsetIn(cmd)
	}
	if got != want {
		c.t.Errorf("group %s starts queue %d at %d, want %d", group, id, got, want)
	}
}

func TestOldGroupReadsANewQueueFromItsStart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := []string{"mappedFileSizeCommitLog=65536", "maxMessageSize=32768", "fileReservedTime=0", "deleteCommitLogFilesInterval=1"}
	b := Start(t, OnDisk(disk), With(settings...))
	c := dial(t, b.addr, wire.EncodingJSON)
	commit := func(group string) {
		b.groups.LookupOrCreate(account.None, group)
		c.expectReply(0, wire.RequestUpdateConsumerOffset,
			&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T", CommitOffset: 0}, "")
	}
	c.createTopic("T", 1)
	commit("pulls")
	commit("pops")

	// The first message of the new queue expires, so that no rule for young queues applies.
	c.createTopic("T", 2)
	c.mustSend(sendHeader("T", 1, ""), []byte("expired"))
	c.createTopic("Filler", 1)
	for range 3 {
		c.mustSend(sendHeader("Filler", 0, ""), make([]byte, 30_000))
	}
	for body := range strings.FieldsSeq("a b c") {
		c.mustSend(sendHeader("T", 1, ""), []byte(body))
	}
	b.settle()
	b.awaitRetention(65536)

	// This group has seen both queues at its start, and has committed in one of them only.
	b.groups.LookupOrCreate(account.None, "late")
	c.expectStart("late", 0, 0)
	commit("late")

	b.stop()
	b = Start(t, OnDisk(disk), With(settings...))
	c = dial(t, b.addr, wire.EncodingJSON)
	c.expectStart("pulls", 1, 1)
	c.expectPop(popHeader("pops", "T", 0), "a b c")
	c.expectStart("late", 1, -1)
	c.expectStart("new", 1, -1)
}

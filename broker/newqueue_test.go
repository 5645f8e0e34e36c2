package broker_test

import (
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// expectStart compares the response to QUERY_CONSUMER_OFFSET; -1 stands for QUERY_NOT_FOUND.
func expectStart(c *Client, group string, id int32, want int64) {
	c.T.Helper()
	h := &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T", QueueID: id}
	cmd := c.Call(wire.RequestQueryConsumerOffset, h, nil)
	got := int64(-1)
	if wire.ResponseCode(cmd.Code) != wire.ResponseQueryNotFound {
		got = offsetIn(cmd)
	}
	if got != want {
		c.T.Errorf("group %s starts queue %d at %d, want %d", group, id, got, want)
	}
}

func TestOldGroupReadsANewQueueFromItsStart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := []string{"mappedFileSizeCommitLog=65536", "maxMessageSize=32768", "fileReservedTime=0", "deleteCommitLogFilesInterval=1",
		"cleanFileForciblyEnable=true"}
	b := Start(t, OnDisk(disk), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	commit := func(group string) {
		b.Parts().Groups.LookupOrCreate(account.None, group)
		c.ExpectReply(0, wire.RequestUpdateConsumerOffset,
			&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T", CommitOffset: 0}, "")
	}
	c.CreateTopic("T", 1)
	commit("pulls")
	commit("pops")

	// The first message of the new queue expires, so that no rule for young queues applies.
	c.CreateTopic("T", 2)
	c.MustSend(SendHeader("T", 1, ""), []byte("expired"))
	c.CreateTopic("Filler", 1)
	for range 3 {
		c.MustSend(SendHeader("Filler", 0, ""), make([]byte, 30_000))
	}
	for body := range strings.FieldsSeq("a b c") {
		c.MustSend(SendHeader("T", 1, ""), []byte(body))
	}
	b.Settle()
	b.AwaitRetention(65536)

	// This group has seen both queues at its start, and has committed in one of them only.
	b.Parts().Groups.LookupOrCreate(account.None, "late")
	expectStart(c, "late", 0, 0)
	commit("late")

	b.Shutdown()
	b = Start(t, OnDisk(disk), With(settings...))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	expectStart(c, "pulls", 1, 1)
	c.ExpectPop(PopHeader("pops", "T", 0), "a b c")
	expectStart(c, "late", 1, -1)
	expectStart(c, "new", 1, -1)
}

package harness

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func PopHeader(group, topic string, pollTime int64) *wire.PopMessageRequestHeader {
	return &wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: -1, MaxMsgNums: 32, InvisibleTime: 3600_000,
		PollTime: pollTime}
}

// Popped is a message with the header that acknowledges it.
type Popped struct {
	Text string // the body, then one ' per earlier delivery
	Ack  wire.AckMessageRequestHeader
}

// ParsePop builds the handles of a response as the Java client does.
func (c *Client) ParsePop(h *wire.PopMessageRequestHeader, cmd *wire.Command) (list []Popped) {
	c.T.Helper()
	var r wire.PopMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &r); err != nil || cmd.Code != 0 && wire.ResponseCode(cmd.Code) != wire.ResponsePollingTimeout {
		c.T.Fatalf("pop: code %d, %s, %v", cmd.Code, cmd.Remark, err)
	}
	info := func(text, key string) string {
		_, rest, _ := strings.Cut(";"+text, ";"+key+" ")
		value, _, _ := strings.Cut(rest, ";")
		return value
	}
	for _, v := range Records(c.T, cmd.Body) {
		key := fmt.Sprint("0 ", v.QueueID)
		a := wire.AckMessageRequestHeader{ConsumerGroup: h.ConsumerGroup, Topic: string(v.Topic), QueueID: int32(v.QueueID),
			Offset: int64(v.QueueOffset), ExtraInfo: fmt.Sprintf("%s %d %d %d 0 test %d %d", info(r.StartOffsetInfo, key), r.PopTime,
				r.InvisibleTime, r.ReviveQID, v.QueueID, v.QueueOffset)}
		if handle, ok := message.GetProperty(v.Properties, message.PropertyPopCK); ok {
			a.ExtraInfo = string(handle)
			retry := wire.PopRetryMarker(a.ExtraInfo)
			a.Topic = wire.PopRetryTopic(h.ConsumerGroup, a.Topic, retry)
			key = fmt.Sprint(retry, " ", v.QueueID)
		}
		if !slices.Contains(strings.Split(info(r.MsgOffsetInfo, key), ","), fmt.Sprint(v.QueueOffset)) {
			c.T.Fatalf("msgOffsetInfo %q lacks offset %d of %s", r.MsgOffsetInfo, v.QueueOffset, key)
		}
		times := int(v.ReconsumeTimes)
		if h.Order {
			times, _ = strconv.Atoi(info(r.OrderCountInfo, fmt.Sprintf("0 qo%d%%%d", v.QueueID, v.QueueOffset)))
		}
		list = append(list, Popped{string(v.Body) + strings.Repeat("'", times), a})
	}
	return list
}

// ExpectPop pops until it has as many messages as want lists, and returns them sorted.
func (c *Client) ExpectPop(h *wire.PopMessageRequestHeader, want string) (list []Popped) {
	c.T.Helper()
	for {
		got := c.ParsePop(h, c.Call(wire.RequestPopMessage, h, nil))
		if list = append(list, got...); len(got) == 0 || len(list) >= len(strings.Fields(want)) {
			break
		}
	}
	slices.SortFunc(list, func(a, b Popped) int { return strings.Compare(a.Text, b.Text) })
	var texts []string
	for _, p := range list {
		texts = append(texts, p.Text)
	}
	if got := strings.Join(texts, " "); got != want {
		c.T.Fatalf("popped %q, want %q", got, want)
	}
	return list
}

func ChangeHeader(a wire.AckMessageRequestHeader, invisible int64) *wire.ChangeInvisibleTimeRequestHeader {
	return &wire.ChangeInvisibleTimeRequestHeader{ConsumerGroup: a.ConsumerGroup, Topic: a.Topic, QueueID: a.QueueID,
		ExtraInfo: a.ExtraInfo, Offset: a.Offset, InvisibleTime: invisible}
}

// FrameOf encodes a request without a body.
func (c *Client) FrameOf(code wire.RequestCode, header any) []byte {
	return wire.AppendRequest(nil, wire.EncodingJSON, code, c.Next(), 0, wire.LanguageJava, wire.Version, header, nil)
}

// BeginPop sends a pop and waits until the broker holds want pops.
func (c *Client) BeginPop(b *Broker, h *wire.PopMessageRequestHeader, want int64) {
	c.Write(c.FrameOf(wire.RequestPopMessage, h))
	testutil.Eventually(c.T, "a held pop", func() bool { return b.Stats().Pops.Held == want })
}

// ColdBroker is a broker whose groups G and G2 have popped "a" from topic T and have yet to pop
// "b", which must be read from the disk.
type ColdBroker struct {
	*Broker
	disk *faultfs.FS
	Ack  wire.AckMessageRequestHeader // of "a" for G
	cold message.PhyOffset            // of "b"
}

// OnEvictingDisk prepares a broker for StoreColdMessage.
func OnEvictingDisk() Option {
	fsys := &EvictingFS{FS: faultfs.New()}
	fsys.Evicted.Store(-1)
	settings := With("mappedFileSizeCommitLog=8388608", "peregrine.eventLoops=1")
	return Combine(OnDiskAt(fsys, "store"), settings, WithEndpoint(AnyGRPCPort), WithRootAdmin())
}

// StoreColdMessage needs a broker that was started OnEvictingDisk.
func StoreColdMessage(b *Broker) ColdBroker {
	fsys := b.Disk.(*EvictingFS)
	b.Admin.CreateTopic("T", 1)
	b.Admin.MustSend(SendHeader("T", 0, ""), []byte("a"))
	first := b.Admin.ExpectPop(PopHeader("G", "T", 60_000), "a")
	b.Admin.ExpectPop(PopHeader("G2", "T", 60_000), "a")
	b.Admin.MustSend(SendHeader("T", 0, ""), []byte("b"))
	b.Admin.Drain("T", 0, 0, 2)
	phy := b.OffsetOf("T", 0, 1)
	fsys.Evicted.Store(phy)
	return ColdBroker{b, fsys.FS.(*faultfs.FS), first[0].Ack, message.PhyOffset(phy)}
}

// Hang calls begin, which must pop "b". That read of the disk hangs until the gate opens. Meanwhile
// the pop has the lock of its subscription, and the other jobs of its connection wait behind it.
func (b ColdBroker) Hang(begin func()) *faultfs.Gate {
	testutil.Eventually(b.T, "the record to count as old", func() bool { return !b.Store.CommitLog().IsResident(b.cold, b.cold+1) })
	gate := NewGate(b.T)
	remove := b.disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "*/commitlog/*", Gate: gate})
	defer remove()
	begin()
	gate.Await(b.T, 1)
	return gate
}

func (b ColdBroker) HangPop(c *Client, h *wire.PopMessageRequestHeader) *faultfs.Gate {
	return b.Hang(func() { c.Write(c.FrameOf(wire.RequestPopMessage, h)) })
}

// AwaitJobs waits until n requests are with the workers.
func (b ColdBroker) AwaitJobs(n int) {
	b.T.Helper()
	testutil.Eventually(b.T, fmt.Sprint(n, " requests with the workers"), func() bool { return int(b.Stats().Network.InFlight) == n })
}

// CostlyFilter is an SQL92 expression that matches every message. For a message with the property
// LongText it costs more than an event loop spends on a filter, and so sends the read to a worker.
var (
	CostlyFilter     = strings.Repeat("text CONTAINS 'y' OR ", 64) + "TRUE"
	LongText         = strings.Repeat("x", 16_000)
	LongTextProperty = "text\x01" + LongText + "\x02"
)

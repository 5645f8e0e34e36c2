package fetch

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/longpoll"
	"peregrine/broker/tables/offsets"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/store/consumequeue"
	"peregrine/wire"
)

type fixture struct {
	*Service
	t     *testing.T
	parts *brokertest.Parts
}

func open(t *testing.T, disk *faultfs.FS, settings ...string) *fixture {
	p := brokertest.Open(t, disk, settings...)
	return &fixture{t: t, parts: p, Service: New(Options{
		Config: p.Config, Store: p.Store, Topics: p.Topics, Groups: p.Groups, Clients: p.Clients, Offsets: p.Offsets,
		Pulled: offsets.NewPositions(budget.Limited(1 << 20).Open(budget.PullPositions)), Polls: p.Polls, Stats: p.Stats,
		MemoryBytes: 1 << 30,
	})}
}

// put makes one message per tag visible in queue 0 of T. Each letter is a tag.
func (f *fixture) put(tags string) {
	f.t.Helper()
	for tag := range strings.SplitSeq(tags, "") {
		batch := []store.Message{{Queue: f.store.Queue("T", 0).Sequence(), Record: message.Record{
			Topic: []byte("T"), Body: []byte(tag), BodyCRC: message.BodyCRC([]byte(tag)), Properties: []byte("TAGS\x01" + tag + "\x02"),
		}}}
		if f.store.Append(batch); batch[0].Err != nil {
			f.t.Fatal(batch[0].Err)
		}
	}
	f.parts.WaitDispatched(f.t)
}

func (f *fixture) accept(h *wire.PullMessageHeader) *Request {
	f.t.Helper()
	var r Request
	if _, err := f.Accept(h, false, &r); err != nil {
		f.t.Fatal(err)
	}
	return &r
}

// expect scans and compares with "code status bodies next".
func (f *fixture) expect(r *Request, mode store.ReadMode, want string) {
	f.t.Helper()
	var res Result
	if err := f.Scan(r, mode, &res); err != nil {
		f.t.Fatal(err)
	}
	defer res.Release()
	data := slices.Concat(res.Records...)
	var bodies []byte
	var v message.View
	for rest := data; len(rest) > 0; rest = rest[v.Size:] {
		if err := message.ParseView(rest, &v); err != nil {
			f.t.Fatal(err)
		}
		bodies = append(bodies, v.Body...)
	}
	got := fmt.Sprintf("%d %v [%s] %d", res.Code, res.Status, bodies, res.Next)
	if got != want || res.Bytes != len(data) || res.Messages != len(bodies) {
		f.t.Errorf("mode %d: got %s (%d messages, %d of %d bytes), want %s", mode, got, res.Messages, res.Bytes, len(data), want)
	}
}

func TestBothModesFollowTheSameRules(t *testing.T) {
	f := open(t, faultfs.New(), "maxTransferCountOnMessageInMemory=4")
	f.put("abcabc" + strings.Repeat("x", 900))
	for _, c := range []struct {
		queue, count int32
		offset       int64
		tags, want   string
	}{
		{0, 2, 0, "*", "0 FOUND [ab] 2"},
		{0, 0, 0, "*", "0 FOUND [a] 1"},
		{0, 32, 1, "*", "0 FOUND [bcab] 5"},
		{0, 1, 0, "a", "0 FOUND [a] 1"},
		{0, 32, 1, "a || c", "0 FOUND [cac] 801"},
		{0, 32, 6, "a", "20 NO_MATCHED_MESSAGE [] 806"},
		{0, 32, 906, "*", "19 OFFSET_OVERFLOW_ONE [] 906"},
		{0, 32, 907, "*", "21 OFFSET_OVERFLOW_BADLY [] 906"},
		{0, 32, -1, "*", "21 OFFSET_TOO_SMALL [] 0"},
		{1, 32, 0, "*", "19 NO_MESSAGE_IN_QUEUE [] 0"},
		{1, 32, 5, "*", "21 NO_MESSAGE_IN_QUEUE [] 0"},
	} {
		h := brokertest.PullHeader("T", c.queue, c.offset, c.tags)
		h.MaxMsgNums = c.count
		f.expect(f.accept(h), store.NonBlocking, c.want)
		f.expect(f.accept(h), store.Blocking, c.want)
	}
}

// emptyCopy is the archive of a compaction topic before its first message is copied.
type emptyCopy struct{ consumequeue.Archive }

func (emptyCopy) Bounds() (first, end message.QueueOffset) { return 0, 0 }
func (emptyCopy) Incomplete() bool                         { return false }

// The positions of a copy say nothing about the age of its messages.
func TestCompactedQueuesHaveTheLimitsForMemory(t *testing.T) {
	f := open(t, faultfs.New(), "maxTransferCountOnMessageInDisk=2")
	f.put("abc")
	f.memoryBytes = 0
	r := f.accept(brokertest.PullHeader("T", 0, 0, "*"))
	f.expect(r, store.Blocking, "0 FOUND [ab] 2")
	f.store.Queue("T", 0).SetArchive(emptyCopy{})
	f.expect(r, store.Blocking, "0 FOUND [abc] 3")
}

func TestRecordsOfAnEarlierRunNeedABlockingScan(t *testing.T) {
	disk := faultfs.New()
	t.Run("first run", func(t *testing.T) { open(t, disk).put("ab") })
	f := open(t, disk)
	r := f.accept(brokertest.PullHeader("T", 0, 0, "*"))
	if err := f.Scan(r, store.NonBlocking, new(Result)); err != store.ErrWouldBlock {
		t.Errorf("Scan = %v, want ErrWouldBlock", err)
	}
	f.expect(r, store.Blocking, "0 FOUND [ab] 2")
}

func TestInvalidPullsAreRejected(t *testing.T) {
	f := open(t, faultfs.New(), "autoCreateSubscriptionGroup=false")
	type header = wire.PullMessageHeader
	for want, edit := range map[wire.ResponseCode]func(*header){
		wire.ResponseSubscriptionGroupNotExist: func(h *header) { h.ConsumerGroup = []byte("unknown") },
		wire.ResponseTopicNotExist:             func(h *header) { h.Topic = []byte("unknown") },
		wire.ResponseInvalidParameter:          func(h *header) { h.QueueID = 8 },
		wire.ResponseSubscriptionNotExist:      func(h *header) { h.SysFlag = 0 },
		wire.ResponseSystemError:               func(h *header) { h.ExpressionType = []byte("SQL92") },
	} {
		h := brokertest.PullHeader("T", 0, 0, "*")
		edit(h)
		if _, err := f.Accept(h, false, new(Request)); err == nil || err.Code != want {
			t.Errorf("got %#v, want code %d", err, want)
		}
	}
}

func TestParkedPullWakesForAMatchAndIsRevalidated(t *testing.T) {
	f := open(t, faultfs.New())
	r := f.accept(suspending("a"))
	var woken atomic.Int32
	h := longpoll.Held{Wake: func(*longpoll.Held) { woken.Add(1) }}
	if !f.Park(r, &h) {
		t.Fatal("not parked on an empty queue")
	}
	if f.put("b"); woken.Load() != 0 {
		t.Fatal("woken by another tag")
	}
	if f.put("a"); woken.Load() != 1 || f.Park(r, &h) {
		t.Fatal("not woken, or parked again although the queue has grown")
	}
	f.expect(r, store.Blocking, "0 FOUND [a] 2")

	writeOnly := *f.parts.Config
	writeOnly.BrokerPermission = 2
	f.Configure(&writeOnly)
	if forbidden, err := f.Revalidate(r); err == nil || forbidden != forbiddenBroker {
		t.Errorf("Revalidate = %d, %v on a write-only broker", forbidden, err)
	}
}

func TestRejectedPullCreatesNoGroup(t *testing.T) {
	f := open(t, faultfs.New())
	for want, h := range map[wire.ResponseCode]*wire.PullMessageHeader{
		wire.ResponseTopicNotExist:           brokertest.PullHeader("Missing", 0, 0, "*"),
		wire.ResponseInvalidParameter:        brokertest.PullHeader("T", 999, 0, "*"),
		wire.ResponseSubscriptionParseFailed: brokertest.PullHeader("T", 0, 0, strings.Repeat("a||", wire.SubscriptionBytesMax)),
		wire.ResponseSubscriptionNotExist:    {Topic: []byte("T")},
	} {
		h.ConsumerGroup = []byte("New")
		if _, err := f.Accept(h, false, new(Request)); err == nil || err.Code != want || f.groups.Find("New") != nil {
			t.Errorf("want code %d and no group, got %v and %v", want, err, f.groups.Find("New"))
		}
	}
}

func TestRequestedCountDoesNotExtendTheScan(t *testing.T) {
	f := open(t, faultfs.New())
	f.put(strings.Repeat("a", 1000))
	h := brokertest.PullHeader("T", 0, 0, "b")
	h.MaxMsgNums = 1<<31 - 1
	var res Result
	if err := f.Scan(f.accept(h), store.Blocking, &res); err != nil || res.Next != 800 {
		t.Errorf("scanned %d units, %v", res.Next, err)
	}
}

func suspending(tags string) *wire.PullMessageHeader {
	h := brokertest.PullHeader("T", 0, 0, tags)
	h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 15_000
	return h
}

func TestPullBeyondTheQueueBudgetPolls(t *testing.T) {
	f := open(t, faultfs.New())
	f.queues.SetCeiling(0)
	r := f.accept(suspending("*"))
	if !f.Park(r, new(longpoll.Held)) || r.Suspend != unusedQueuePoll || f.store.LookupQueue([]byte("T"), 0) != nil {
		t.Fatalf("want a short wait without a queue, got %v", r.Suspend)
	}
	f.put("a")
	if _, err := f.Revalidate(r); err != nil {
		t.Fatal(err)
	}
	f.expect(r, store.Blocking, "0 FOUND [a] 1")
}

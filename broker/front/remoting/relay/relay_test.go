package relay

import (
	"bytes"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/testutil"
	"peregrine/netio"
	"peregrine/wire"
)

// fakeClients records the opaques of calls.
type fakeClients struct {
	Pusher
	mu     sync.Mutex
	opaque []int32
	gone   bool
}

func (f *fakeClients) Push(_ netio.ConnRef, frame []byte) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	var d wire.Decoder
	var c wire.Command
	if err := d.Decode(frame[4:], &c); err != nil || c.IsOneway() || c.IsResponse() {
		panic("the frame is not a two-way request")
	}
	f.opaque = append(f.opaque, c.Opaque)
	return !f.gone
}

func response(opaque int32, body string) *wire.Command {
	return &wire.Command{Opaque: opaque, Code: 7, Remark: []byte("said"), Body: []byte(body)}
}

// Each call completes exactly once, with the first outcome that applies.
func TestEachCallEndsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakeClients{}
		table := New(f, budget.Limited(64<<20))
		ref, other := netio.ConnRef{Slot: 1, Gen: 1}, netio.ConnRef{Slot: 1, Gen: 2}
		var mu sync.Mutex // guards ended: timers end calls, too
		var ended []string
		call := func() {
			table.Call(account.None, table.Peer(ref), wire.RequestGetConsumerRunningInfo, nil, nil, 10*time.Second,
				func(a *Response, err error) {
					mu.Lock()
					defer mu.Unlock()
					if err != nil {
						ended = append(ended, err.Error())
						return
					}
					ended = append(ended, string(a.Body)+a.Remark)
				})
		}
		expect := func(what string, want ...string) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			if len(ended) != len(want) {
				t.Fatalf("%s: %q", what, ended)
			}
			for i := range want {
				if ended[i] != want[i] {
					t.Errorf("%s: %q, want %q", what, ended[i], want[i])
				}
			}
			ended = nil
		}
		call()
		if !table.HasPending() {
			t.Error("a call is still pending")
		}
		table.Complete(other, response(f.opaque[0], "from another connection"))
		table.Complete(ref, response(f.opaque[0]+1, "to nothing"))
		expect("not yet")
		table.Complete(ref, response(f.opaque[0], "yes "))
		table.Complete(ref, response(f.opaque[0], "again "))
		table.ConnClosed(ref)
		time.Sleep(time.Minute)
		expect("completed", "yes said")

		call()
		time.Sleep(9999 * time.Millisecond)
		expect("before the time")
		time.Sleep(time.Millisecond)
		expect("timeout", ErrTimeout.Error())
		table.Complete(ref, response(f.opaque[1], "late"))
		expect("late")

		call()
		table.ConnClosed(other)
		expect("another connection closed")
		table.ConnClosed(ref)
		expect("closed", ErrGone.Error())

		f.gone = true
		call()
		expect("gone before", ErrGone.Error())
		f.gone = false
		call()
		call()
		table.Stop()
		expect("stop", ErrGone.Error(), ErrGone.Error())
		if s := table.Stats(); s.Waiting != 0 || s.Timeouts != 1 || table.HasPending() {
			t.Errorf("%+v", s)
		}
	})
}

func TestCallsAreBounded(t *testing.T) {
	table := New(&fakeClients{}, budget.Limited(64<<20))
	rejected := 0
	for range CallsMax + 1 {
		table.Call(account.None, table.Peer(netio.ConnRef{}), wire.RequestGetConsumerRunningInfo, nil, nil, time.Hour,
			func(_ *Response, err error) {
				if errors.Is(err, ErrLimit) {
					rejected++
				}
			})
	}
	if rejected != 1 || table.Stats().Rejected != 1 {
		t.Error(rejected)
	}
	table.Stop()
}

// lastFrame is a Pusher that keeps the most recent frame.
type lastFrame struct {
	Pusher
	ref   netio.ConnRef
	frame []byte
}

func (l *lastFrame) Push(ref netio.ConnRef, frame []byte) bool {
	l.ref, l.frame = ref, bytes.Clone(frame)
	return true
}

func (l *lastFrame) PushUnlimited(ref netio.ConnRef, frame []byte, dequeued func()) bool {
	dequeued()
	return l.Push(ref, frame)
}

// stalledLoop is a Pusher that writes nothing until the test calls a function of queue.
type stalledLoop struct {
	Pusher
	queue   []func()
	refuses bool
}

func (s *stalledLoop) PushUnlimited(_ netio.ConnRef, _ []byte, dequeued func()) bool {
	if !s.refuses {
		s.queue = append(s.queue, dequeued)
	}
	return !s.refuses
}

func TestOnlyEqualQueuedNotificationsAreMerged(t *testing.T) {
	loop := &stalledLoop{refuses: true}
	table := New(loop, budget.Limited(64<<20))
	member, other := table.Peer(netio.ConnRef{Slot: 1, Gen: 1}), table.Peer(netio.ConnRef{Slot: 1, Gen: 2})
	member.ConsumersChanged("g")
	loop.refuses = false
	member.ConsumersChanged("g")
	testutil.Equal(t, "frames after a refused notification and another change", len(loop.queue), 1)
	member.ConsumersChanged("g")
	testutil.Equal(t, "frames after a change whose notification is queued", len(loop.queue), 1)
	member.ConsumersChanged("h")
	testutil.Equal(t, "frames after a change of another group", len(loop.queue), 2)
	other.ConsumersChanged("g")
	testutil.Equal(t, "frames after a change for another connection", len(loop.queue), 3)
	loop.queue[0]()
	member.ConsumersChanged("g")
	testutil.Equal(t, "frames after a change that follows the write", len(loop.queue), 4)
}

func TestPeerEventsAreOnewayJSONRequests(t *testing.T) {
	var last lastFrame
	ref := netio.ConnRef{Slot: 1, Gen: 1}
	p := New(&last, budget.Limited(64<<20)).Peer(ref)
	expect := func(code wire.RequestCode, field, value, body string) {
		t.Helper()
		var d wire.Decoder
		var c wire.Command
		if err := d.Decode(last.frame[4:], &c); err != nil {
			t.Fatal(err)
		}
		got, _ := c.GetExt(field)
		if last.ref != ref {
			t.Errorf("pushed %q to %v, want it to go to %v", last.frame, last.ref, ref)
		}
		testutil.Equal(t, "request code", wire.RequestCode(c.Code), code)
		testutil.Equal(t, "flag", c.Flag, wire.FlagOneway)
		testutil.Equal(t, "encoding", c.Encoding, wire.EncodingJSON)
		testutil.Equal(t, "version", c.Version, wire.Version)
		testutil.Equal(t, field, string(got), value)
		testutil.Equal(t, "body", string(c.Body), body)
	}
	p.ConsumersChanged("g")
	expect(wire.RequestNotifyConsumerIDsChanged, "consumerGroup", "g", "")
	p.CheckTransaction(&wire.CheckTransactionStateRequestHeader{CommitLogOffset: 7}, []byte("record"))
	expect(wire.RequestCheckTransactionState, "commitLogOffset", "7", "record")
}

type silentPusher struct{ Pusher }

func (silentPusher) Push(netio.ConnRef, []byte) bool { return true }

func TestSilentClientCannotUseUpTheBudget(t *testing.T) {
	table := New(silentPusher{}, budget.Limited(1<<20))
	for range 2 { // Stop returns the budget
		for slot, want := range []int64{5, 7} {
			for range 20 {
				table.Call(account.None, table.Peer(netio.ConnRef{Slot: uint32(slot)}), wire.RequestPushReplyMessageToClient, nil,
					make([]byte, 100_000), time.Hour, func(*Response, error) {})
			}
			if got := table.Stats().Waiting; got != want {
				t.Errorf("%d calls are pending, want %d", got, want)
			}
		}
		table.Stop()
	}
}

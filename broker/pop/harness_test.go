package pop

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/internal/brokertest"
	"peregrine/broker/produce"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// fixture is a Service on an in-memory disk, with the topic T of eight queues.
type fixture struct {
	*Service
	*brokertest.Parts
	t        testing.TB
	produce  *produce.Service
	settings []string
	log      *testutil.Log
}

// run runs a test on a fake clock.
func run(t *testing.T, test func(*fixture), settings ...string) {
	synctest.Test(t, func(t *testing.T) { test(open(t, faultfs.New(), settings...)) })
}

func open(t testing.TB, disk *faultfs.FS, settings ...string) *fixture {
	t.Helper()
	p := brokertest.Open(t, disk, settings...)
	f := &fixture{Parts: p, t: t, settings: settings, log: new(testutil.Log)}
	f.produce = produce.New(produce.Options{Config: p.Config, Store: p.Store, Engine: p.Engine, Topics: p.Topics, Groups: p.Groups,
		Locks: p.Locks, Stats: p.Stats, StoreHost: brokertest.Host})
	var err error
	f.Service, err = Open(Options{Clients: p.Clients,
		Config: p.Config, FS: disk, Dir: "/data/config", Store: p.Store, Appender: f.produce, Topics: p.Topics,
		Log: p.State, Groups: p.Groups, Offsets: p.Offsets, Stats: p.Stats, Host: brokertest.Host, Journal: p.Journal(),
		MemoryWindow: func() int64 { return 1 << 30 },
		Ledgers:      budget.Limited(16 << 20), Logger: f.log.Logger()})
	f.must(err)
	arrived := f.Arrived
	p.OnArrival.Store(&arrived)
	t.Cleanup(func() { _ = f.Close() }) // tests may break the disk
	f.must(f.Recover())
	return f
}

// reopen continues on disk, a copy of the fixture's.
func (f *fixture) reopen(disk *faultfs.FS) *fixture {
	f.t.Helper()
	_ = f.Close()
	return open(f.t, disk, f.settings...)
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) ok(err *wire.Error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) equal(what string, got, want any) {
	f.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		f.t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// put makes messages visible in a queue of T. A body's first letter is its tag.
func (f *fixture) put(id message.QueueID, bodies ...string) {
	f.t.Helper()
	f.putTo("T", id, bodies...)
}

func (f *fixture) putTo(topic string, id message.QueueID, bodies ...string) {
	f.t.Helper()
	for _, body := range bodies {
		f.must(f.produce.Send(&store.Message{Record: message.Record{Topic: []byte(topic), QueueID: id, Body: []byte(body),
			BodyCRC: message.BodyCRC([]byte(body)), Properties: []byte("TAGS\x01" + body[:1] + "\x02"), BornHost: brokertest.Host}}, false))
	}
	f.WaitDispatched(f.t)
}

// sleep advances the clock and lets retries reach their queues.
func (f *fixture) sleep(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
	f.WaitDispatched(f.t)
}

// request returns a pop of T by G, changed by the options.
func request(options ...func(*Request)) *Request {
	r := &Request{Group: "G", Topic: "T", QueueID: AnyQueue, Count: CountMax, Invisible: 10 * time.Second}
	for _, option := range options {
		option(r)
	}
	return r
}

func ordered(r *Request)                        { r.Ordered = true }
func atMost(n int) func(*Request)               { return func(r *Request) { r.Count = n } }
func waiting(d time.Duration) func(*Request)    { return func(r *Request) { r.Wait = d } }
func group(name string) func(*Request)          { return func(r *Request) { r.Group = name } }
func attempt(id string) func(*Request)          { return func(r *Request) { r.Ordered, r.AttemptID = true, id } }
func queueID(id message.QueueID) func(*Request) { return func(r *Request) { r.QueueID = id } }

func tags(expression string) func(*Request) {
	return func(r *Request) { r.Filter, _ = filter.NewCache().Tags([]byte(expression)) }
}

type signal struct{ loop.Signal }

func (s signal) Wake() { s.Notify() }

// Pop drives a Poll as a front end does, until it has a result, r.Wait has passed or ctx ends. Each
// search is first tried without blocking, so that all tests cover both modes.
func (f *fixture) Pop(ctx context.Context, r *Request, res *Result) *wire.Error {
	res.Release()
	woken := signal{loop.NewSignal()}
	p := &Poll{Request: *r, Waker: woken}
	defer f.End(p)
	timeout := time.After(cmp.Or(r.Wait, 30*time.Second)) // a pop without a Wait still waits for the disk
	for {
		if ctx.Err() != nil {
			p.Cancel()
		}
		wait, err := f.Search(p, store.NonBlocking)
		f.Engine.WakeDispatcher()
		if err == ErrWouldBlock {
			wait, err = f.Search(p, store.Blocking)
		}
		if !wait {
			*res = p.Result
			return err
		}
		if err := f.Park(p); err != nil {
			return err
		}
		select {
		case <-woken.Signal:
		case <-ctx.Done():
		case <-timeout:
			p.Cancel()
		}
		f.Unpark(p)
	}
}

// notify reports whether a notification finds a message.
func (f *fixture) notify(options ...func(*Request)) bool {
	f.t.Helper()
	r := request(options...)
	r.Probe = true
	var res Result
	f.ok(f.Pop(f.t.Context(), r, &res))
	return res.Found
}

// describe lists the bodies, each followed by one ' per earlier counted delivery.
func describe(res *Result) string {
	var list []string
	for _, m := range res.Messages {
		list = append(list, string(m.View.Body)+strings.Repeat("'", int(m.ReconsumeTimes)))
	}
	return strings.Join(list, " ")
}

// pop expects the described messages and returns their handles.
func (f *fixture) pop(want string, options ...func(*Request)) (handles []Handle) {
	f.t.Helper()
	var res Result
	defer res.Release()
	f.ok(f.Pop(f.t.Context(), request(options...), &res))
	f.equal("popped", describe(&res), want)
	for _, m := range res.Messages {
		handles = append(handles, m.Handle)
	}
	return handles
}

// hold starts a pop that waits. The channel receives its messages or its error code.
func (f *fixture) hold(options ...func(*Request)) <-chan string {
	done := make(chan string, 1)
	go func() {
		var res Result
		defer res.Release()
		if err := f.Pop(f.t.Context(), request(append([]func(*Request){waiting(time.Minute)}, options...)...), &res); err != nil {
			done <- fmt.Sprint(int(err.Code))
		} else {
			done <- describe(&res)
		}
	}()
	synctest.Wait()
	return done
}

// ended returns the result of a held pop, or "waiting".
func ended(done <-chan string) string {
	synctest.Wait()
	select {
	case got := <-done:
		return got
	default:
		return "waiting"
	}
}

func (f *fixture) ack(handles ...Handle) {
	f.t.Helper()
	if errs := f.Ack("G", "T", handles); errs != nil {
		f.t.Fatal(errs)
	}
}

func (f *fixture) change(h Handle, d time.Duration, suspend bool) Handle {
	f.t.Helper()
	changed, err := f.ChangeInvisible(account.None, "G", "T", h, d, suspend)
	if f.ok(err); changed == h {
		f.t.Fatal("the handle is unchanged")
	}
	return changed
}

// stale expects every use of h to fail and to log nothing.
func (f *fixture) stale(h Handle) {
	f.t.Helper()
	before := f.Store.Wrote()
	errs := f.Ack("G", "T", []Handle{h})
	_, err := f.ChangeInvisible(account.None, "G", "T", h, time.Second, false)
	if errs == nil || errs[0] != ErrStaleHandle || err != ErrStaleHandle || f.DeadLetter("G", "T", h) != ErrStaleHandle {
		f.t.Fatalf("%+v is accepted", h)
	}
	f.equal("end of the log", f.Store.Wrote(), before)
}

func (f *fixture) committed(id message.QueueID) message.QueueOffset {
	offset, _ := f.Offsets.Query([]byte("G"), []byte("T"), id)
	return offset
}

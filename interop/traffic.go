//go:build integration

package interop

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

const (
	// NetworkHost is the address that the nodes advertise if their network can be partitioned. It
	// forwards from there to the same port on loopback.
	NetworkHost = "127.0.0.2"

	// TrafficTopic is the topic of a Traffic. The test creates it with TrafficQueues queues.
	TrafficTopic  = "Traffic"
	TrafficQueues = 2
	// Each producer has up to trafficPipeline sends in flight, and pauses between such bursts.
	trafficPipeline = 8
	TrafficPause    = 10 * time.Millisecond
)

// Traffic runs producers and consumers, and records what they are told.
type Traffic struct {
	T        *testing.T
	Ctx      context.Context // ends with Stop
	cancel   context.CancelFunc
	running  sync.WaitGroup
	Security wireclient.Security
	LastID   atomic.Uint64               // of the latest message that was sent
	routed   [TrafficQueues]atomic.Int64 // how far the consumers that follow the route are

	Mu sync.Mutex // guards History while the traffic runs
	History
}

// NewTraffic returns traffic without producers or consumers; FollowRoute and StickTo add them. It
// stops when the test ends.
func NewTraffic(t *testing.T) *Traffic {
	tr := &Traffic{T: t}
	tr.Ctx, tr.cancel = context.WithCancel(context.Background())
	t.Cleanup(tr.Stop)
	return tr
}

// Stop ends all producers and consumers, and waits for them. It may be called more than once.
func (tr *Traffic) Stop() {
	tr.cancel()
	tr.running.Wait()
}

// FollowRoute adds a producer and consumers that use the master which a name server names. They ask
// again after each failure.
func (tr *Traffic) FollowRoute(nameServers ...string) *Traffic {
	find := tr.FindMaster(nameServers)
	tr.connect(find, false, tr.produce)
	for q := range int32(TrafficQueues) {
		tr.connect(find, false, func(c *wireclient.Client) error { return tr.consume(c, q, &tr.routed[q]) })
	}
	return tr
}

// FindMaster returns a function that asks one of the name servers.
func (tr *Traffic) FindMaster(nameServers []string) func() string {
	return func() string {
		var route wire.TopicRouteData
		r, err := Call(nameServers[rand.IntN(len(nameServers))], RequestRouteInfoByTopic, Conf{"topic": TrafficTopic}, nil)
		if err != nil || r.Code != 0 || wire.DecodeBody(r.Body, &route) != nil || len(route.BrokerDatas) == 0 {
			return ""
		}
		return strings.Replace(route.BrokerDatas[0].BrokerAddrs[0], NetworkHost, Loopback, 1) // clients are not partitioned
	}
}

// StickTo adds a producer and a consumer that use r whatever its role, as with a stale route.
func (tr *Traffic) StickTo(r *Replica) {
	var next atomic.Int64
	tr.connect(r.Addr, true, tr.produce)
	tr.connect(r.Addr, true, func(c *wireclient.Client) error { return tr.consume(c, 0, &next) })
}

// connect repeats step. After a failure it connects again, unless it is sticky and still connected.
func (tr *Traffic) connect(find func() string, sticky bool, step func(*wireclient.Client) error) {
	tr.ConnectIn(wire.EncodingBinary, find, sticky, step)
}

// ConnectIn is connect with a choice of encoding. The codes of POP do not fit in a binary header.
func (tr *Traffic) ConnectIn(encoding wire.Encoding, find func() string, sticky bool, step func(*wireclient.Client) error) {
	tr.running.Go(func() {
		for ; tr.Ctx.Err() == nil; time.Sleep(2 * TrafficPause) {
			addr := find()
			dialing, cancel := context.WithTimeout(tr.Ctx, time.Second)
			conn, err := tr.Security.Dial(dialing, addr, encoding)
			cancel()
			if err != nil {
				continue
			}
			c := wireclient.New(conn, wireclient.Options{})
			for open := true; open && tr.Ctx.Err() == nil; {
				err := step(c)
				select {
				case <-c.Done():
					open = false
				case <-time.After(TrafficPause):
					open = sticky || err == nil
				}
			}
			c.Close()
		}
	})
}

// produce sends a burst, or only one message if that is rejected at once.
func (tr *Traffic) produce(c *wireclient.Client) error {
	results := make(chan error, trafficPipeline)
	go func() { results <- tr.send(c) }()
	var err error
	pending := trafficPipeline
	select {
	case err = <-results:
		if pending--; err != nil {
			return err
		}
	case <-time.After(TrafficPause):
	}
	for range trafficPipeline - 1 {
		go func() { results <- tr.send(c) }()
	}
	for range pending {
		if result := <-results; result != nil {
			err = result
		}
	}
	return err
}

func trafficBody(id uint64) []byte {
	return slices.Repeat(binary.BigEndian.AppendUint64(nil, id), 1+int(id*id%41))
}

func (tr *Traffic) send(c *wireclient.Client) error {
	id := tr.LastID.Add(1)
	a := Acknowledgement{Placement: Placement{id: id, queue: int32(id % TrafficQueues)}, began: time.Now()}
	h := SendHeader(TrafficTopic, a.queue, fmt.Sprintf("UNIQ_KEY\x01%032X\x02WAIT\x01true\x02", id))
	cmd, err := c.Do(tr.Ctx, wireclient.Send(h, trafficBody(id)))
	if err != nil || cmd.Code != 0 {
		return fmt.Errorf("not acknowledged: %w", err)
	}
	var host uint32
	offset, _ := cmd.GetExt("queueOffset")
	messageID, _ := cmd.GetExt("msgId")
	if a.offset, err = strconv.ParseInt(string(offset), 10, 64); err == nil {
		_, err = fmt.Sscanf(string(messageID), "%8X%8X%16X", &host, &a.store, &a.Phy)
	}
	if err != nil {
		tr.T.Errorf("SEND_OK with offset %q and id %q: %v", offset, messageID, err)
	}
	tr.Mu.Lock()
	defer tr.Mu.Unlock()
	a.Ended = time.Now()
	tr.Acked = append(tr.Acked, a)
	return nil
}

// consume pulls until it has nearly caught up.
func (tr *Traffic) consume(c *wireclient.Client, queue int32, next *atomic.Int64) error {
	for {
		h := PullHeader(TrafficTopic, queue, next.Load())
		h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 500
		cmd, err := c.Do(tr.Ctx, wireclient.Pull(h))
		if err != nil || cmd.Code != 0 {
			return fmt.Errorf("no message: %w", err)
		}
		var v message.View
		for body := cmd.Body; len(body) > 0; body = body[v.Size:] {
			if err := parsePulled(body, &v, queue, next.Load()); err != nil {
				tr.T.Errorf("pull of queue %d at %d: %v", queue, next.Load(), err)
				tr.cancel()
				return nil
			}
			next.Add(1)
			tr.Mu.Lock()
			tr.Consumed = append(tr.Consumed, PlacementOf(&v))
			tr.Mu.Unlock()
		}
		if next.Load()-h.QueueOffset < trafficPipeline {
			return nil
		}
	}
}

// parsePulled parses the first of the records into v. It returns an error unless that record is an
// intact message of the traffic, and has the given queue and queue offset.
func parsePulled(records []byte, v *message.View, queue int32, offset int64) error {
	if err := message.ParseView(records, v); err != nil {
		return err
	}
	if int32(v.QueueID) != queue || int64(v.QueueOffset) != offset {
		return fmt.Errorf("got the message of queue %d at %d", v.QueueID, v.QueueOffset)
	}
	if len(v.Body) < 8 {
		return fmt.Errorf("the body %x is too short for an id", v.Body)
	}
	if want := trafficBody(PlacementOf(v).id); !slices.Equal(v.Body, want) {
		return fmt.Errorf("the body is %x, want %x", v.Body, want)
	}
	return nil
}

// FirstAck returns the first SEND_OK from one of the replicas for a send that began after since.
func (tr *Traffic) FirstAck(since time.Time, from ...*Replica) (first Acknowledgement, err error) {
	tr.Mu.Lock()
	defer tr.Mu.Unlock()
	for _, a := range slices.Backward(tr.Acked) {
		if a.Ended.Before(since) {
			break
		}
		if a.began.After(since) && slices.ContainsFunc(from, func(r *Replica) bool { return r.Ports.Broker == a.store }) {
			first = a
		}
	}
	return first, Unless(first.id != 0, "no SEND_OK from %v", from)
}

// AwaitAck waits until one of the replicas acknowledges a new send.
func (tr *Traffic) AwaitAck(from ...*Replica) {
	tr.T.Helper()
	now := time.Now()
	Await(tr.T, "a send", func() error { _, err := tr.FirstAck(now, from...); return err })
}

// AwaitRoll waits until acknowledged messages have filled another file of the log.
func (tr *Traffic) AwaitRoll() {
	tr.T.Helper()
	last := func() int64 {
		tr.Mu.Lock()
		defer tr.Mu.Unlock()
		if len(tr.Acked) == 0 {
			return 0
		}
		return tr.Acked[len(tr.Acked)-1].Phy
	}
	want := last() + ReplicaFileBytes + 4096
	Await(tr.T, "a new log file", func() error { return Unless(last() > want, "acknowledged up to %d, want %d", last(), want) })
}

// AwaitConsumers waits until the consumers that follow the route have all that is acknowledged now.
func (tr *Traffic) AwaitConsumers() {
	tr.T.Helper()
	var want [TrafficQueues]int64
	tr.Mu.Lock()
	for _, a := range tr.Acked {
		want[a.queue] = max(want[a.queue], a.offset+1)
	}
	tr.Mu.Unlock()
	for q := range want {
		Await(tr.T, "the consumers", func() error {
			return Unless(tr.routed[q].Load() >= want[q], "queue %d is read up to %d of %d", q, tr.routed[q].Load(), want[q])
		})
	}
}

// Stored returns the messages of the traffic in a replica's files.
func (tr *Traffic) Stored(r *Replica) (log []Placement) {
	_, records := r.ReadLog()
	for i := range records {
		if v := &records[i]; string(v.Topic) == TrafficTopic {
			log = append(log, PlacementOf(v))
		}
	}
	return log
}

// CheckAgainst stops the traffic. r must have all its messages, and serve exactly what it has.
func (tr *Traffic) CheckAgainst(r *Replica) {
	tr.T.Helper()
	tr.Stop()
	ReportProblems(tr.T, tr.Check(tr.Stored(r)))
	Await(tr.T, fmt.Sprint(r, " to serve its log"), func() error {
		c, err := r.Dial()
		if err != nil {
			return err
		}
		defer c.Close()
		log := tr.Stored(r)
		for q := range int32(TrafficQueues) {
			var got []Placement
			want := slices.DeleteFunc(slices.Clone(log), func(p Placement) bool { return p.queue != q })
			_, err := c.ReadQueue(TrafficTopic, q, 0, func(v *message.View) error { got = append(got, PlacementOf(v)); return nil })
			if !slices.Equal(got, want) {
				return fmt.Errorf("queue %d has %d messages, and the log %d other ones: %v", q, len(got), len(want), err)
			}
		}
		return nil
	})
}

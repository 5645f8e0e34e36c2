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
	// networkHost is the address that the nodes advertise if their network can be partitioned. It
	// forwards from there to the same port on loopback.
	networkHost = "127.0.0.2"

	trafficTopic  = "Traffic"
	trafficQueues = 2
	// Each producer has up to trafficPipeline sends in flight, and pauses between such bursts.
	trafficPipeline = 8
	trafficPause    = 10 * time.Millisecond
)

// traffic runs producers and consumers, and records what they are told.
type traffic struct {
	t        *testing.T
	ctx      context.Context
	cancel   context.CancelFunc
	running  sync.WaitGroup
	security wireclient.Security
	lastID   atomic.Uint64
	routed   [trafficQueues]atomic.Int64 // how far the consumers that follow the route are

	mu sync.Mutex
	history
}

func newTraffic(t *testing.T) *traffic {
	tr := &traffic{t: t}
	tr.ctx, tr.cancel = context.WithCancel(context.Background())
	t.Cleanup(tr.stop)
	return tr
}

func (tr *traffic) stop() {
	tr.cancel()
	tr.running.Wait()
}

// followRoute adds a producer and consumers that use the master which a name server names. They ask
// again after each failure.
func (tr *traffic) followRoute(nameServers ...string) *traffic {
	find := tr.findMaster(nameServers)
	tr.connect(find, false, tr.produce)
	for q := range int32(trafficQueues) {
		tr.connect(find, false, func(c *wireclient.Client) error { return tr.consume(c, q, &tr.routed[q]) })
	}
	return tr
}

// findMaster returns a function that asks one of the name servers.
func (tr *traffic) findMaster(nameServers []string) func() string {
	return func() string {
		var route wire.TopicRouteData
		r, err := call(nameServers[rand.IntN(len(nameServers))], requestRouteInfoByTopic, conf{"topic": trafficTopic}, nil)
		if err != nil || r.Code != 0 || wire.DecodeBody(r.Body, &route) != nil || len(route.BrokerDatas) == 0 {
			return ""
		}
		return strings.Replace(route.BrokerDatas[0].BrokerAddrs[0], networkHost, loopback, 1) // clients are not partitioned
	}
}

// stickTo adds a producer and a consumer that use r whatever its role, as with a stale route.
func (tr *traffic) stickTo(r *replica) {
	var next atomic.Int64
	tr.connect(r.addr, true, tr.produce)
	tr.connect(r.addr, true, func(c *wireclient.Client) error { return tr.consume(c, 0, &next) })
}

// connect repeats step. After a failure it connects again, unless it is sticky and still connected.
func (tr *traffic) connect(find func() string, sticky bool, step func(*wireclient.Client) error) {
	tr.connectIn(wire.EncodingBinary, find, sticky, step)
}

// connectIn is connect with a choice of encoding. The codes of POP do not fit in a binary header.
func (tr *traffic) connectIn(encoding wire.Encoding, find func() string, sticky bool, step func(*wireclient.Client) error) {
	tr.running.Go(func() {
		for ; tr.ctx.Err() == nil; time.Sleep(2 * trafficPause) {
			addr := find()
			dialing, cancel := context.WithTimeout(tr.ctx, time.Second)
			conn, err := tr.security.Dial(dialing, addr, encoding)
			cancel()
			if err != nil {
				continue
			}
			c := wireclient.New(conn, wireclient.Options{})
			for open := true; open && tr.ctx.Err() == nil; {
				err := step(c)
				select {
				case <-c.Done():
					open = false
				case <-time.After(trafficPause):
					open = sticky || err == nil
				}
			}
			c.Close()
		}
	})
}

// produce sends a burst, or only one message if that is rejected at once.
func (tr *traffic) produce(c *wireclient.Client) error {
	results := make(chan error, trafficPipeline)
	go func() { results <- tr.send(c) }()
	var err error
	pending := trafficPipeline
	select {
	case err = <-results:
		if pending--; err != nil {
			return err
		}
	case <-time.After(trafficPause):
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

func (tr *traffic) send(c *wireclient.Client) error {
	id := tr.lastID.Add(1)
	a := acknowledgement{placement: placement{id: id, queue: int32(id % trafficQueues)}, began: time.Now()}
	h := SendHeader(trafficTopic, a.queue, fmt.Sprintf("UNIQ_KEY\x01%032X\x02WAIT\x01true\x02", id))
	cmd, err := c.Do(tr.ctx, wireclient.Send(h, trafficBody(id)))
	if err != nil || cmd.Code != 0 {
		return fmt.Errorf("not acknowledged: %w", err)
	}
	var host uint32
	offset, _ := cmd.GetExt("queueOffset")
	messageID, _ := cmd.GetExt("msgId")
	if a.offset, err = strconv.ParseInt(string(offset), 10, 64); err == nil {
		_, err = fmt.Sscanf(string(messageID), "%8X%8X%16X", &host, &a.store, &a.phy)
	}
	if err != nil {
		tr.t.Errorf("SEND_OK with offset %q and id %q: %v", offset, messageID, err)
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	a.ended = time.Now()
	tr.acked = append(tr.acked, a)
	return nil
}

// consume pulls until it has nearly caught up.
func (tr *traffic) consume(c *wireclient.Client, queue int32, next *atomic.Int64) error {
	for {
		h := PullHeader(trafficTopic, queue, next.Load())
		h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 500
		cmd, err := c.Do(tr.ctx, wireclient.Pull(h))
		if err != nil || cmd.Code != 0 {
			return fmt.Errorf("no message: %w", err)
		}
		var v message.View
		for body := cmd.Body; len(body) > 0; body = body[v.Size:] {
			if err := message.ParseView(body, &v); err != nil || int64(v.QueueOffset) != next.Load() || int32(v.QueueID) != queue ||
				len(v.Body) < 8 || !slices.Equal(v.Body, trafficBody(placementOf(&v).id)) {
				tr.t.Errorf("pull of queue %d at %d: %v, %+v", queue, next.Load(), err, v)
				tr.cancel()
				return nil
			}
			next.Add(1)
			tr.mu.Lock()
			tr.consumed = append(tr.consumed, placementOf(&v))
			tr.mu.Unlock()
		}
		if next.Load()-h.QueueOffset < trafficPipeline {
			return nil
		}
	}
}

// firstAck returns the first SEND_OK from one of the replicas for a send that began after since.
func (tr *traffic) firstAck(since time.Time, from ...*replica) (first acknowledgement, err error) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	for _, a := range slices.Backward(tr.acked) {
		if a.ended.Before(since) {
			break
		}
		if a.began.After(since) && slices.ContainsFunc(from, func(r *replica) bool { return r.ports.broker == a.store }) {
			first = a
		}
	}
	return first, unless(first.id != 0, "no SEND_OK from %v", from)
}

// awaitAck waits until one of the replicas acknowledges a new send.
func (tr *traffic) awaitAck(from ...*replica) {
	tr.t.Helper()
	now := time.Now()
	await(tr.t, "a send", func() error { _, err := tr.firstAck(now, from...); return err })
}

// awaitRoll waits until acknowledged messages have filled another file of the log.
func (tr *traffic) awaitRoll() {
	tr.t.Helper()
	last := func() int64 {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		if len(tr.acked) == 0 {
			return 0
		}
		return tr.acked[len(tr.acked)-1].phy
	}
	want := last() + replicaFileBytes + 4096
	await(tr.t, "a new log file", func() error { return unless(last() > want, "acknowledged up to %d, want %d", last(), want) })
}

// awaitConsumers waits until the consumers that follow the route have all that is acknowledged now.
func (tr *traffic) awaitConsumers() {
	tr.t.Helper()
	var want [trafficQueues]int64
	tr.mu.Lock()
	for _, a := range tr.acked {
		want[a.queue] = max(want[a.queue], a.offset+1)
	}
	tr.mu.Unlock()
	for q := range want {
		await(tr.t, "the consumers", func() error {
			return unless(tr.routed[q].Load() >= want[q], "queue %d is read up to %d of %d", q, tr.routed[q].Load(), want[q])
		})
	}
}

// stored returns the messages of the traffic in a replica's files.
func (tr *traffic) stored(r *replica) (log []placement) {
	_, records := r.readLog()
	for i := range records {
		if v := &records[i]; string(v.Topic) == trafficTopic {
			log = append(log, placementOf(v))
		}
	}
	return log
}

// checkAgainst stops the traffic. r must have all its messages, and serve exactly what it has.
func (tr *traffic) checkAgainst(r *replica) {
	tr.t.Helper()
	tr.stop()
	reportProblems(tr.t, tr.check(tr.stored(r)))
	await(tr.t, fmt.Sprint(r, " to serve its log"), func() error {
		c, err := r.dial()
		if err != nil {
			return err
		}
		defer c.Close()
		log := tr.stored(r)
		for q := range int32(trafficQueues) {
			var got []placement
			want := slices.DeleteFunc(slices.Clone(log), func(p placement) bool { return p.queue != q })
			_, err := c.ReadQueue(trafficTopic, q, 0, func(v *message.View) error { got = append(got, placementOf(v)); return nil })
			if !slices.Equal(got, want) {
				return fmt.Errorf("queue %d has %d messages, and the log %d other ones: %v", q, len(got), len(want), err)
			}
		}
		return nil
	})
}

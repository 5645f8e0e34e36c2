package stats

import (
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
)

// Bounds are the ascending upper bounds of a histogram's buckets, except the unbounded last one.
type Bounds []int64

// The bounds of Apache RocketMQ (BrokerMetricsManager and RemotingMetricsManager). Read-only.
var (
	SizeBounds        = Bounds{1 << 10, 4 << 10, 512 << 10, 1 << 20, 2 << 20, 4 << 20} // bytes
	TransactionBounds = Bounds{5, 60, 600, 3600, 12 * 3600, 24 * 3600}                 // seconds
	CallBounds        = Bounds{1e6, 3e6, 5e6, 7e6, 10e6, 100e6, 1e9, 2e9, 3e9}         // nanoseconds
)

// LatenessBounds are for the time from a delayed or timer message's due time to its delivery, in
// milliseconds. Read-only.
var LatenessBounds = Bounds{0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 5000, 60_000}

// Bucket returns the index of the bucket for value.
//
// hot: 0 allocs.
func (b Bounds) Bucket(value int64) (i int) {
	for i < len(b) && value > b[i] {
		i++
	}
	return i
}

// bucketsMax fits the longest Bounds, LatenessBounds, and the unbounded bucket.
const bucketsMax = 14

// Histogram counts values by bucket. The zero value is ready to use.
type Histogram struct {
	sum     atomic.Int64
	buckets [bucketsMax]atomic.Uint64
}

// Add records n values of one bucket whose total is sum.
//
// hot: 0 allocs, two atomic additions.
func (h *Histogram) Add(bucket int, n uint64, sum int64) {
	h.buckets[bucket].Add(n)
	h.sum.Add(sum)
}

// Took records n calls of duration d, in CallBounds.
//
// hot: 0 allocs, two atomic additions.
func (h *Histogram) Took(d time.Duration, n int) {
	h.Add(CallBounds.Bucket(int64(d)), uint64(n), int64(n)*int64(d))
}

// AddLateness records one delivery, in LatenessBounds. A negative time counts as 0.
func (h *Histogram) AddLateness(late message.Millis) {
	ms := int64(max(late, 0))
	h.Add(LatenessBounds.Bucket(ms), 1, ms)
}

// Counts is a snapshot of a histogram. Its buckets are not cumulative.
type Counts struct {
	Buckets [bucketsMax]uint64
	Count   uint64
	Sum     int64
}

// AddTo adds the histogram, which may be nil, to c.
func (h *Histogram) AddTo(c *Counts) {
	if h == nil {
		return
	}
	for i := range h.buckets {
		n := h.buckets[i].Load()
		c.Buckets[i] += n
		c.Count += n
	}
	c.Sum += h.sum.Load()
}

// LazyHistogram takes no memory until it is used. The zero value is ready to use.
type LazyHistogram struct{ atomic.Pointer[Histogram] }

// Get returns the histogram, creating it if needed.
//
// hot: 0 allocs after the first call.
func (l *LazyHistogram) Get() *Histogram {
	if h := l.Load(); h != nil {
		return h
	}
	l.CompareAndSwap(nil, new(Histogram))
	return l.Load()
}

// MessageType classifies a sent message by its properties (TopicMessageType).
type MessageType uint8

// Message types.
const (
	Normal MessageType = iota
	FIFO
	Delay
	Transaction
	Priority
	MessageTypes
)

// String returns the value of the metric label.
func (t MessageType) String() string {
	return [...]string{"normal", "fifo", "delay", "transaction", "priority"}[t]
}

// Topic holds the counters that are part of a topic, so that they need no lookup and end with it.
type Topic struct {
	Received   [MessageTypes]LazyHistogram // record sizes of the messages that clients sent, in SizeBounds
	Committed  LazyHistogram               // ages of transactions at their commit, in TransactionBounds
	RolledBack atomic.Uint64

	PutNums, PutSize Cached
}

// Call identifies a kind of request and its outcome. No field may be chosen freely by a client.
type Call struct {
	GRPC         bool
	Request      string // the name of the request code or of the gRPC method
	Response     int32  // a response code of the protocol
	Held, Oneway bool
}

// Calls holds the durations of requests, in CallBounds. The zero value is ready to use.
type Calls struct {
	mu     sync.RWMutex // leaf
	byKind map[Call][]*Histogram
}

// Took records one request. c may be nil.
func (c *Calls) Took(call Call, d time.Duration) {
	if c == nil {
		return
	}
	c.mu.RLock()
	shards := c.byKind[call]
	c.mu.RUnlock()
	if len(shards) == 0 {
		c.Shard(call).Took(d, 1)
	} else {
		shards[0].Took(d, 1)
	}
}

// Shard returns a new histogram that counts for call, for a goroutine that records often.
func (c *Calls) Shard(call Call) *Histogram {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byKind == nil {
		c.byKind = map[Call][]*Histogram{}
	}
	h := new(Histogram)
	c.byKind[call] = append(c.byKind[call], h)
	return h
}

// Snapshot returns the durations by kind of call.
func (c *Calls) Snapshot() map[Call]Counts {
	c.mu.RLock()
	defer c.mu.RUnlock()
	all := make(map[Call]Counts, len(c.byKind))
	for call, shards := range c.byKind {
		var sum Counts
		for _, h := range shards {
			h.AddTo(&sum)
		}
		all[call] = sum
	}
	return all
}

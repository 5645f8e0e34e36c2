// Package produce validates messages, routes them to their queues and appends them to the log. It
// knows nothing about connections: a front end passes a decoded send header and a body, and gets
// back offsets or a *wire.Error with RocketMQ's response code. The rules and their order are those
// of SendMessageProcessor in Apache RocketMQ 5.5.0.
//
// There are three ways in:
//
//   - Event loops collect sends with Batch.Add and append them with one Batch.Commit. Neither
//     blocks or allocates.
//   - Goroutines that may block call Batch.Send, which also creates missing topics and waits for
//     the acknowledgement.
//   - The broker's own writers (delay, transactions, retries) call Service.Append or Service.Send
//     with finished records, which are not validated or routed again.
//
// Start reading at Batch.add in add.go, which takes a send through five steps.
package produce

import (
	"strconv"
	"sync/atomic"

	"peregrine/broker/engine"
	"peregrine/broker/idempotence"
	"peregrine/broker/stats"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

// Options are the dependencies of a Service. Light and Writes may be nil, and so may
// Idempotence if no topic has a window.
type Options struct {
	Config      *config.Config
	Store       *store.Store
	Engine      *engine.Engine
	Topics      *topics.Table
	Groups      *groups.Table
	Locks       *locks.Table
	Stats       *stats.Table
	Light       *light.Service
	Idempotence *idempotence.Service
	Usage       *owners.Usage         // may be nil
	Halves      *transaction.Accounts // may be nil
	Writes      *quota.Writes
	StoreHost   message.Host // this broker's address, as written into records
}

// Service is the state shared by all batches. It is safe for concurrent use.
type Service struct {
	internalRejection atomic.Pointer[wire.Error] // see RejectInternal

	store       *store.Store
	engine      *engine.Engine
	gate        *engine.Gate
	topics      *topics.Table
	groups      *groups.Table
	locks       *locks.Table
	stats       *stats.Table
	light       *light.Service // nil without enableLmq
	idempotence *idempotence.Service
	usage       *owners.Usage
	halves      *transaction.Accounts
	writes      *quota.Writes
	storeHost   message.Host
	settings    atomic.Pointer[settings]   // replaced as a whole by Configure
	rejection   atomic.Pointer[wire.Error] // of all client sends; nil while they are admitted

	timerBytes, timerBytesMax atomic.Int64 // see SetTimerSpace

	brokerPuts *stats.Item
	userPuts   *stats.Item // excludes system topics

	_     [64]byte // keeps the counters off the cache lines that every send reads
	count counters
}

// settings is an immutable snapshot of the configuration.
type settings struct {
	*config.Config
	propertiesSuffix []byte // MSG_REGION, TRACE_ON and CLUSTER, added to every non-batch message
}

// New returns a Service that accepts sends as soon as the engine is started.
func New(o Options) *Service {
	cluster := []byte(o.Config.BrokerClusterName)
	s := &Service{
		store: o.Store, engine: o.Engine, gate: o.Engine.Gate(), topics: o.Topics, groups: o.Groups, locks: o.Locks, usage: o.Usage,
		halves: o.Halves,
		stats:  o.Stats, light: o.Light, idempotence: o.Idempotence, writes: o.Writes, storeHost: o.StoreHost,
		brokerPuts: o.Stats.Item(stats.BrokerPutNums, cluster), userPuts: o.Stats.Item(stats.UserPutNums, cluster),
	}
	s.Configure(o.Config)
	return s
}

// Configure applies a changed configuration.
func (s *Service) Configure(c *config.Config) {
	suffix := message.AppendProperty(nil, message.PropertyMsgRegion, c.RegionId)
	suffix = message.AppendProperty(suffix, message.PropertyTraceSwitch, strconv.FormatBool(c.TraceOn))
	suffix = message.AppendProperty(suffix, message.PropertyCluster, c.BrokerClusterName)
	s.settings.Store(&settings{Config: c, propertiesSuffix: suffix})
}

// Shutdown rejects all further client sends. Internal writers may still finish their work.
func (s *Service) Shutdown() { s.rejection.Store(errStopping) }

// Reject makes client sends fail with err, or succeed again if it is nil. It has no effect after
// Shutdown.
func (s *Service) Reject(err *wire.Error) {
	// A plain store could undo a concurrent Shutdown, and admit sends to a store that is closing.
	for {
		old := s.rejection.Load()
		if old == errStopping || s.rejection.CompareAndSwap(old, err) {
			return
		}
	}
}

// RejectInternal makes the appends of the broker's own services fail with err, or succeed again if
// it is nil. The services retry, as they do during overload.
func (s *Service) RejectInternal(err *wire.Error) { s.internalRejection.Store(err) }

// AckTimeout returns how long the send that ends at end may wait for the gate, and its error after
// that, which is FLUSH_SLAVE_TIMEOUT or FLUSH_DISK_TIMEOUT. Replicas take precedence over the sync.
//
// hot: atomic loads only.
func (s *Service) AckTimeout(end message.PhyOffset) (message.Millis, *wire.Error) {
	if s.gate.Replicated() < end {
		return message.Millis(s.settings.Load().SlaveTimeout), errSlaveTimeout
	}
	return message.Millis(s.settings.Load().SyncFlushTimeout), errFlushTimeout
}

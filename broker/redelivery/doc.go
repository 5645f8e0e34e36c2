// Package redelivery makes retries belong to a group, and not to the way in which it consumes.
//
// A group has two kinds of retry topic. Push consumers of the Remoting protocol pull %RETRY%G,
// which has the retries of all their topics. A pop of topic T reads %RETRY%G_T. No client reads
// the other kind, so this package copies a message to where the group looks for it now:
//
//   - Redeliver does so on request, for a dead letter or any other message.
//   - HandOver does so for a message that a pull passes over, and that another member selects.
//   - Run does so for retries that were left behind when the group changed its protocol.
//
// A lite group has no retry topic. Its copy enters the lite topic, and names the group.
//
// The package has no state of its own. A retry that is moved is first appended, and then passed in
// its old queue, in the same log. So a crash or a failover can repeat it, but cannot lose it.
//
//	copy.go       where a copy goes, and what it looks like
//	redeliver.go  the request
//	move.go       retries that no member reads
//	members.go    members with different filters
//	skip.go       skipping and counting retries
//	deadletters.go  letters for blocking messages; keeping letters when their log file goes
package redelivery

import (
	"log/slog"
	"sync/atomic"

	"peregrine/broker/delay"
	"peregrine/broker/pop"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
)

// Producer is the part of produce.Service that stores the copies.
type Producer interface {
	Send(m *store.Message, wait bool) error
	Await(end message.PhyOffset) error
}

// Options are the dependencies of a Service. All are required.
type Options struct {
	Config  *config.Live
	Store   *store.Store
	Produce Producer
	Topics  *topics.Table
	Groups  *groups.Table
	Clients *clients.Registry
	Offsets *offsets.Table
	Pops    *pop.Service
	Delays  *delay.Service
	Light   *light.Service
	Locks   *locks.Table
	Logger  *slog.Logger
	// IsMaster reports whether the broker may append.
	IsMaster func() bool
	// IndexLag is engine.Engine.IndexLag.
	IndexLag func() (lag int64, rebuilding bool)
}

// Service is safe for concurrent use. Its methods may block.
type Service struct {
	o                                Options
	redelivered, moved, lettersEnded atomic.Uint64
}

// New returns a Service.
func New(o Options) *Service { return &Service{o: o} }

// Stats is a snapshot for metrics. The counters run from the start of the process.
type Stats struct {
	Redelivered  uint64 `metric:"redelivered_total" help:"messages and dead letters delivered again to one group on request"`
	Moved        uint64 `metric:"retries_moved_total" help:"retries moved because their group has changed between pulls and pops"`
	LettersEnded uint64 `metric:"dead_letters_deleted_total" help:"unhandled dead letters that retention deleted"`
}

// Stats returns the current values.
func (s *Service) Stats() Stats {
	return Stats{Redelivered: s.redelivered.Load(), Moved: s.moved.Load(), LettersEnded: s.lettersEnded.Load()}
}

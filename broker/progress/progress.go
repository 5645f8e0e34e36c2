// Package progress knows how far each consumer group has got, whether the group is still active,
// and so which messages it is owed. Retention, the diagnosis, the reports of lag and the changes of
// topics all ask this package. If each had its own answer, retention could delete a message that
// the diagnosis has called safe.
//
//	queue.go     a group's offsets in one queue
//	activity.go  whether a group is active on a topic
//	filters.go   which messages a group wants
//	pulls.go     what the pulls tell of a group that does not commit
//	owed.go      the messages that retention must keep for the groups
//
// It has no state of its own, and keeps what it must remember in the broker's tables.
//
// Its tests with a whole broker are in broker/owed_test.go and in internal/simulation.
package progress

import (
	"peregrine/broker/filter"
	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/store"
)

// Tracker answers questions about the progress of groups. All its fields are required. Its methods
// are safe for concurrent use, and may wait for the disk.
type Tracker struct {
	Config  *config.Live
	Store   *store.Store
	Topics  *topics.Table
	Groups  *groups.Table
	Clients *clients.Registry
	Offsets *offsets.Table
	Pulled  *offsets.Positions
	Pops    *pop.Service
	Lite    *lite.Service
	Filters *filter.Cache
	// Leads reports whether this broker may change the tables, as a master does.
	Leads func() bool
}

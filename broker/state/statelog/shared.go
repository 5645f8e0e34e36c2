package statelog

import (
	"peregrine/internal/account"
	"peregrine/wire"
)

// Definition is the part of a topic, a group, a user or a quota that all broker names share.
type Definition struct {
	// Value is nil if there is no such object. Equal definitions have equal bytes.
	Value []byte
	Owner account.ID
	// Implicit means that the broker's configuration alone accounts for the object.
	Implicit bool
	// IsDefaultGroup is set for a group that has the settings of an automatically created one.
	IsDefaultGroup bool
	// IsOrderedTopic is set for a topic whose keys must not move to other queues.
	IsOrderedTopic bool
}

// Definitions is a table whose objects the broker names of a cluster can share.
type Definitions interface {
	// SharedNames returns the names of those objects.
	SharedNames() []string
	// Definition returns the present one.
	Definition(name string) Definition
	// DefinitionIn returns the one that an entry of the table would store.
	DefinitionIn(e Entry) Definition
	// Define is a part of a Plan. It returns the entries that store a definition. It does not
	// delete a topic or a group, nor create a topic.
	Define(name string, d Definition) ([]Entry, error)
}

// Sharer holds the definitions of a cluster; see package catalogsync.
type Sharer interface {
	// Change is Log.ChangeShared.
	Change(by account.ID, id TableID, names []string, plan Plan) *wire.Error
	// Topic returns the value of a topic's definition as last read, or nil. It does not block.
	Topic(name string) []byte
}

// Share connects the tables to a catalog. Call it before Attach.
func (l *Log) Share(c Sharer) { l.catalog = c }

// ChangeShared is ChangeFor for an administrator's change of the named objects of a table. The
// catalog, if there is one, commits their definitions first. plan may then run several times.
func (l *Log) ChangeShared(by account.ID, id TableID, names []string, plan Plan) *wire.Error {
	if l.catalog == nil || len(names) == 0 {
		return l.ChangeFor(by, plan)
	}
	return l.catalog.Change(by, id, names, plan)
}

// Try returns what Change would append or reject, and changes nothing.
func (l *Log) Try(plan Plan) (entries []Entry, _ *wire.Error) {
	rejection := l.Append(func() (_ []Entry, rejection *wire.Error) {
		entries, rejection = plan()
		return nil, rejection
	})
	return entries, rejection
}

// SharedTopic is Sharer.Topic, or nil without a catalog.
func (l *Log) SharedTopic(name string) []byte {
	if l.catalog == nil {
		return nil
	}
	return l.catalog.Topic(name)
}

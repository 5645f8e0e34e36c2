package statelog

import (
	"encoding/binary"
	"errors"
	"fmt"

	"peregrine/internal/account"
	"peregrine/internal/message"
)

// Topic is the topic of the records, which are all in its queue 0. It is not in the topic table.
const Topic = message.StateLogTopic

// TableID names the table of an entry. The values are stored.
type TableID uint8

// The tables.
const (
	Topics TableID = iota + 1
	Groups
	Forbidden // the topics that a group must not read
	Modes
	Users
	Offsets
	Locks
	Delays // the progress of the delay levels
	Timers // the progress of timer delivery, which only the log of a store of 0.1.0 has
	Quotas
	Usage // what users hold of the limits whose entries name no owner
	LiteSubscriptions
	Catalog  // how much of the catalog the other tables reflect
	Activity // when each group last had a member or a commit in a topic
	tablesEnd
)

var tableNames = [tablesEnd]string{"", "topics", "groups", "forbidden", "modes", "users", "offsets", "locks", "delays", "timers",
	"quotas", "usage", "lite subscriptions", "catalog", "activity"}

func (id TableID) String() string {
	if id > 0 && id < tablesEnd {
		return tableNames[id]
	}
	return id.number()
}

// number is the name under which a build that lacks the table knows it.
func (id TableID) number() string { return fmt.Sprintf("table %d", uint8(id)) }

// Entry is one change of a table. The table defines Key and Value; an empty Value usually deletes.
type Entry struct {
	Table TableID
	Key   string
	Value []byte
	// Account pays for the entry, and is not stored. A removal needs none, since it follows an
	// entry that was paid for.
	Account account.ID
}

// ErrInvalid is matched by the error for a record or an entry that no attempt can apply.
var ErrInvalid = errors.New("invalid state record")

// Invalid returns an error that matches ErrInvalid.
func Invalid(e Entry, cause error) error {
	return fmt.Errorf("%w: %v, key %.200q: %w", ErrInvalid, e.Table, e.Key, cause)
}

// The body of a record is its version and any number of entries. An entry is its table in one byte,
// and key and value, each after its length as a uvarint.
const recordVersion = 1

// encode returns a body with as many of the entries as fit in limit bytes, but at least one, and
// their number.
func encode(entries []Entry, limit int) (body []byte, n int) {
	body = []byte{recordVersion}
	for _, e := range entries {
		if n > 0 && len(body)+len(e.Key)+len(e.Value) > limit {
			break
		}
		body = append(body, byte(e.Table))
		body = binary.AppendUvarint(body, uint64(len(e.Key)))
		body = append(body, e.Key...)
		body = binary.AppendUvarint(body, uint64(len(e.Value)))
		body = append(body, e.Value...)
		n++
	}
	return body, n
}

// Decode returns the entries of a body. Their values alias it.
func Decode(body []byte) (entries []Entry, err error) {
	if len(body) == 0 || body[0] != recordVersion {
		return nil, fmt.Errorf("%w: unknown version", ErrInvalid)
	}
	for rest := body[1:]; len(rest) > 0; {
		key, afterKey, keyOK := cutField(rest[1:])
		value, afterValue, valueOK := cutField(afterKey)
		if !keyOK || !valueOK || len(entries) == entriesMax {
			return nil, fmt.Errorf("%w: malformed entry %d", ErrInvalid, len(entries))
		}
		entries = append(entries, Entry{Table: TableID(rest[0]), Key: string(key), Value: value})
		rest = afterValue
	}
	return entries, nil
}

func cutField(b []byte) (field, rest []byte, ok bool) {
	length, n := binary.Uvarint(b)
	if n <= 0 || length > uint64(len(b)-n) {
		return nil, nil, false
	}
	end := n + int(length)
	return b[n:end:end], b[end:], true
}

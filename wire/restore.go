package wire

// RequestRestoreTopic stores records from a backup in a topic that is closed, which means that it
// has neither PermRead nor PermWrite. It is peregrine's own request. Its body has the records as
// the log stores them, and each is one of these:
//
//   - a message of the topic, which gets the queue offset in its record
//   - a timer or a half message for the topic
//   - with a group in the header, a message that this group has yet to acknowledge
//
// The first request that is no dry run begins the restore, and may have no records. A late
// request does no harm, so it lacks the trait AdminChange, with which each body would travel twice.
const RequestRestoreTopic RequestCode = 29120

// RestoreTopicRequestHeader is the header of RESTORE_TOPIC.
type RestoreTopicRequestHeader struct {
	Topic string `wire:"topic,required"`
	// Moment and Total tell one restore from another. They are the time to which the topic goes
	// back, in milliseconds, and the number of all its records.
	Moment int64 `wire:"moment,required"`
	Total  int64 `wire:"total,required"`
	// Position is the number of records before the body. The broker passes over the records that
	// it has stored already, so a request may be repeated.
	Position int64  `wire:"position,omitempty"`
	Group    string `wire:"group,omitempty"`
	// DryRun changes nothing. It checks that the restore can begin or continue, and that the disk
	// has room for the share of Bytes that is not stored yet.
	DryRun bool  `wire:"dryRun,omitempty"`
	Bytes  int64 `wire:"bytes,omitempty"`
}

// RestoreTopicResponseHeader says how far a restore has got.
type RestoreTopicResponseHeader struct {
	Position int64 `wire:"position"` // the number of records that are stored
	// IsOpen means that all records are stored, and that the topic has been opened since.
	IsOpen bool `wire:"isOpen,omitempty"`
	// DeletedAt is when the broker has last deleted the topic, in milliseconds, or 0 if that is not
	// known. Only a dry run tells it.
	DeletedAt int64 `wire:"deletedAt,omitempty"`
	// Refused counts the messages of the request that the group can no longer get, for example
	// because the group was deleted.
	Refused int64 `wire:"refused,omitempty"`
}

package acl

import "time"

const (
	// stateBytesMax bounds acl.json, so that a list of all users or policies fits in a response.
	stateBytesMax = 8 << 20
	// textBytesMax bounds a name, a password and a resource.
	textBytesMax = 512
	// quotedBytesMax bounds each piece of a request that a remark or a log line repeats, and
	// auditItemsMax their number in one line.
	quotedBytesMax = 256
	auditItemsMax  = 32
	// An address may fail failureBurst times for a name, and then once per failureRefillMillis.
	// That is more than netio lets one connection, so one client with an old password locks no
	// other out.
	failureBurst        = 200
	failureRefillMillis = 50
	failureBuckets      = 1 << 16
	// passwordBytesMin is the length below which a password gets a warning.
	passwordBytesMin = 12
	// copiedBytesMax is the most signed text that is gathered in order to hash it in one call.
	copiedBytesMax = 2 << 10
	// plainPollInterval is how often plain_acl.yml is read, and plainFilesMax bounds the entries of
	// the directory acl next to it.
	plainPollInterval = time.Second
	plainFilesMax     = 1000
)

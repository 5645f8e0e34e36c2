package message

// Bounds on the memory that a corrupt size in a record or a unit can claim. The default frame limit
// is 16 MiB.
const (
	// RecordBytesMax is the size above which verification and the tier treat a record as corrupt.
	RecordBytesMax = 256 << 20
	// TrustedBytesMax is the largest size that a repair fills, and that is read from a compaction
	// log to derive units or from Apache RocketMQ's tier.
	TrustedBytesMax = 64 << 20
)

// Limits of the record layout. They follow from the width of the length fields, not from
// configuration.
const (
	// TopicBytesMaxV1 is the longest topic whose length fits the signed byte of a V1 record.
	TopicBytesMaxV1 = 127
	// TopicBytesMaxV2 is the longest topic whose length fits the signed 16 bits of a V2 record.
	TopicBytesMaxV2 = 32767
	// PropertiesBytesMax is the largest properties size that fits the signed 16-bit length field.
	PropertiesBytesMax = 32767
	// RecordBytesMin is the size of a V1 record with IPv4 hosts and empty body, topic and
	// properties.
	RecordBytesMin = 91
	// BlankBytes is the size of the end-of-file mark. That much space must remain after every
	// record.
	BlankBytes = 8
	// OffsetMsgIDBytesMax is the length of an offset message id with an IPv6 host; with IPv4 it is
	// 32.
	OffsetMsgIDBytesMax = 56
	// UniqIDBytesMax is the length of a unique id with an IPv6 address; with IPv4 it is 32.
	UniqIDBytesMax = 56
	// batchElementBytesMin is the size of a batch element with empty body and properties.
	batchElementBytesMin = 22
	// smallPropertyCount is the most properties that are deduplicated by pairwise comparison.
	// Beyond it a map keeps the cost linear for hostile input.
	smallPropertyCount = 48
)

package wire

// Limits on untrusted input.
const (
	// MaxFrameSize bounds a whole frame in bytes, its length field included
	// (com.rocketmq.remoting.frameMaxLength).
	MaxFrameSize = 16777216
	// FrameLengthMin and FrameLengthMax bound the length field of a frame.
	FrameLengthMin = 4
	FrameLengthMax = MaxFrameSize - 4
	// ExtEntriesMax bounds the ext fields of one header. Real requests carry up to about 25; the
	// bound keeps the decoder's table small when a hostile header consists of nothing but tiny
	// entries.
	ExtEntriesMax = 1024
	// JSONDepthMax bounds the nesting of JSON in headers and bodies. RocketMQ's deepest body has 8
	// levels.
	JSONDepthMax = 64
	// scratchKeepBytes is the most scratch memory that a Decoder retains when it is not needed.
	scratchKeepBytes = 64 << 10
	// BodyElementsMax bounds the list items and map entries in one JSON body, because `{},` of 3
	// bytes can cost 100 in memory. A full frame of real topic configurations has about 150,000.
	BodyElementsMax = 1 << 18
	// The elements of a decoded body may take bodyMemoryPerByte times its size, plus bodyMemoryFree
	// bytes.
	bodyMemoryPerByte = 4
	bodyMemoryFree    = 1 << 20
	// refScanBytesMax limits the bytes read to resolve "$ref" in one body, and refOutputBytesMax
	// its growth beyond twice its size. An old client's heartbeat with a hundred references reads
	// about 2 MiB. Both are also limited to refBytesPerByte times the size of the body.
	refScanBytesMax   = 16 << 20
	refOutputBytesMax = 1 << 20
	refBytesPerByte   = 512
	// SubscriptionBytesMax limits a filter expression, which an event loop may have to parse.
	SubscriptionBytesMax = 64 << 10
	// registrationRatioMax limits the inflation of a compressed registration. Long topic names that
	// differ only in a counter reach about 60.
	registrationRatioMax = 128
	// RegistrationBytesMax limits the inflated size of a compressed registration. A topic takes
	// about 60 bytes.
	RegistrationBytesMax = 64 << 20
	// RegistrationTextBytesMax limits each string in a compressed registration.
	RegistrationTextBytesMax = 1 << 20
	// RegistrationItemsMax limits the topics, and separately the queue mappings, in a compressed
	// registration.
	RegistrationItemsMax = 1 << 20
)

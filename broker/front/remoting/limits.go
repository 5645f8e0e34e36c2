package remoting

const (
	// heldPullsPerConnMax and the memory budget bound long polling. Further empty pulls return at
	// once.
	heldPullsPerConnMax = 8192

	// heldPullBytes is the memory of a held pull with its entries in the heap and the long-poll
	// table.
	heldPullBytes = 704

	// skippingHoldMax is how long, in ms, a pull stays held after its SQL92 filter has rejected a
	// message. The response lets the consumer advance its offset.
	skippingHoldMax = 1000

	// freePullsMax is how many pulls a loop keeps for reuse.
	freePullsMax = 1024
	// freePopsMax is the same for pops, each of which keeps room for its messages.
	freePopsMax = 64

	// A control request is charged decodedPerByte times its size, for the copies that decoding
	// makes.
	decodedPerByte = 3

	// remarkBytesMax bounds the remark of a processor's response.
	remarkBytesMax = 16 << 10
)

package relay

const (
	// CallsMax bounds the pending calls to one connection.
	CallsMax = 4096
	// callBytes is the memory of a pending call besides its request, which the caller may keep.
	callBytes = 512
)

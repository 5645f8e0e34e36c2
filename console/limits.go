package console

const (
	requestsMax = 2 // API requests at work; the others wait

	// Up to largeMax responses of more than largeBytes are sent at once; the others fail.
	largeBytes, largeMax = 512 << 10, 4

	itemsDefault, itemsMax = 50, 500 // per page of a list
	namesMax               = 20      // groups that are listed for one connection
	expressionBytesMax     = 1 << 10 // shown of a subscription's filter

	messagesMax  = 20       // per response
	bodyBytesMax = 64 << 10 // shown of a message's body
	readBytesMax = 16 << 20 // after reading and decompressing this much, a response ends
	inflatedMax  = 8 << 20  // a body that decompresses to more is shown as stored
)

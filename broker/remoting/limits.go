package remoting

import "time"

const (
	// turnMessagesMax bounds the messages that one turn hands to one append; a fuller turn appends several times.
	turnMessagesMax = 1024

	// syncAnswersMax bounds the sends of one loop that wait for a sync. Beyond it: SYSTEM_BUSY.
	syncAnswersMax = 1 << 17

	// heldPullsPerConnMax and heldPullsMax bound long polling. Beyond them a pull that found nothing is answered at once.
	heldPullsPerConnMax = 8192
	heldPullsMax        = 1 << 18

	// slowReaderPatience is how long a pull waits for its connection to read what was written before; then it is closed.
	slowReaderPatience = 30 * time.Second

	// coldAnswerBytes is the buffer that a cold reader begins an answer with, coldHeadBytes the room for its head in there.
	coldAnswerBytes = 64 << 10
	coldHeadBytes   = 512

	// freeHoldsMax is how many held pulls a loop keeps for reuse.
	freeHoldsMax = 1024

	// copiedBodyMax is the largest answer body that is copied into the output buffer; larger ones are written from the
	// mapping with one vectored write. Below it a copy costs less than
	// another entry in the vector of a system call; netio merges smaller ones for the same reason.
	copiedBodyMax = 32 << 10

	// controlJobsMax bounds the requests waiting for one control worker, coldJobsMax the pulls waiting for a cold
	// reader. Beyond them: SYSTEM_BUSY.
	controlJobsMax = 4096
	coldJobsMax    = 1024

	// controlWorkersAuto and coldReadersAuto are the numbers of goroutines when the configuration says 0. A control worker waits for the disk when it makes a
	// topic, and with it those whose connections it serves: hence more of them than processors.
	controlWorkersAuto = 8
	coldReadersAuto    = 4

	// controlBytesMax bounds the bytes of requests that wait for all control workers together. Beyond it: SYSTEM_BUSY.
	controlBytesMax = 64 << 20
)

package requests

// Each message has an amount from 00 to 99, so that a filter can select a share of the messages.
// The amount replaces AmountPlaceholder in the tag. With an SQL92 filter it is also a property.
const (
	Amounts           = 100
	AmountPlaceholder = "##"
	AmountProperty    = "amount"
)

// AmountOf returns the amount of the message with a number. The factor is coprime to amounts, so
// any 100 consecutive messages have every amount once, in a mixed order.
func AmountOf(number uint64) int64 { return int64(number * 37 % Amounts) }

// PhaseOf returns what is added to the sequence numbers of a stream in a queue, for AmountOf. If
// all of them began at the same amount, the matches of a selective filter would come in bursts.
func PhaseOf(queue int, stream uint32) uint64 {
	const golden = 0x9e3779b97f4a7c15
	return (uint64(stream)<<32 + uint64(queue)) * golden >> 32 % Amounts
}

package sql92

import "peregrine/wire"

// Apache RocketMQ has none of these limits. They are checked before parsing.
const (
	// BytesMax bounds the text of an expression.
	BytesMax = wire.SubscriptionBytesMax
	// TokensMax bounds its tokens, which allows about 1,000 comparisons. An IN list counts as one
	// string.
	TokensMax = 4096
	// DepthMax bounds nested parentheses, the only recursion in the grammar.
	DepthMax = 100
	// NamesMax bounds the distinct property names.
	NamesMax = 128
	// SearchesMax bounds the CONTAINS operators, each of which may read a whole property.
	SearchesMax = 64
)

// MemoryBytes returns an upper estimate of the memory of an expression and its text. It depends
// only on the length, so that an expression can be charged before it is parsed.
func MemoryBytes(length int) int { return 1024 + 8*length + 128*min(length, TokensMax) }

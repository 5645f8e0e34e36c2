package workload

import (
	"fmt"
	"strconv"
	"strings"
)

const (
	BodyBytesMax = 4 << 20 // the default message size limit of brokers
	MixSizesMax  = 16
	mixWeightMax = 1000
)

// SizeMix is a weighted distribution of body sizes, written as 128:70,1024:25,4096:5.
type SizeMix []SizeShare

// SizeShare is a body size and its relative weight.
type SizeShare struct {
	Bytes  int `json:"bytes"`
	Weight int `json:"weight"`

	Content []byte `json:"-"` // of the body, or nil for any
}

// String implements pflag.Value.
func (m *SizeMix) String() string {
	parts := make([]string, 0, len(*m))
	for _, s := range *m {
		parts = append(parts, fmt.Sprintf("%d:%d", s.Bytes, s.Weight))
	}
	return strings.Join(parts, ",")
}

// Type implements pflag.Value.
func (m *SizeMix) Type() string { return "bytes:weight,..." }

// Set implements pflag.Value.
func (m *SizeMix) Set(text string) error {
	*m = nil
	for part := range strings.SplitSeq(text, ",") {
		size, weight, _ := strings.Cut(part, ":")
		n, err := strconv.Atoi(size)
		w, failed := strconv.Atoi(weight)
		badSize := err != nil || n < 1 || n > BodyBytesMax
		badWeight := failed != nil || w < 1 || w > mixWeightMax
		if badSize || badWeight {
			return fmt.Errorf("%q: expected BYTES:WEIGHT with 1 to %d bytes and a weight from 1 to %d", part, BodyBytesMax, mixWeightMax)
		}
		*m = append(*m, SizeShare{Bytes: n, Weight: w})
	}
	if len(*m) > MixSizesMax {
		return fmt.Errorf("%d sizes: expected at most %d", len(*m), MixSizesMax)
	}
	return nil
}

// Bounds returns the smallest and largest size.
func (m SizeMix) Bounds() (least, most int) {
	least = m[0].Bytes
	for _, s := range m {
		least, most = min(least, s.Bytes), max(most, s.Bytes)
	}
	return least, most
}

// Order returns one cycle of a smooth weighted round-robin over the indexes of m.
func (m SizeMix) Order() (order []uint8) {
	sum := 0
	for _, s := range m {
		sum += s.Weight
	}
	due := make([]int, len(m))
	for range sum {
		next := 0
		for i, s := range m {
			due[i] += s.Weight
			if due[i] > due[next] {
				next = i
			}
		}
		due[next] -= sum
		order = append(order, uint8(next))
	}
	return order
}

package bench

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

const (
	mixSizesMax  = 16
	mixWeightMax = 1000
)

// SizeMix is a weighted distribution of body sizes, written as 128:70,1024:25,4096:5.
type SizeMix []SizeShare

// SizeShare is a body size and its relative weight.
type SizeShare struct {
	Bytes  int `json:"bytes"`
	Weight int `json:"weight"`

	content []byte // of the body, or nil for any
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
		badSize := err != nil || n < 1 || n > bodyBytesMax
		badWeight := failed != nil || w < 1 || w > mixWeightMax
		if badSize || badWeight {
			return fmt.Errorf("%q: expected BYTES:WEIGHT with 1 to %d bytes and a weight from 1 to %d", part, bodyBytesMax, mixWeightMax)
		}
		*m = append(*m, SizeShare{Bytes: n, Weight: w})
	}
	if len(*m) > mixSizesMax {
		return fmt.Errorf("%d sizes: expected at most %d", len(*m), mixSizesMax)
	}
	return nil
}

// sizes returns SizeMix, or a mix that contains only Size.
func (o *Options) sizes() SizeMix {
	if len(o.SizeMix) > 0 {
		return o.SizeMix
	}
	return SizeMix{{Bytes: o.Size, Weight: 1}}
}

// bounds returns the smallest and largest size.
func (m SizeMix) bounds() (least, most int) {
	least = m[0].Bytes
	for _, s := range m {
		least, most = min(least, s.Bytes), max(most, s.Bytes)
	}
	return least, most
}

// order returns one cycle of a smooth weighted round-robin over the indexes of m.
func (m SizeMix) order() (order []uint8) {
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

// sizedFrames cycles through the frame generators of a size mix. All messages of a batch have the
// same size.
type sizedFrames struct {
	kinds []*frames
	order []uint8
	at    int
}

func newSizedFrames(o *Options, t *target, salt uint32) (*sizedFrames, error) {
	sizes := o.sizes()
	s, host := &sizedFrames{order: sizes.order()}, localHost(t.load.ap)
	for i, size := range sizes {
		spec := o.frameSpec(t)
		spec.bodyBytes = size.Bytes
		spec.content = size.content
		f, err := newFrames(spec, host, os.Getpid(), salt+uint32(i))
		if err != nil {
			return nil, err
		}
		s.kinds = append(s.kinds, f)
	}
	return s, nil
}

// next returns the generator for the next request.
//
// hot: 0 allocs
func (s *sizedFrames) next() *frames {
	f := s.kinds[s.order[s.at]]
	s.at++
	if s.at == len(s.order) {
		s.at = 0
	}
	return f
}

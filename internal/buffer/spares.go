package buffer

// Spares is a free list: it keeps values for reuse. It has no lock, and does not reset the values.
type Spares[T any] []*T

// Take removes and returns the value that was added last, or returns a new value if there is none.
//
// hot: 0 allocs if there is a spare value.
func (s *Spares[T]) Take() *T {
	last := len(*s) - 1
	if last < 0 {
		return new(T)
	}
	value := (*s)[last]
	(*s)[last] = nil
	*s = (*s)[:last]
	return value
}

// Put keeps value, unless the list already has limit values.
func (s *Spares[T]) Put(value *T, limit int) {
	if len(*s) < limit {
		*s = append(*s, value)
	}
}

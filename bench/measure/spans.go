package measure

// Span is a time on the run's clock.
type Span struct{ FromNs, ToNs int64 }

func (s Span) Length() int64 { return s.ToNs - s.FromNs }

// Overlap returns the time that two spans have in common, or minus the distance between them.
func (s Span) Overlap(other Span) int64 { return min(s.ToNs, other.ToNs) - max(s.FromNs, other.FromNs) }

// LongestSpans keeps the longest span of each of the worst events. Unused elements are zero.
type LongestSpans [spansKept]Span

// Add lets s replace a shorter span of the same event, or else the shortest span.
//
// hot: 0 allocs; one comparison unless s is long.
func (l *LongestSpans) Add(s Span) {
	if s.Length() < int64(SpikeMin/2) {
		return
	}
	rival := &l[0]
	for i := range l {
		if l[i].Overlap(s) > -int64(SpikeGapMin) {
			rival = &l[i]
			break
		}
		if l[i].Length() < rival.Length() {
			rival = &l[i]
		}
	}
	if s.Length() > rival.Length() {
		*rival = s
	}
}

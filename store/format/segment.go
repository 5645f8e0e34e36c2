package format

import "peregrine/internal/message"

// Segment is one file of the commit log. It covers the log offsets [Start, End).
type Segment struct {
	Start, End message.PhyOffset
	Path       string
}

// Segments lists the files of a log, oldest first. They are contiguous and of equal size.
type Segments []*Segment

// At returns the segment that contains phy, or nil.
func (s Segments) At(phy message.PhyOffset) *Segment {
	if len(s) == 0 || phy < s[0].Start || phy >= s.Last().End {
		return nil
	}
	return s[(phy-s[0].Start)/(s[0].End-s[0].Start)]
}

// Last returns the newest segment, or nil if there is none.
func (s Segments) Last() *Segment {
	if len(s) == 0 {
		return nil
	}
	return s[len(s)-1]
}

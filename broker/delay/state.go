package delay

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"peregrine/broker/state/statefile"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// layout is delayOffset.json (DelayOffsetSerializeWrapper, 5.5.0; 4.9.4 has no dataVersion).
// Offsets are by level, from 1.
type layout struct {
	DataVersion *wire.DataVersion           `json:"dataVersion"`
	OffsetTable map[int]message.QueueOffset `json:"offsetTable"`
	// LogPosition is a peregrine extension: every copy that OffsetTable does not count is at or
	// after this offset. Apache RocketMQ ignores the field and drops it when it saves.
	LogPosition *message.PhyOffset `json:"peregrineLogPosition,omitempty"`
}

func parse(data []byte) (l layout, extra statefile.Extra, err error) {
	standard, err := statefile.Decode(data, &l)
	if err != nil {
		return l, nil, err
	}
	if l.OffsetTable == nil {
		return l, nil, errors.New("offsetTable is missing")
	}
	if len(l.OffsetTable) > levelsInFileMax {
		return l, nil, fmt.Errorf("%d delay levels", len(l.OffsetTable))
	}
	return l, statefile.Unknown(standard, layout{}), nil
}

// load reads the file, and returns the offset from which the log may have copies that it lacks.
// isCurrent reports that the file itself says so.
func (s *Service) load() (position message.PhyOffset, isCurrent bool, err error) {
	var l layout
	s.source, err = s.file.Load(func(data []byte) (err error) {
		l, s.extra, err = parse(data)
		return err
	})
	if err != nil {
		return 0, false, err
	}
	if s.source == sysio.SourceNone {
		// Discard anything parsed from a corrupt file.
		l = layout{}
		s.extra = nil
	}
	s.version = *cmp.Or(l.DataVersion, &wire.DataVersion{Timestamp: int64(s.opts.Now())})
	for number, offset := range l.OffsetTable {
		level := s.level(number)
		level.next = offset
		level.known = true
		level.published.Store(int64(offset))
	}

	isIntact := s.source == sysio.SourceMain
	switch {
	case l.LogPosition != nil:
		return *l.LogPosition, isIntact, nil
	case isIntact && !s.opts.Crashed: // Apache RocketMQ has saved it at its shutdown
		return s.opts.Store.Wrote(), false, nil
	}
	return 0, false, nil
}

// capture implements statelog.Capture.
func (s *Service) capture(position message.PhyOffset, hasChanged bool) (write func() error) {
	if !hasChanged {
		// The position in the file need not be brought up to date, since a start reads nothing
		// before the oldest due message.
		return nil
	}
	data := statefile.AppendPretty(nil, s.encode(position))
	return func() error { return s.file.Replace(data) }
}

// encode returns the offsets, which count at least the copies before position.
func (s *Service) encode(position message.PhyOffset) []byte {
	s.mu.Lock()
	content := layout{DataVersion: new(s.version), OffsetTable: map[int]message.QueueOffset{}, LogPosition: &position}
	levels := slices.AppendSeq(slices.Clone(s.levels), maps.Values(s.unknown))
	s.mu.Unlock()
	for _, l := range levels {
		// The lock waits for a delivery that has appended its copy but has not moved the offset
		// yet.
		l.mu.Lock()
		if l.known {
			content.OffsetTable[int(l.id)+1] = l.next
		}
		l.mu.Unlock()
	}
	return statefile.Merge(content, s.extra)
}

// Body returns the response body of GET_ALL_DELAY_OFFSET: the file's content as compact JSON.
func (s *Service) Body() []byte { return s.encode(s.follower.Position()) }

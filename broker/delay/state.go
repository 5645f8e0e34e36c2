package delay

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"

	"peregrine/broker/statefile"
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
	standard, err := statefile.Standard(data)
	if err != nil {
		return l, nil, err
	}
	if err := json.Unmarshal(standard, &l); err != nil {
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

func (s *Service) load() error {
	var l layout
	var err error
	s.source, err = s.file.Load(func(data []byte) (err error) {
		l, s.extra, err = parse(data)
		return err
	})
	if err != nil {
		return err
	}
	if s.source == sysio.SourceNone {
		// Discard anything parsed from a corrupt file.
		l = layout{}
		s.extra = nil
	}

	// In these cases the file has no usable position, or the next start would repeat the scan. It
	// is written again even if no offset changes.
	if s.source != sysio.SourceMain || l.LogPosition == nil || *l.LogPosition > s.opts.Store.Wrote() || s.opts.Crashed {
		s.changes.Store(1) // makes the next Persist write the file
	}
	s.adopt(l)
	return nil
}

// adopt sets the state from a file. The levels must not be running.
func (s *Service) adopt(l layout) {
	version := wire.DataVersion{Timestamp: int64(s.opts.Now())}
	if l.DataVersion != nil {
		version = *l.DataVersion
	}
	s.position.Store(-1)
	if l.LogPosition != nil {
		s.position.Store(int64(*l.LogPosition))
	}

	// Levels beyond the table keep their offsets in the file. If they are configured again, they
	// must not start over.
	unknown := map[int]message.QueueOffset{}
	for number, offset := range l.OffsetTable {
		if number < 1 || number > len(s.levels) {
			unknown[number] = offset
		}
	}

	for i, level := range s.levels {
		level.mu.Lock()
		level.next, level.known = l.OffsetTable[i+1]
		level.published.Store(int64(level.next))
		level.mu.Unlock()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.version = version
	s.unknown = unknown
}

// snapshot is the state at one instant.
type snapshot struct {
	layout     layout
	extra      statefile.Extra
	generation uint64
	wrote      message.PhyOffset // all counted copies are before this offset
	position   message.PhyOffset // layout.LogPosition
}

func (s *Service) snapshot() *snapshot {
	// The generation is read first, so that a change during the snapshot leads to another save.
	shot := &snapshot{generation: s.changes.Load()}
	s.mu.Lock()
	version := s.version
	shot.layout = layout{DataVersion: &version, OffsetTable: maps.Clone(s.unknown), LogPosition: &shot.position}
	shot.extra = s.extra
	s.mu.Unlock()
	// With all levels locked no append is in progress, so the log holds exactly the counted copies.
	for _, l := range s.levels {
		l.mu.Lock()
	}
	shot.wrote = s.opts.Store.Wrote()
	shot.position = shot.wrote
	if s.hasUnknownLevels {
		shot.position = message.PhyOffset(max(s.position.Load(), 0))
	}
	for _, l := range s.levels {
		if l.known {
			shot.layout.OffsetTable[int(l.id)+1] = l.next
		}
		l.mu.Unlock()
	}
	return shot
}

func (shot *snapshot) encode(pretty bool) []byte {
	text := statefile.Merge(shot.layout, shot.extra)
	if pretty {
		return statefile.AppendPretty(nil, text)
	}
	return text
}

// Body returns the response body of GET_ALL_DELAY_OFFSET: the file's content as compact JSON.
func (s *Service) Body() []byte { return s.snapshot().encode(false) }

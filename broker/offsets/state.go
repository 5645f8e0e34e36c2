package offsets

import (
	"encoding/json"
	"errors"
	"maps"
	"slices"

	"peregrine/broker/statefile"
	"peregrine/internal/message"
	"peregrine/wire"
)

// content is the parsed consumerOffset.json.
type content struct {
	version *wire.DataVersion
	offsets map[string]map[message.QueueID]message.QueueOffset // by topic@group
	resets  map[string]map[message.QueueID]message.QueueOffset // pending ones, likewise
	rest    statefile.Extra

	lightParts int32 // only in a response
}

// layout is the top level of the file. As in Apache RocketMQ, groupTopicMap is derived and ignored
// on load. A pullOffsetTable is preserved unchanged.
type layout struct {
	DataVersion   *wire.DataVersion                                  `json:"dataVersion"`
	GroupTopicMap map[string][]string                                `json:"groupTopicMap"`
	OffsetTable   map[string]map[message.QueueID]message.QueueOffset `json:"offsetTable"`
	// Resets is a peregrine extension. Without it, a consumer that outlives the broker's restart
	// would undo a reset with its next commit.
	Resets map[string]map[message.QueueID]message.QueueOffset `json:"peregrineResets,omitempty"`
}

func parse(data []byte) (content, error) {
	standard, err := statefile.Standard(data)
	if err != nil {
		return content{}, err
	}
	var l struct {
		DataVersion *wire.DataVersion                                  `json:"dataVersion"`
		OffsetTable map[string]map[message.QueueID]message.QueueOffset `json:"offsetTable"`
		Resets      map[string]map[message.QueueID]message.QueueOffset `json:"peregrineResets"`
		LightTable  map[string]message.QueueOffset                     `json:"lmqOffsetTable"`
		LightParts  int32                                              `json:"lightParts"`
	}
	if err := json.Unmarshal(standard, &l); err != nil {
		return content{}, err
	}
	if l.OffsetTable == nil {
		return content{}, errors.New("offsetTable is missing")
	}
	for key, offset := range l.LightTable {
		if l.OffsetTable[key] == nil {
			l.OffsetTable[key] = map[message.QueueID]message.QueueOffset{}
		}
		l.OffsetTable[key][0] = offset
	}
	rest := statefile.Unknown(standard, layout{})
	delete(rest, lightTableName)
	delete(rest, lightPartsName)
	return content{version: l.DataVersion, offsets: l.OffsetTable, resets: l.Resets, rest: rest, lightParts: l.LightParts}, nil
}

// Persist writes consumerOffset.json if anything was committed or removed since the last write. It
// does file I/O.
func (t *Table) Persist() error {
	return t.file.SaveChecked(t.changes.Load(), func() ([]byte, uint64, error) {
		if err := t.adoptFormer(); err != nil {
			return nil, 0, err
		}
		data, generation := t.encode()
		if t.beforeSave == nil {
			return data, generation, nil
		}
		return data, generation, t.beforeSave()
	})
}

// BeforeSave makes Persist call f after it has read the offsets and before it writes them. An error
// cancels the write. Call it before the table is shared.
func (t *Table) BeforeSave(f func() error) { t.beforeSave = f }

func (t *Table) encode() ([]byte, uint64) {
	// Read the generation first, so that the saved content is at least that new.
	generation := t.changes.Load()
	l, rest := t.snapshot(func(Pair) bool { return true })
	l.Resets = t.pendingResets()
	if t.light {
		rest = splitLight(l, rest)
	}
	return statefile.AppendPretty(nil, statefile.Merge(l, rest)), generation
}

// Body returns the response body of GET_ALL_CONSUMER_OFFSET: the file's content as compact JSON.
// Light offsets that would endanger the frame limit are replaced by the number of their parts.
func (t *Table) Body() []byte {
	parts := t.lightParts()
	l, rest := t.snapshot(func(p Pair) bool { return parts == 1 || !t.isLight(p.Group, p.Topic) })
	if parts > 1 {
		rest = maps.Clone(rest)
		rest[lightPartsName], _ = json.Marshal(parts)
	}
	return statefile.Merge(l, rest)
}

func (t *Table) snapshot(keep func(Pair) bool) (layout, statefile.Extra) {
	t.mu.RLock()
	version := t.version
	rest := t.rest
	t.mu.RUnlock()
	pairs := t.filter(keep)
	slices.SortFunc(pairs, comparePairs)
	l := layout{DataVersion: &version, GroupTopicMap: make(map[string][]string),
		OffsetTable: make(map[string]map[message.QueueID]message.QueueOffset, len(pairs))}
	for _, p := range pairs {
		l.GroupTopicMap[p.Group] = append(l.GroupTopicMap[p.Group], p.Topic)
		l.OffsetTable[p.Topic+"@"+p.Group] = p.offsets.snapshot()
	}
	for key, queues := range t.unused {
		if l.OffsetTable[key] == nil {
			l.OffsetTable[key] = make(map[message.QueueID]message.QueueOffset, len(queues))
		}
		maps.Copy(l.OffsetTable[key], queues)
	}
	if rest["pullOffsetTable"] == nil {
		rest = maps.Clone(rest)
		if rest == nil {
			rest = statefile.Extra{}
		}
		rest["pullOffsetTable"] = json.RawMessage("{}")
	}
	return l, rest
}

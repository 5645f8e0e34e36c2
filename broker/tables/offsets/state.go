package offsets

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/owners"
	"peregrine/internal/message"
	"peregrine/wire"
)

// content is the parsed consumerOffset.json.
type content struct {
	version *wire.DataVersion
	table   text                           // offsetTable; see each
	light   map[string]message.QueueOffset // by topic@group
	// resets has the pending resets, by topic@group.
	resets   map[string]map[message.QueueID]message.QueueOffset
	owners   map[string][]string         // see keysByOwner
	activity map[message.Millis][]string // see keysByActivity
	filters  map[string]string           // see interestsByKey
	rest     statefile.Extra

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
	// Owners is another; see keysByOwner.
	Owners map[string][]string `json:"peregrineOwners,omitempty"`
	// Activity is a third; see keysByActivity.
	Activity map[message.Millis][]string `json:"peregrineActivity,omitempty"`
	// Filters is a fourth; see interestsByKey.
	Filters map[string]string `json:"peregrineFilters,omitempty"`
}

// text is a JSON value that aliases the input. With a million offsets, each copy or decoded form of
// the file would cost about as much memory as the table itself.
type text []byte

func (t *text) UnmarshalJSON(data []byte) error {
	*t = data
	return nil
}

// parse validates a file. The result aliases data.
func parse(data []byte) (c content, err error) {
	var members map[string]text
	if _, err := statefile.Decode(data, &members); err != nil {
		return c, err
	}
	c.table = members["offsetTable"]
	known := map[string]any{
		"dataVersion": &c.version, "peregrineResets": &c.resets, lightTableName: &c.light, lightPartsName: &c.lightParts,
		"peregrineOwners": &c.owners, "peregrineActivity": &c.activity, "peregrineFilters": &c.filters,
	}
	for name, value := range members {
		if into := known[name]; into != nil {
			err = errors.Join(err, json.Unmarshal(value, into))
		}
		if known[name] != nil || name == "offsetTable" || name == "groupTopicMap" {
			delete(members, name)
		}
	}
	err = errors.Join(err, c.each(func(string, map[message.QueueID]message.QueueOffset) {}))
	if err != nil {
		return content{}, err
	}
	others := map[string]json.RawMessage{}
	for name, value := range members {
		others[name] = json.RawMessage(value)
	}
	encoded, _ := json.Marshal(others) // cannot fail: the values are valid JSON
	c.rest = statefile.Unknown(encoded, layout{})
	return c, nil
}

// each calls visit with the offsets of each topic@group. queues is valid during the call.
func (c *content) each(visit func(key string, queues map[message.QueueID]message.QueueOffset)) error {
	decoder := json.NewDecoder(bytes.NewReader(c.table))
	if first, _ := decoder.Token(); first != json.Delim('{') {
		return errors.New("offsetTable is missing")
	}
	queues := map[message.QueueID]message.QueueOffset{}
	for decoder.More() {
		key, _ := decoder.Token() // the text is valid JSON
		clear(queues)
		if err := decoder.Decode(new(queues)); err != nil {
			return err
		}
		visit(key.(string), queues)
	}
	for key, offset := range c.light {
		visit(key, map[message.QueueID]message.QueueOffset{0: offset})
	}
	return nil
}

// Persist writes consumerOffset.json if anything was committed or removed since the last write. It
// does file I/O.
func (t *Table) Persist() error {
	if err := t.adoptFormer(); err != nil {
		return err
	}
	return t.file.Save(t.encode)
}

func (t *Table) encode() []byte {
	// To save memory (see the type text), most offsets are not put into a map for the JSON encoder.
	// They are written straight into the encoded rest of the file. Only the special pairs go
	// through the encoder: they are few, or have a budget of their own.
	isSpecial := func(p Pair) bool {
		isLightGroup := t.light && message.IsLightName(p.Group)
		return isLightGroup || (len(t.unused) > 0 && t.unused[p.Topic+"@"+p.Group] != nil)
	}
	l, rest := t.snapshot(t.filter(isSpecial))
	l.Resets = t.pendingResets()
	l.Owners = t.keysByOwner()
	l.Activity = t.keysByActivity()
	l.Filters = t.interestsByKey()
	if t.light {
		rest = splitLight(l, rest)
	}
	frame := statefile.AppendPretty(nil, statefile.Merge(l, rest))
	pairs := t.filter(func(p Pair) bool { return !isSpecial(p) })
	if len(pairs) == 0 {
		return frame
	}

	// Only top-level members are indented by a single tab.
	const groupsMember, offsetsMember = "\n\t\"groupTopicMap\":{", "\n\t\"offsetTable\":{"
	groupsAt := bytes.Index(frame, []byte(groupsMember)) + len(groupsMember)
	offsetsAt := bytes.Index(frame, []byte(offsetsMember)) + len(offsetsMember)
	file := make([]byte, 0, int64(len(frame))+t.fileBytes.Load())
	file = appendGroups(append(file, frame[:groupsAt]...), pairs, l.GroupTopicMap)
	file = appendOffsets(append(endMembers(file, frame[groupsAt]), frame[groupsAt:offsetsAt]...), pairs)
	file = append(endMembers(file, frame[offsetsAt]), frame[offsetsAt:]...)
	t.fileBytes.Store(int64(len(file) + len(file)/16))
	return file
}

// endMembers ends members that each have a comma after them. next is the byte that follows.
func endMembers(file []byte, next byte) []byte {
	if next != '}' {
		return file
	}
	return append(bytes.TrimSuffix(file, []byte(",")), "\n\t"...)
}

// appendGroups appends the members of groupTopicMap, except for those in listed. It sorts pairs.
func appendGroups(file []byte, pairs []Pair, listed map[string][]string) []byte {
	slices.SortFunc(pairs, comparePairs)
	for i, p := range pairs {
		if listed[p.Group] != nil {
			// The group is in groupTopicMap already. Its list then lacks these topics, which is
			// harmless, because no broker reads groupTopicMap.
			continue
		}
		if i == 0 || pairs[i-1].Group != p.Group {
			file = append(wire.AppendBody(append(file, "\n\t\t"...), p.Group), ":["...)
		}
		file = append(wire.AppendBody(append(file, "\n\t\t\t"...), p.Topic), ',')
		if i == len(pairs)-1 || pairs[i+1].Group != p.Group {
			file = append(file[:len(file)-1], "\n\t\t],"...)
		}
	}
	return file
}

// appendOffsets appends the members of offsetTable. It sorts pairs.
func appendOffsets(file []byte, pairs []Pair) []byte {
	slices.SortFunc(pairs, func(a, b Pair) int {
		return cmp.Or(strings.Compare(a.Topic, b.Topic), strings.Compare(a.Group, b.Group))
	})
	for _, p := range pairs {
		file = append(wire.AppendBody(append(file, "\n\t\t"...), p.Topic+"@"+p.Group), ":{"...)
		p.offsets.mu.Lock()
		for _, q := range p.offsets.offsets {
			file = strconv.AppendInt(append(file, "\n\t\t\t\""...), int64(q.id), 10)
			file = append(strconv.AppendInt(append(file, "\":"...), int64(q.offset), 10), ',')
		}
		p.offsets.mu.Unlock()
		file = append(bytes.TrimSuffix(file, []byte(",")), "\n\t\t},"...)
	}
	return file
}

// Body returns the response body of GET_ALL_CONSUMER_OFFSET: the file's content as compact JSON.
// Light offsets that would endanger the frame limit are replaced by the number of their parts.
// So are those of the largest accounts, so that Apache RocketMQ still copies the others.
func (t *Table) Body() []byte {
	parts := t.parts(func(p Pair) bool { return t.isLight(p.Group, p.Topic) })
	pairs := t.filter(func(p Pair) bool { return parts == 1 || !t.isLight(p.Group, p.Topic) })
	total := len(pairs)
	pairs = owners.Trim(pairs, owners.ListBytesMax, Pair.measure)
	if len(pairs) < total {
		t.logger.Warn("the list of offsets exceeds a frame; leaving out some of the largest accounts", "leftOut", total-len(pairs))
	}
	l, rest := t.snapshot(pairs)
	if parts > 1 || len(pairs) < total {
		parts = t.parts(t.isInParts)
		rest = maps.Clone(rest)
		rest[lightPartsName], _ = json.Marshal(parts)
	}
	return statefile.Merge(l, rest)
}

func (t *Table) snapshot(pairs []Pair) (layout, statefile.Extra) {
	t.mu.RLock()
	version := t.version
	rest := t.rest
	t.mu.RUnlock()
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

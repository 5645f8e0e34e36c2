package dump

import (
	"cmp"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/wire"
)

// configFileLine describes one file in config/.
type configFileLine struct {
	Kind  string `json:"kind"`
	File  string `json:"file"`
	Bytes int64  `json:"bytes"`
	State string `json:"state"`
}

// The parts of the state files that are printed. Other fields are ignored.
type (
	topicsFile struct {
		TopicConfigTable map[string]topicLine `json:"topicConfigTable"`
	}
	topicLine struct {
		Kind       string            `json:"kind"`
		Topic      string            `json:"topic"`
		Read       int               `json:"readQueueNums"`
		Write      int               `json:"writeQueueNums"`
		Perm       int               `json:"perm"`
		Order      bool              `json:"order"`
		Attributes map[string]string `json:"attributes,omitempty"`
	}
	groupsFile struct {
		SubscriptionGroupTable map[string]groupLine `json:"subscriptionGroupTable"`
	}
	groupLine struct {
		Kind      string `json:"kind"`
		Group     string `json:"group"`
		Enabled   bool   `json:"consumeEnable"`
		Broadcast bool   `json:"consumeBroadcastEnable"`
		Orderly   bool   `json:"consumeMessageOrderly"`
		Retries   int    `json:"retryMaxTimes"`
	}
	offsetsFile struct {
		OffsetTable map[string]map[string]int64 `json:"offsetTable"`
		LightTable  map[string]int64            `json:"lmqOffsetTable"`
	}
	delaysFile struct {
		OffsetTable map[string]int64 `json:"offsetTable"`
	}
	offsetLine struct {
		Kind   string `json:"kind"`
		Group  string `json:"group"`
		Topic  string `json:"topic"`
		Queue  int    `json:"queue"`
		Offset int64  `json:"offset"`
	}
	delayLine struct {
		Kind   string `json:"kind"`
		Level  int    `json:"level"`
		Offset int64  `json:"offset"`
	}
)

// dumpConfig prints the state files of a broker.
func dumpConfig(fsys sysio.FS, root string, o *options, p *printer) error {
	dir := filepath.Join(root, "config")
	entries, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		p.line("config: no such directory")
		return nil
	}
	if err != nil {
		return err
	}
	content := map[string][]byte{}
	p.columns("file", "bytes", "state")
	for _, e := range entries {
		if e.Dir {
			continue
		}
		line := configFileLine{Kind: "file", File: e.Name, Bytes: e.Size}
		content[e.Name], line.State = readState(fsys, filepath.Join(dir, e.Name))
		p.row(line, line.File, line.Bytes, line.State)
	}

	d := configDump{printer: p, options: o, content: content, allowed: o.limited(p)}
	for _, table := range []func() bool{d.topics, d.groups, d.offsets, d.delays} {
		if more := table(); !more {
			break
		}
	}
	return nil
}

// configDump prints the tables in the files of config/. The method for each table reports whether
// the output may go on.
type configDump struct {
	printer *printer
	options *options
	content map[string][]byte // by file name
	allowed func() bool       // counts a row against the limit of the options
}

// load decodes a file into v. Like the broker, it falls back to the .bak if the file is missing or
// corrupt.
func (d configDump) load(name string, v any) {
	for _, candidate := range []string{name, name + ".bak"} {
		if data := d.content[candidate]; data != nil && json.Unmarshal(data, v) == nil {
			return
		}
	}
}

// row prints a row unless the limit is reached, and reports whether the output may go on.
func (d configDump) row(line any, cells ...any) (more bool) {
	return d.allowed() && d.printer.row(line, cells...)
}

func (d configDump) topics() (more bool) {
	var topics topicsFile
	d.load("topics.json", &topics)
	d.printer.columns("topic", "read queues", "write queues", "perm", "order")
	for _, name := range slices.Sorted(maps.Keys(topics.TopicConfigTable)) {
		if d.options.topic != "" && d.options.topic != name {
			continue
		}
		t := topics.TopicConfigTable[name]
		t.Kind = "topic"
		t.Topic = name
		if !d.row(t, name, t.Read, t.Write, t.Perm, t.Order) {
			return false
		}
	}
	return true
}

func (d configDump) groups() (more bool) {
	var groups groupsFile
	d.load("subscriptionGroup.json", &groups)
	d.printer.columns("group", "may consume", "broadcast", "orderly", "retries")
	if d.options.topic != "" {
		return true
	}
	for _, name := range slices.Sorted(maps.Keys(groups.SubscriptionGroupTable)) {
		g := groups.SubscriptionGroupTable[name]
		g.Kind = "group"
		g.Group = name
		if !d.row(g, name, g.Enabled, g.Broadcast, g.Orderly, g.Retries) {
			return false
		}
	}
	return true
}

func (d configDump) offsets() (more bool) {
	var offsets offsetsFile
	d.load("lmqConsumerOffset.json", &offsets)
	if offsets.OffsetTable == nil {
		d.load("consumerOffset.json", &offsets)
	}
	for key, offset := range offsets.LightTable {
		if offsets.OffsetTable != nil {
			offsets.OffsetTable[key] = map[string]int64{"0": offset}
		}
	}

	d.printer.columns("group", "topic", "queue", "next offset")
	for _, key := range slices.Sorted(maps.Keys(offsets.OffsetTable)) {
		topic, group, _ := strings.Cut(key, "@")
		if d.options.topic != "" && d.options.topic != topic {
			continue
		}
		queues := offsets.OffsetTable[key]
		for _, id := range slices.SortedFunc(maps.Keys(queues), byNumber) {
			n, _ := strconv.Atoi(id)
			if d.options.queueSet && int(d.options.queue) != n {
				continue
			}
			if !d.row(offsetLine{"offset", group, topic, n, queues[id]}, group, topic, n, queues[id]) {
				return false
			}
		}
	}
	return true
}

func (d configDump) delays() (more bool) {
	var delays delaysFile
	d.load("delayOffset.json", &delays)
	d.printer.columns("delay level", "next offset")
	if d.options.topic != "" {
		return true
	}
	for _, level := range slices.SortedFunc(maps.Keys(delays.OffsetTable), byNumber) {
		n, _ := strconv.Atoi(level)
		if !d.row(delayLine{"delay", n, delays.OffsetTable[level]}, n, delays.OffsetTable[level]) {
			return false
		}
	}
	return true
}

// byNumber compares decimal strings by value.
func byNumber(a, b string) int {
	x, _ := strconv.ParseInt(a, 10, 64)
	y, _ := strconv.ParseInt(b, 10, 64)
	return cmp.Or(cmp.Compare(x, y), strings.Compare(a, b))
}

// readState returns a state file as standard JSON, or nil if it is unusable, and its status.
func readState(fsys sysio.FS, path string) ([]byte, string) {
	b, err := sysio.ReadFile(fsys, path)
	switch {
	case errors.Is(err, sysio.ErrTooLarge):
		return nil, "too large to read"
	case err != nil:
		return nil, "unreadable: " + err.Error()
	case len(b) == 0:
		return nil, "empty: the broker uses the .bak"
	}
	if b[0] != '{' && !strings.HasSuffix(strings.TrimSuffix(path, ".bak"), ".json") {
		return nil, "not JSON"
	}
	standard, err := wire.StandardJSON(b)
	if err != nil {
		return nil, "damaged: " + err.Error()
	}
	return standard, "good"
}

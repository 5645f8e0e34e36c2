package workload

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"go.yaml.in/yaml/v3"
)

// DurationMax is the longest time that a workload can be measured for.
const DurationMax = 24 * time.Hour

// Parse reads a workload in either format. file is for errors, and for the paths of payloads.
func Parse(file string, content []byte) (*Workload, error) {
	w := &Workload{Name: filepath.Base(file), File: file}
	root, err := parseYAML(content)
	if err == nil && hasKey(root, "partitionsPerTopic") {
		err = w.readOpenMessaging(root)
	} else if err == nil {
		err = w.read(root)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return w, nil
}

func parseYAML(content []byte) (*yaml.Node, error) {
	var document, next yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	if err := decoder.Decode(&document); err == io.EOF {
		return nil, errors.New(`the file is empty; expected "streams:" and a list of streams`)
	} else if err != nil {
		return nil, err
	}
	if err := decoder.Decode(&next); err != io.EOF && (err != nil || next.Content[0].ShortTag() != "!!null") {
		return nil, cmp.Or(err, errorAt(&next, `"---" begins a second workload; put each workload into its own file`))
	}
	return document.Content[0], nil
}

func hasKey(mapping *yaml.Node, key string) bool {
	for pair := range slices.Chunk(mapping.Content, 2) {
		if pair[0].Value == key {
			return true
		}
	}
	return false
}

// phase is a phase as the file has it.
type phase struct {
	name     string
	duration time.Duration
	load     float64
	isRamp   bool
	streams  []*yaml.Node // the names of the streams that get load; nil for all
}

func (w *Workload) read(root *yaml.Node) error {
	w.Warmup = 2 * time.Second
	w.Duration = 10 * time.Second
	var phases []phase
	given, err := fields{
		"name":     text(&w.Name),
		"warmup":   duration(&w.Warmup, 0, time.Hour),
		"duration": duration(&w.Duration, time.Second, DurationMax),
		"streams":  list(streamsMax, "streams", w.readStream),
		"phases": list(phasesMax, "phases", func(node *yaml.Node) error {
			p, err := readPhase(node, len(phases)+1)
			phases = append(phases, p)
			return err
		}),
	}.read(root, "a workload")
	switch {
	case err != nil:
		return err
	case given["streams"] == nil:
		return errorAt(root, `the workload has no streams; add "streams:" and a list of streams`)
	case given["phases"] == nil:
		return nil
	case given["duration"] != nil:
		return errorAt(given["duration"], "a workload with phases lasts as long as its phases; remove this line")
	}
	return w.addPhases(phases)
}

// A stream's name becomes a part of the names of its topic and its groups.
var streamName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,60}$`)

var topicName = regexp.MustCompile(`^[A-Za-z0-9_%|-]{1,120}$`)

func (w *Workload) readStream(node *yaml.Node) error {
	s := Stream{Line: node.Line, Kind: Normal, Protocol: ProtocolPull, Topics: 1, Queues: 8, Batch: 1, Groups: 1, Consumers: 4,
		LaggingGroups: 1}
	size := 1024
	given, err := fields{
		"name":       scalar(&s.Name, "1 to 60 letters, digits, - and _", streamName.MatchString),
		"kind":       oneOf(&s.Kind, Normal, Ordered, Delayed, Transactional),
		"protocol":   oneOf(&s.Protocol, ProtocolPull, ProtocolPop, ProtocolGRPC),
		"topic":      scalar(&s.Topic, "1 to 120 letters, digits and the signs _ - % |", topicName.MatchString),
		"topics":     integer(&s.Topics, 1, countMax),
		"queues":     integer(&s.Queues, 1, countMax),
		"rate":       number(&s.Rate, 0.001, countMax),
		"producers":  integer(&s.Producers, 1, countMax),
		"batch":      integer(&s.Batch, 1, countMax),
		"size":       integer(&size, bodyBytesMin, bodyBytesMax),
		"sizes":      s.readSizes,
		"payloads":   list(bodiesMax, "files", func(node *yaml.Node) error { return s.readPayload(node, filepath.Dir(w.File)) }),
		"tags":       text(&s.Tags),
		"keys":       boolean(&s.HasKeys),
		"delay":      duration(&s.Delay, time.Second, time.Hour),
		"groups":     integer(&s.Groups, 0, countMax),
		"consumers":  integer(&s.Consumers, 1, countMax),
		"filter":     text(&s.Filter),
		"processing": duration(&s.Processing, 0, 10*time.Second),
		"backlog":    integer(&s.Backlog, 0, countMax),
	}.read(node, "a stream")
	if err := cmp.Or(err, s.check(node, given, w.Streams)); err != nil {
		return err
	}
	if s.Bodies == nil {
		s.Bodies = SizeMix{{Bytes: size, Weight: 1}}
	}
	// An ordered producer waits for each response, so a stream needs more of them.
	s.Producers = cmp.Or(s.Producers, map[Kind]int{Ordered: 16}[s.Kind], 4)
	w.Streams = append(w.Streams, s)
	return nil
}

// check finds the keys that are missing, or that would have no effect beside the other keys.
func (s *Stream) check(node *yaml.Node, given map[string]*yaml.Node, earlier []Stream) error {
	for _, required := range [][2]string{{"name", "orders"}, {"rate", "1000"}} {
		if given[required[0]] == nil {
			return errorAt(node, "the stream has no %s; add a line such as %q", required[0], required[0]+": "+required[1])
		}
	}
	if s.Kind == Delayed && s.Delay == 0 {
		return errorAt(node, `the delayed stream has no delay; add a line such as "delay: 5s"`)
	}
	const needsGroups = "needs consumers, but groups is 0"
	for _, rule := range []struct {
		key      string
		isBroken bool
		problem  string
	}{
		{"name", slices.ContainsFunc(earlier, func(e Stream) bool { return e.Name == s.Name }), "is also that of an earlier stream"},
		{"topic", slices.ContainsFunc(earlier, func(e Stream) bool { return e.Topic == s.Topic }), "is also that of an earlier stream"},
		{"size", given["sizes"] != nil || given["payloads"] != nil, "cannot be combined with sizes or payloads"},
		{"sizes", given["payloads"] != nil, "cannot be combined with payloads"},
		{"delay", s.Kind != Delayed, `needs "kind: delayed"`},
		{"batch", s.Kind != Normal && s.Batch > 1, `needs "kind: normal"`},
		{"backlog", s.Kind != Normal && s.Backlog > 0, `needs "kind: normal"`},
		{"backlog", s.Groups == 0, needsGroups},
		{"consumers", s.Groups == 0, needsGroups},
		{"filter", s.Groups == 0, needsGroups},
		{"processing", s.Groups == 0, needsGroups},
	} {
		if key := given[rule.key]; key != nil && rule.isBroken {
			return errorAt(key, "%s %s", rule.key, rule.problem)
		}
	}
	return nil
}

func (s *Stream) readSizes(value *yaml.Node) error {
	if value.Kind != yaml.MappingNode || len(value.Content) == 0 || len(value.Content) > 2*bodiesMax {
		return fmt.Errorf("expected 1 to %d sizes in bytes with their weights, such as {128: 70, 1024: 30}", bodiesMax)
	}
	for pair := range slices.Chunk(value.Content, 2) {
		var b SizeShare
		err := cmp.Or(integer(&b.Bytes, bodyBytesMin, bodyBytesMax)(pair[0]), integer(&b.Weight, 1, weightMax)(pair[1]))
		if err != nil {
			return errorAt(pair[0], "sizes: %v", err)
		}
		s.Bodies = append(s.Bodies, b)
	}
	return nil
}

func (s *Stream) readPayload(node *yaml.Node, dir string) error {
	var path string
	if err := text(&path)(node); err != nil {
		return err
	}
	if !filepath.IsAbs(path) {
		path = filepath.Join(dir, path)
	}
	body, err := readPayload(path)
	if err != nil {
		return errorAt(node, "payloads: %v", err)
	}
	s.Bodies = append(s.Bodies, body)
	return nil
}

func readPhase(node *yaml.Node, position int) (phase, error) {
	p := phase{name: fmt.Sprint("phase ", position), load: 1}
	given, err := fields{
		"name":     text(&p.name),
		"duration": duration(&p.duration, time.Second, DurationMax),
		"load":     number(&p.load, 0, 1000),
		"ramp":     boolean(&p.isRamp),
		"streams": list(streamsMax, "names of streams", func(name *yaml.Node) error {
			p.streams = append(p.streams, name)
			return nil
		}),
	}.read(node, "a phase")
	switch {
	case err != nil:
		return p, err
	case given["duration"] == nil:
		return p, errorAt(node, `the phase has no duration; add a line such as "duration: 10s"`)
	case p.duration%time.Second != 0: // the generator collects its figures once a second
		return p, errorAt(given["duration"], "duration: expected whole seconds, such as 2s, not %v", p.duration)
	}
	return p, nil
}

// addPhases gives each stream its shape.
func (w *Workload) addPhases(phases []phase) error {
	w.Duration = 0
	for _, p := range phases {
		for _, name := range p.streams {
			if !slices.ContainsFunc(w.Streams, func(s Stream) bool { return s.Name == name.Value }) {
				return errorAt(name, "streams: expected the name of a stream, such as %s, not %.80q", w.Streams[0].Name, name.Value)
			}
		}
		w.Duration += p.duration
		for i := range w.Streams {
			s := &w.Streams[i]
			own := phase{name: p.name, duration: p.duration, load: 1}
			if p.streams == nil || slices.ContainsFunc(p.streams, func(name *yaml.Node) bool { return name.Value == s.Name }) {
				own = p
			}
			s.Shape = s.Shape.with(own)
		}
	}
	if w.Duration > DurationMax {
		return fmt.Errorf("the phases last %v; expected at most %v", w.Duration, DurationMax)
	}
	return nil
}

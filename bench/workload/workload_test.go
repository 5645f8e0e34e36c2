package workload

import (
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/google/go-cmp/cmp"
)

const twoStreams = `name: shop
streams:
  - name: orders
    kind: delayed
    delay: 3s
    rate: 1_000
    sizes: {128: 70, 1024: 30}
  - {name: audit, rate: 0.5, groups: 0, protocol: grpc}
phases:
  - {name: rise, duration: 2s, load: 4, ramp: true, streams: [orders]}
  - {duration: 1m}
`

func TestFileGivesTheSameStreamsHoweverItIsSaved(t *testing.T) {
	usual := Stream{Protocol: "pull", Topics: 1, Queues: 8, Producers: 4, Batch: 1, Groups: 1, Consumers: 4, LaggingGroups: 1}
	orders, audit := usual, usual
	orders.Name, orders.Line, orders.Kind, orders.Delay, orders.Rate = "orders", 3, Delayed, 3*time.Second, 1000
	orders.Bodies = SizeMix{{Bytes: 128, Weight: 70}, {Bytes: 1024, Weight: 30}}
	orders.Shape = Shape{{"rise", 2 * time.Second, 0, 4}, {"phase 2", time.Minute, 1, 1}}
	audit.Name, audit.Line, audit.Kind, audit.Rate, audit.Groups, audit.Protocol = "audit", 8, Normal, 0.5, 0, "grpc"
	audit.Bodies = SizeMix{{Bytes: 1024, Weight: 1}}
	audit.Shape = Shape{{"rise", 2 * time.Second, 1, 1}, {"phase 2", time.Minute, 1, 1}}
	want := &Workload{Name: "shop", File: "w.yaml", Warmup: 2 * time.Second, Duration: 62 * time.Second, Streams: []Stream{orders, audit}}

	wide := []byte{0xff, 0xfe}
	for _, unit := range utf16.Encode([]rune(twoStreams)) {
		wide = append(wide, byte(unit), byte(unit>>8))
	}
	for name, content := range map[string]string{"plain": twoStreams, "byte order mark": "\ufeff" + twoStreams, "UTF-16": string(wide),
		"CRLF": strings.ReplaceAll(twoStreams, "\n", "\r\n"), "a closing marker": twoStreams + "---\n"} {
		got, err := Parse("w.yaml", []byte(content))
		if diff := cmp.Diff(want, got); err != nil || diff != "" {
			t.Errorf("%s: %v\n%s", name, err, diff)
		}
	}
}

func TestMistakeGetsItsLineAndTheFormThatWorks(t *testing.T) {
	const stream = "streams:\n  - name: a\n    rate: 5\n"
	for content, want := range map[string]string{
		"":                                      `the file is empty; expected "streams:"`,
		"- a":                                   "line 1: expected a workload, with lines of the form KEY: VALUE",
		"name: x":                               `line 1: the workload has no streams; add "streams:"`,
		"streams: a":                            "line 1: streams: expected a list of 1 to 100 streams",
		"streams:\n  - rate: 5":                 `line 2: the stream has no name; add a line such as "name: orders"`,
		"streams:\n  - name: a\n    rate: 5/s":  `line 3: rate: expected a number from 0.001 to 1000000000, not "5/s"`,
		"streams:\n  - name: a\n    rate: .nan": "line 3: rate: expected a number",
		stream + "    rates: 5":                 `line 4: bench does not support the key "rates" in a stream; expected one of backlog`,
		stream + "    rate: 6":                  "line 4: rate is also in line 3",
		stream + "    queues: 1.5":              "line 4: queues: expected a whole number",
		stream + "    queues:":                  "line 4: queues: expected a whole number",
		stream + "    size: 1KB":                `line 4: size: expected a whole number from 32 to 4194304, not "1KB"`,
		stream + "    sizes:\n      8: 1":       "line 5: sizes: expected a whole number from 32",
		stream + "    processing: 5":            "line 4: processing: expected a time with its unit, such as 500ms",
		stream + "    topic: a b":               "line 4: topic: expected 1 to 120 letters",
		stream + "    kind: fifo":               "line 4: kind: expected one of normal, ordered, delayed, transactional",
		stream + "    kind: delayed":            `line 2: the delayed stream has no delay; add a line such as "delay: 5s"`,
		stream + "    delay: 5s":                `line 4: delay needs "kind: delayed"`,
		stream + "    groups: 0\n    filter: x": "line 5: filter needs consumers, but groups is 0",
		stream + "    payloads: [missing.json]": "line 4: payloads: open missing.json",
		stream + `    tags: "\e[2J"`:            "line 4: tags: expected one line of text",
		stream + "  - {name: a, rate: 1}":       "line 4: name is also that of an earlier stream",
		stream + "phases:\n  - load: 2":         "line 5: the phase has no duration",
		stream + "phases: [{duration: 1.5s}]":   "line 4: duration: expected whole seconds",
		stream + "---\n" + stream:               `line 4: "---" begins a second workload`,
		stream + "\tqueues: 4":                  "line 3: found a tab character",

		stream + "duration: 5s\nphases: [{duration: 1s}]": "line 4: a workload with phases lasts as long as its phases",
		stream + "phases: [{duration: 1s, streams: [b]}]": `line 4: streams: expected the name of a stream, such as a, not "b"`,
		"partitionsPerTopic: 1\nbacklogDrainRatio: 0.9":   `line 2: bench does not support the key "backlogDrainRatio"`,
		"partitionsPerTopic: 1":                           "line 1: the workload has no topics",
	} {
		if _, err := Parse("w.yaml", []byte(content)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q:\n got %v\nwant %s", content, err, want)
		}
	}
}

func TestOpenMessagingFileIsOneStream(t *testing.T) {
	root, payload := t.TempDir(), []byte(strings.Repeat("x", 128))
	if err := os.WriteFile(filepath.Join(root, "p.data"), payload, 0o600); err != nil {
		t.Fatal(err)
	}
	const content = `name: two topics
topics: 2
partitionsPerTopic: 16
keyDistributor: "KEY_ROUND_ROBIN"
messageSize: 128
payloadFile: "p.data"
subscriptionsPerTopic: 2
consumerPerSubscription: 3
producersPerTopic: 5
consumerBacklogSizeGB: 1
testDurationMinutes: 15
producerRate: `
	file := filepath.Join(root, "workloads", "w.yaml")
	for text, rate := range map[string]float64{"50000": 50_000, "0": 0, "10000000": 0} {
		want := &Workload{Name: "two topics", File: file, Warmup: time.Minute, Duration: 15 * time.Minute, Streams: []Stream{{
			Name: "openmessaging", Line: 1, Kind: Normal, Protocol: "pull", Topics: 2, Queues: 16, Rate: rate, IsEven: true, Producers: 5,
			Batch: 1, Bodies: SizeMix{{128, 1, payload}}, HasKeys: true, Groups: 2, Consumers: 3, Backlog: 1 << 22, LaggingGroups: 2}}}
		got, err := Parse(file, []byte(content+text))
		if diff := cmp.Diff(want, got); err != nil || diff != "" {
			t.Errorf("producerRate %s: %v\n%s", text, err, diff)
		}
	}
}

func TestPaceGivesEachPhaseItsShareOfTheMessages(t *testing.T) {
	shape := Shape{{"", time.Second, 2, 2}, {"", time.Second, 0, 0}, {"", 2 * time.Second, 0, 8}, {"", 2 * time.Second, 8, 0}}
	pace, bySecond := shape.Pace(time.Second), make([]float64, 7)
	for unmoved, last := int64(0), int64(0); ; unmoved += int64(time.Millisecond) {
		moved, ok := pace.Move(unmoved)
		if !ok {
			break
		}
		if moved < last {
			t.Fatalf("%d comes after %d", moved, last)
		}
		last = moved
		bySecond[moved/int64(time.Second)]++
	}
	isNear := cmp.Comparer(func(a, b float64) bool { return math.Abs(a-b) <= 1 })
	if diff := cmp.Diff([]float64{1000, 2000, 0, 2000, 6000, 6000, 2000}, bySecond, isNear); diff != "" {
		t.Error(diff)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(twoStreams))
	f.Add([]byte("partitionsPerTopic: 1\ntopics: 1\nmessageSize: 64\nproducersPerTopic: 1\ntestDurationMinutes: 1"))
	f.Add([]byte("streams: &a [*a]"))
	f.Fuzz(func(t *testing.T, content []byte) {
		if strings.Contains(string(content), "payload") { // that would read any file of the machine
			return
		}
		if w, err := Parse("w.yaml", content); err == nil && (len(w.Streams) == 0 || w.Duration <= 0) {
			t.Errorf("%+v", w)
		}
	})
}

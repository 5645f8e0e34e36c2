package workload

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"go.yaml.in/yaml/v3"
)

// unlimitedRate is the producerRate with which the published files ask for the highest rate.
const unlimitedRate = 10_000_000

// readOpenMessaging reads a file of OpenMessaging Benchmark as one stream. Each connection serves
// all topics, as the clients of RocketMQ do.
func (w *Workload) readOpenMessaging(root *yaml.Node) error {
	s := Stream{Name: "openmessaging", Line: root.Line, Kind: Normal, Protocol: ProtocolPull, Batch: 1, IsEven: true}
	body := SizeShare{Weight: 1}
	minutes, warmupMinutes := 0, 1
	var rate, backlogGB int
	var keyDistributor, payloadFile string
	var isRandomized bool
	given, err := fields{
		"name":                    text(&w.Name),
		"topics":                  integer(&s.Topics, 1, countMax),
		"partitionsPerTopic":      integer(&s.Queues, 1, countMax),
		"keyDistributor":          oneOf(&keyDistributor, "NO_KEY", "KEY_ROUND_ROBIN", "RANDOM_NANO"),
		"messageSize":             integer(&body.Bytes, bodyBytesMin, bodyBytesMax),
		"payloadFile":             text(&payloadFile),
		"subscriptionsPerTopic":   integer(&s.Groups, 0, countMax),
		"consumerPerSubscription": integer(&s.Consumers, 0, countMax),
		"producersPerTopic":       integer(&s.Producers, 1, countMax),
		"producerRate":            integer(&rate, 0, countMax),
		"consumerBacklogSizeGB":   integer(&backlogGB, 0, countMax),
		"testDurationMinutes":     integer(&minutes, 1, int(DurationMax.Minutes())),
		"warmupDurationMinutes":   integer(&warmupMinutes, 0, 60),
		"useRandomizedPayloads":   boolean(&isRandomized),
		// These two say how well a body can be compressed. Neither the generator nor a broker
		// compresses it, so they do not change the load.
		"randomBytesRatio":          number(new(float64), 0, 1),
		"randomizedPayloadPoolSize": integer(new(int), 0, countMax),
	}.read(root, "a workload of OpenMessaging Benchmark")
	if err != nil {
		return err
	}
	for _, key := range []string{"topics", "messageSize", "producersPerTopic", "testDurationMinutes"} {
		if given[key] == nil {
			return errorAt(root, "the workload has no %s; add a line such as %q", key, key+": 100")
		}
	}
	if payloadFile != "" && !isRandomized {
		if body, err = findPayload(payloadFile, w.File, body.Bytes); err != nil {
			return errorAt(given["payloadFile"], "payloadFile: %v", err)
		}
	}

	s.Bodies = SizeMix{body}
	s.HasKeys = cmp.Or(keyDistributor, "NO_KEY") != "NO_KEY"
	if rate < unlimitedRate {
		s.Rate = float64(rate)
	}
	s.LaggingGroups = s.Groups
	s.Backlog = backlogGB << 30 / body.Bytes / max(s.Groups, 1) // that size counts each subscription
	w.Streams = []Stream{s}
	w.Warmup = time.Duration(warmupMinutes) * time.Minute
	w.Duration = time.Duration(minutes) * time.Minute
	return nil
}

// findPayload reads a payloadFile. The published files name it from the root of their repository,
// which is one of the directories above the workload's file.
func findPayload(path, workloadFile string, size int) (SizeShare, error) {
	found := path
	above, _ := filepath.Abs(workloadFile)
	for _, err := os.Stat(found); err != nil; _, err = os.Stat(found) {
		if above == filepath.Dir(above) {
			return SizeShare{}, fmt.Errorf("%s is neither in this directory nor in a directory above the workload's file", path)
		}
		above = filepath.Dir(above)
		found = filepath.Join(above, path)
	}
	body, err := readPayload(found)
	if err == nil && body.Bytes != size {
		err = fmt.Errorf("%s has %d bytes, but messageSize is %d", found, body.Bytes, size)
	}
	return body, err
}
